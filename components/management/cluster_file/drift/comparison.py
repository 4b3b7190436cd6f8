"""The reports of `covey cluster drift`, and their comparison. Pure: no I/O."""

from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Literal

import msgspec
from covey.components.dcm.plugins.installed_code import PackageCode
from covey.config.fields.quantities import format_seconds
from covey.config.hints.suggestions import format_some

MAX_NAMED = 5
"""Nodes or settings that one message names."""


class Difference(msgspec.Struct, frozen=True):
    """Something that differs on a node, or could not be checked. `name` identifies it within its `kind`.

    `is_failure` marks a declared resource that the node has failed to correct.
    """

    kind: str
    message: str
    hint: str = ""
    name: str = ""
    state: Literal["differs", "unknown"] = "differs"
    is_failure: bool = False


class Correction(msgspec.Struct, frozen=True):
    """A declared resource that had drifted, and that its node has restored."""

    name: str
    at: str
    message: str


class DriftReport(msgspec.Struct, frozen=True):
    """What a node runs, and the `differences` that it finds by itself.

    `plugins` maps third-party plugins to their versions. `secrets` has a proof of each shared secret, for the caller's
    nonce; it allows guessing, so it must reach only components. `exposed_keys` has paths, only for `doctor`.
    `code` has the packages that each plugin has loaded, and is empty for a node of 0.10.0. The `shipped`
    plugins are in neither, since their declarations say which nodes have which version.
    """

    version: str
    liveness_interval: float
    plugins: dict[str, str] = {}
    secrets: frozenset[bytes] = frozenset()
    differences: tuple[Difference, ...] = ()
    corrected: tuple[Correction, ...] = ()
    exposed_keys: tuple[str, ...] = ()
    code: dict[str, dict[str, PackageCode]] = {}
    shipped: frozenset[str] = frozenset()


def compare_reports(reports: Mapping[int, DriftReport], names: Mapping[int, str]) -> Iterator[tuple[int, Difference]]:
    """Yield what each node has found, and where it deviates from the value that most nodes have."""
    for number, report in reports.items():
        yield from ((number, difference) for difference in report.differences)
    versions = {number: each.version for number, each in reports.items()}
    for number, version, usual, others in _find_deviations(versions, names):
        yield number, Difference("version", f"covey is {version}, but {usual} on {others}", "finish the upgrade")
    intervals = {number: format_seconds(each.liveness_interval) for number, each in reports.items()}
    for number, interval, usual, others in _find_deviations(intervals, names):
        message = f"liveness.interval is {interval}, but {usual} on {others}"
        yield number, Difference("liveness", message, "use one value in all node files, and restart the node")
    # All nodes were given one nonce, so equal secrets have equal proofs.
    proofs = {number: each.secrets for number, each in reports.items() if each.secrets}
    for number, own, theirs, others in _find_deviations(proofs, names):
        consequence = "a rotation is not finished" if own & theirs else "they have no secret in common"
        message = f"the secret file differs from that of {others}: {consequence}"
        yield number, Difference("secret", message, "copy the same file to every node")
    for plugin in sorted({plugin for report in reports.values() for plugin in report.plugins}):
        versions = {number: each.plugins[plugin] for number, each in reports.items() if plugin in each.plugins}
        hint = "install the same version on every node, and run `covey reload` there"
        for number, version, usual, others in _find_deviations(versions, names):
            message = f"the plugin {plugin} is {version}, but {usual} on {others}"
            yield number, Difference("plugin", message, hint, plugin)
        message = f"the plugin {plugin} is not installed, but is on {enumerate_some(names[each] for each in versions)}"
        for number in sorted(reports.keys() - versions.keys()):
            if plugin not in reports[number].shipped:
                yield number, Difference("missing_plugin", message, hint, plugin)
        # Another version of the plugin has been reported, and explains its other files and libraries.
        for version in sorted(set(versions.values())):
            alike = [number for number in versions if versions[number] == version]
            yield from _compare_code(plugin, {number: reports[number].code.get(plugin, {}) for number in alike}, names)


def _compare_code(
    plugin: str, code: Mapping[int, Mapping[str, PackageCode]], names: Mapping[int, str]
) -> Iterator[tuple[int, Difference]]:
    """Compare the packages of one version of a plugin. A library that only some platforms need is no difference."""
    for package in sorted({package for packages in code.values() for package in packages}):
        copies = {number: packages[package] for number, packages in code.items() if package in packages}
        hint = f"install the same {package} on every node, and run `covey reload --node all`"
        versions = {number: copy.version or "missing" for number, copy in copies.items()}
        for number, version, usual, others in _find_deviations(versions, names):
            message = f"the library {package} of the plugin {plugin} is {version}, but {usual} on {others}"
            yield number, Difference("plugin", message, hint, plugin)
        # Wheels for different platforms have different files.
        for build in sorted({(copy.version, copy.tags) for copy in copies.values()}):
            digests = {number: copy.digest for number, copy in copies.items() if (copy.version, copy.tags) == build}
            for number, _, _, others in _find_deviations(digests, names):
                message = f"the plugin {plugin} runs other code than on {others}: the files of {package} differ"
                yield number, Difference("plugin", f"{message}, although the version is the same", hint, plugin)


def _find_deviations[Value: Hashable](
    values: Mapping[int, Value], names: Mapping[int, str]
) -> Iterator[tuple[int, Value, Value, str]]:
    """Yield each deviating node, its value, the most common value, and the nodes that have that."""
    for usual, _ in Counter(values.values()).most_common(1):  # This runs once, or not at all without values.
        others = enumerate_some(names[number] for number, value in values.items() if value == usual)
        yield from ((number, value, usual, others) for number, value in values.items() if value != usual)


def compare_servers(entries: Mapping[str, int | None], servers: Mapping[int, str]) -> Iterator[Difference]:
    """Compare `cluster.servers` with the registry servers' names by number.

    `entries` has the node to which each entry leads: 0 for none, and None if its name could not be resolved.
    """
    for entry, number in entries.items():
        if number is None:
            message = f"cluster.servers lists {entry}, which could not be resolved"
            yield Difference("servers", message, "check the name service on that node", entry, "unknown")
        elif number not in servers:
            message = f"cluster.servers lists {entry}, which is not a registry server"
            hint = (
                "a listed host normally becomes one by itself once its node is online: wait, or start it. After "
                "`covey registry force`, run `covey registry define-server`. Delete "
                "the entry and run `covey reload` only if the server was removed on purpose, or will never exist"
            )
            yield Difference("servers", message, hint, entry)
    unlisted: Sequence[str] = [name for number, name in servers.items() if number not in entries.values()]
    # Each unresolved entry may stand for one of these servers, so only a surplus proves that one is missing.
    if len(unlisted) > list(entries.values()).count(None):
        message = f"cluster.servers lacks the registry server{'s' * (len(unlisted) > 1)} {', '.join(unlisted)}"
        hint = f"add {', '.join(unlisted)} to cluster.servers in the node file, and run `covey reload`"
        yield Difference("servers", f"{message}, so a reinstalled node may not find the cluster", hint)


def compare_runtimes(running: str, installed: str) -> Iterator[Difference]:
    """Compare the names of two runtimes of the Debian package, which have the form `VERSION-REVISION.RANDOM`."""
    if running != installed:
        old, new = (name.rpartition(".")[0] for name in (running, installed))
        change = "it has been installed again" if old == new else f"{new} has been installed"
        message = f"the node runs the package {old}, but {change} since the node started"
        yield Difference("package", message, "run `covey node restart` there")


def enumerate_some(names: Iterable[str]) -> str:
    """Return the first names, and how many more there are."""
    return format_some(list(names), MAX_NAMED)
