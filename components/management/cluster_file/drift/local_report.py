"""Builds this node's report for `covey cluster drift`.

An operator may read the differences, so they name settings but never quote the node file.
"""

import asyncio
import hmac
import sys
from collections.abc import Awaitable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Literal

from covey import __version__
from covey.bus.transport.keys import load_keys
from covey.components.dcm.enrolment.local_state import LocalState
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.plugins.loaded_code import read_installed
from covey.components.dcm.plugins.status import CONTROLLERS, PluginList
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.resources import call_resources
from covey.config.hints.install_hints import CURRENT_RUNTIME, is_packaged
from covey.errors import CoveyError, InvalidFile, Refused, SecretFileError
from covey.plugins.discovery import Candidate

from .comparison import Correction, Difference, DriftReport, compare_runtimes, compare_servers, enumerate_some
from .exposed_keys import find_exposed_keys

CHECK_TIMEOUT_SECONDS = 12.0
"""Seconds for each check of a node. They run concurrently."""

FAILURE_STATES = ("failed", "invalid")
"""The states of a declared resource that waiting does not improve."""

MAX_RESOURCES = 100
"""Declared resources that a node's report lists."""

ResourceCheck = Literal["rediscover", "last_discovery", "skip"]
"""What the declared resources are compared with."""


class LocalReporter:
    """Checks this node's file, server list, controller settings and declared resources."""

    def __init__(self, local_node: LocalNode, enrolment: LocalState, plugins: PluginList) -> None:
        self._local_node = local_node
        self._enrolment = enrolment
        self._plugins = plugins
        self._dcm = call_dcm(local_node.bus, timeout=CHECK_TIMEOUT_SECONDS)

    async def report(self, nonce: bytes, resources: ResourceCheck) -> DriftReport:
        """Return the report, with proofs of the secrets for `nonce`."""
        corrected: list[Correction] = []
        results = await asyncio.gather(
            _unknown_on_error("file", "the node file", self._check_file()),
            self._check_shipped(),
            _unknown_on_error("servers", "cluster.servers", self._check_servers()),
            _unknown_on_error("controllers", "the controller settings", self._check_controllers()),
            _unknown_on_error("resource", "the declared resources", self._check_resources(resources, corrected)),
        )
        differences = [difference for result in results for difference in result]
        if is_packaged():
            differences += await asyncio.to_thread(_check_package)
        try:
            secrets = await asyncio.to_thread(self._enrolment.load_secrets)
        except SecretFileError as error:
            secrets = ()
            differences.append(Difference("secret", error.message, error.hint))
        return DriftReport(
            __version__,
            self._local_node.settings.config.liveness.interval,
            {each.name: self._plugins.version_in_use(each) for each in self._third_party()},
            frozenset(hmac.digest(secret.encode(), b"covey drift 1" + nonce, "sha256") for secret in secrets),
            tuple(differences),
            tuple(corrected),
            await find_exposed_keys(self._local_node.bus) if resources == "last_discovery" else (),
            {each.name: (await self._plugins.code.running(each)).packages for each in self._third_party()},
            frozenset(self._plugins.shipped),
        )

    def _third_party(self) -> list[Candidate]:
        """A built-in plugin is covered by covey's own version, and a shadowed one is never loaded."""
        installed = [each for each in self._plugins.installed() if not each.directory]
        return [each for each in installed if not (each.is_built_in or each.shadowed)]

    async def _check_shipped(self) -> list[Difference]:
        """Report the shipped plugins whose files, on disk or as loaded, are not those of their wheels."""
        differences = []
        for name, (plugin, *_) in list(self._plugins.shipped.items()):
            loaded, installed = await self._plugins.code.running(plugin), await read_installed(plugin)
            altered = sorted({*loaded.altered, *installed.altered}) if installed.packages else ["its metadata"]
            if altered:
                message = f"the files of the plugin {name} differ from its package: {enumerate_some(altered)}"
                hint = f"delete {Path(plugin.directory).parent} there and restart the node, which unpacks it again"
                differences.append(Difference("plugin", message, hint, name))
        return differences

    async def check_declared(self, node: int) -> list[Difference]:
        """Return the declared resources of any node that differed at its last discovery."""
        check = self._check_resources("last_discovery", [], node)
        return await _unknown_on_error("resource", "the declared resources", check)

    async def _check_file(self) -> list[Difference]:
        """Compare the node file and the plugins on disk with what runs, by planning a reload without applying it."""
        file = self._local_node.settings.config.file
        if file is None:
            return []
        differences = await asyncio.to_thread(lambda: list(self._check_key()))
        try:
            plan = await self._dcm.reload(plan=True)
        except (InvalidFile, Refused) as error:
            return [*differences, _describe_refused_reload(error, str(file))]
        if plan.changed:
            message = f"{file} differs from what runs: {enumerate_some(each.setting for each in plan.changed)}"
            # A reload accepts an `enrolment_only` setting too, although it takes effect only at the next enrolment.
            is_reloadable = all(each.at_once or each.enrolment_only for each in plan.changed)
            hint = "run `covey reload` there" if is_reloadable else "see `covey reload --plan` there"
            differences.append(Difference("file", message, hint))
        # The plan lists a plugin once per group that it is in. The dict leaves one difference per name.
        for name, change in {each.name: each.change for each in plan.plugins or ()}.items():
            message = f"the plugin {name} has been {change} since it was last loaded"
            differences.append(Difference("plugin", message, "run `covey reload` there", name))
        for name, each in {each.name: each for each in self._third_party()}.items():
            if (version := self._plugins.version_in_use(each)) != each.version:
                message = f"of the plugin {name}, version {version} runs, but {each.version} is installed"
                differences.append(Difference("plugin", message, "restart that node", name))
        return differences

    def _check_key(self) -> Iterator[Difference]:
        """Report a key file that no longer has the key by which the cluster knows this node. Blocks."""
        local_node = self._local_node
        if not local_node.curve or local_node.replica is None:
            return
        file = local_node.settings.config.security.key.file
        with suppress(CoveyError):
            if load_keys(file).public == local_node.key:
                return
        message = f"the node could not join again, because {file} is unusable or has another key"
        yield Difference("invalid_file", message, "restore the key file before the node restarts", "key")

    async def _check_servers(self) -> list[Difference]:
        """Compare `cluster.servers` with the registry servers, if that section describes the current cluster."""
        section, replica = self._enrolment.section, self._local_node.replica
        if section is None or replica is None or self._enrolment.snapshot(section).defined != replica.cluster.id:
            return []
        # A node that has not joined may know only servers that were removed while it was away.
        if not self._enrolment.snapshot(section).online:
            return []
        nodes = self._local_node.nodes
        numbers = await self._enrolment.find_listed_nodes(section)
        servers = {number: nodes[number].name for number in sorted(replica.servers.all) if number in nodes}
        return list(compare_servers(dict(zip(section.servers, numbers, strict=True)), servers))

    async def _check_controllers(self) -> list[Difference]:
        if self._local_node.replica is None:
            return []
        status = await self._dcm.settings_status()
        hint = "remove it from the node file, and run `covey reload`"
        differences = [
            Difference("override", f"the node file overrides the cluster's {name}", hint, name)
            for name in status.overrides
        ]
        for name in status.not_installed:
            message = f"the cluster has settings for the controller {name}, which is not installed"
            hint = "install it and run `covey reload`, or remove the settings with `covey cluster apply --prune`"
            differences.append(Difference("controllers", message, hint, name))
        for plugin in await self._dcm.plugins() if status.controllers else ():
            name = plugin.name
            if plugin.group == CONTROLLERS and name in status.controllers and plugin.state == "failed":
                message = f"the cluster has settings for the controller {name}, which has failed"
                differences.append(Difference("controllers", message, f"see `covey plugin why {name}` there", name))
        if status.pending:
            message = f"the cluster's newest controller settings are not in effect: {status.pending}"
            differences.append(Difference("controllers", message, "see `covey log show` there"))
        return differences

    async def _check_resources(
        self, check: ResourceCheck, corrected: list[Correction], node: int | None = None
    ) -> list[Difference]:
        """Return the declared resources that differ, and append to `corrected` those that were restored."""
        if self._local_node.replica is None or check == "skip":
            return []
        resources = call_resources(self._local_node.bus, node=node, timeout=CHECK_TIMEOUT_SECONDS)
        response = await resources.declared(fresh=check == "rediscover")
        corrected += [Correction(each.name, each.at, each.message) for each in response.corrected]
        # Known differences come first, so the limit drops unknown ones first. The line that stands for the omitted ones
        # is then `unknown` only if all of them are.
        items = sorted(response.items, key=lambda item: (item.state == "unknown", item.state not in FAILURE_STATES))
        items = [item for item in items if item.state != "pending"]  # A rollout is reported once for the cluster.
        differences = [
            Difference(
                "resource",
                f"resources/{item.name}: {item.message}",
                item.hint,
                item.name,
                "unknown" if item.state == "unknown" else "differs",
                is_failure=item.state in FAILURE_STATES,
            )
            for item in items
        ]
        if omitted := differences[MAX_RESOURCES:]:
            message = f"{len(omitted)} more declared resources differ or are unknown"
            differences[MAX_RESOURCES:] = [Difference("resource", message, state=omitted[0].state)]
        return differences


def _check_package() -> list[Difference]:
    """Report an installation of the Debian package that this daemon has not been restarted for. Blocks."""
    try:
        installed = Path(CURRENT_RUNTIME).readlink()
    except OSError as error:
        message = f"the installed package could not be checked: {CURRENT_RUNTIME}: {error.strerror}"
        return [Difference("package", message, "install the package again", state="unknown")]
    return list(compare_runtimes(Path(sys.prefix).resolve().name, installed.name))


async def _unknown_on_error(kind: str, subject: str, check: Awaitable[list[Difference]]) -> list[Difference]:
    """Run a check, and turn its failure into an `unknown` difference, so that the other checks still count."""
    try:
        return await check
    except CoveyError as error:
        return [Difference(kind, f"{subject} could not be checked: {error.message}", error.hint, state="unknown")]


def _describe_refused_reload(error: InvalidFile | Refused, file: str) -> Difference:
    """Turn the error from a dry run of a reload into a difference that warns of a failure at the node's next start.

    The error's text is left out, because it may quote a secret.
    """
    # The error has this detail if a middleware that the node file lists is unusable.
    if names := error.details.get("listed_middleware"):
        message = f"third-party plugins could not start again with the middleware {enumerate_some(names)}"
        return Difference("invalid_file", message, "`covey reload --plan` there gives the reason")
    errors = [each for each in error.details.get("findings", ()) if each["severity"] == "error"]
    places = enumerate_some(f"{each['file']}:{each['line']} ({each['code']})" for each in errors)
    message = f"the node could not start again, because its file is invalid: {places or file}"
    return Difference("invalid_file", message, f"run `covey config check {file}` there")
