"""The DCM's part of the content store: it shows contents in changes, and deletes those that nothing refers to."""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from covey.bus.rpc.client import Client
from covey.components.client.registry.listing import read_prefix
from covey.components.dcm.compare_and_swap import submit_transaction
from covey.components.dcm.lifecycle.driver import Daemon
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.node_transactions import Transaction
from covey.components.interfaces.cluster_file import Change
from covey.components.interfaces.registry import call_registry
from covey.components.interfaces.resources import call_resources
from covey.components.management.declared.model.declaration import GUARD_KEY, PREFIX, SECTION
from covey.components.management.declared.rollouts.stored import CHANGES_KEY, decode_changes
from covey.components.management.declared.store.content_store import (
    COLLECTED_KEY,
    DATA_PREFIX,
    SIZES_PREFIX,
    read_content,
)
from covey.components.management.declared.store.descriptions import DESCRIPTIONS_PREFIX
from covey.components.management.declared.store.packages import (
    PackageVersion,
    choose_kept_chunks,
    list_packages,
    list_versions,
)
from covey.components.sections.service import read_stored, revision_of
from covey.components.sections.versions import HEAD_KEY
from covey.config.secrets.known_secrets import REDACTED
from covey.config.secrets.secret_text import hide_private_keys, is_literal_secret
from covey.controllers.schema.content import REFERENCE_PATTERN
from covey.errors import CoveyError, KeyNotFound

from .recorder import SettingsHistory

log = logging.getLogger(__name__)

REFERRING_PREFIXES = (PREFIX, CHANGES_KEY)
"""The keys that hold declarations. A reference gets there only in a transaction that rewrites their guard key."""

COLLECTION_SECONDS = 600.0
"""The time between two searches. Both must find a content unused, since an apply stores it before referring to it."""

MAX_DELETIONS = 1000
"""The contents that one search deletes."""


async def show_contents(bus: Client, changes: list[Change]) -> list[Change]:
    """Return changes with text in place of the references to changed contents, as far as that is possible.

    The result is printed, and often ends up in the log of a pipeline, so it has no private keys or fence passwords.
    """
    if _find_references(changes):
        try:
            changes = await call_resources(bus).content_show(changes=changes)
        except CoveyError as error:
            log.warning("cannot show the contents of the changed files: %s", error)
    return [
        msgspec.structs.replace(each, before=_hide_secrets(each, each.before), after=_hide_secrets(each, each.after))
        for each in changes
    ]


def _hide_secrets(change: Change, entry: Any) -> Any:
    """A fence device that a release before 0.5.0 stored may have a secret among its parameters."""
    if change.section == "fencing" and entry and "parameters" in entry:
        secrets = [name for name, value in entry["parameters"].items() if is_literal_secret(name, value)]
        entry = entry | {"parameters": entry["parameters"] | dict.fromkeys(secrets, REDACTED)}
    return hide_private_keys(entry)


class _History(NamedTuple):
    """What the versions of the settings refer to. `packages` has the newest first."""

    references: set[str]
    packages: list[PackageVersion]


class _Search(NamedTuple):
    """The contents that nothing needs, with their revisions. That holds while the `guards` keep their revisions."""

    guards: dict[str, int]
    unused: dict[str, int]
    retired: set[str]
    """Those of them that are chunks of earlier versions of packages."""


class ContentCollector:
    """Deletes the contents that no declaration, rollout or version of the history refers to, and retired chunks."""

    def __init__(self, local_node: LocalNode, history: SettingsHistory) -> None:
        self._local_node = local_node
        self._bus = local_node.bus
        self._history = history
        self._unused: Mapping[str, int] = {}  # What the last periodic search found.
        self._in_history = _History(set(), [])
        self._history_identity = ("", -1)  # The cluster, and the revision of the head that `_in_history` describes.

    async def run(self, daemon: Daemon) -> None:
        """Collect while this node is the registry's primary."""
        while not self._bus.closed:
            await asyncio.sleep(COLLECTION_SECONDS)
            if daemon.machine.state != "online" or not self._local_node.is_server:
                continue
            try:
                if (await call_registry(self._bus).status()).primary == self._bus.node.number:
                    await self._collect(self._local_node.cluster_id)
            except CoveyError as error:
                log.info("cannot collect unused contents: %s", error)

    async def retire_wheels(self, changes: Sequence[Change]) -> None:
        """Delete the wheels that committed changes have retired. What this misses is left to `run`.

        They are too large to wait for that: a series of applies could fill the registry's quota meanwhile.
        """
        if not list_packages({change.name: change.after for change in changes if change.section == SECTION}):
            return
        cluster_id = self._local_node.cluster_id
        try:
            search = await self._search(cluster_id)
            await self._delete(sorted(search.retired), search.guards, cluster_id)
        except CoveyError as error:
            log.info("cannot delete the wheels of earlier versions: %s", error)

    async def _collect(self, cluster_id: str) -> None:
        search = await self._search(cluster_id)
        deletable = [reference for reference, _ in sorted(self._unused.items() & search.unused.items())]
        self._unused = search.unused
        await self._delete(deletable, search.guards, cluster_id)

    async def _search(self, cluster_id: str) -> _Search:
        stored = await read_stored(self._bus, SIZES_PREFIX)
        if not stored.values:
            return _Search({}, {}, set())
        # The guards are read before what they cover, so the deletion fails if a reference appears during the search.
        guards = {key: await revision_of(self._bus, key) for key in (GUARD_KEY, HEAD_KEY)}
        declarations = await self._read_declarations()
        unused = stored.values.keys() - _find_references(declarations)
        if not unused:
            return _Search(guards, {}, set())
        history = await self._read_history((cluster_id, guards[HEAD_KEY]))
        needed = [version for entries in declarations for version in list_versions(entries)]
        manifests = {manifest for version in (*needed, *history.packages) for manifest in version.manifests}
        chunks = {manifest: await self._read_chunks(manifest) for manifest in manifests}
        unused -= history.references | choose_kept_chunks(needed, history.packages, chunks, stored.values)
        retired = unused & set().union(*chunks.values())
        return _Search(guards, {reference: stored.revisions[reference] for reference in unused}, retired)

    async def _read_declarations(self) -> list[dict[str, Any]]:
        """Return the declarations by name, followed by each earlier version that a node has or may return to."""
        stored = {entry.key: entry.value for entry in await read_prefix(self._bus, REFERRING_PREFIXES)}
        changes = decode_changes(stored.pop(CHANGES_KEY, None))
        declared = {key.removeprefix(PREFIX): value for key, value in stored.items()}
        earlier = [{name: version} for name, change in changes.items() for version in change.earlier_versions]
        return [declared, *msgspec.to_builtins(earlier)]

    async def _read_history(self, identity: tuple[str, int]) -> _History:
        if self._history_identity != identity:
            history = _History(set(), [])
            for summary in reversed(await self._history.summaries()):
                content = await self._history.content(summary.version)
                history.references.update(_find_references(content))
                history.packages.extend(list_versions(content.entries(SECTION)))
            self._in_history = history
            self._history_identity = identity
        return self._in_history

    async def _read_chunks(self, manifest: str) -> set[str]:
        """Return the references in a manifest. It is not decoded, so that one of a later format keeps its chunks."""
        try:
            data = await read_content(self._bus, manifest)
        except KeyNotFound:
            return set()
        return set(REFERENCE_PATTERN.findall(data.decode(errors="replace")))

    async def _delete(self, references: Sequence[str], guards: Mapping[str, int], cluster_id: str) -> None:
        deleted = references[:MAX_DELETIONS]
        if not deleted:
            return
        prefixes = (DATA_PREFIX, SIZES_PREFIX, DESCRIPTIONS_PREFIX)  # Only a manifest has descriptions.
        deletions = [{"op": "delete", "key": prefix + each} for each in deleted for prefix in prefixes]
        transaction = Transaction(
            compare=[{"key": key, "mod_revision": revision} for key, revision in guards.items()],
            then=[*deletions, {"op": "put", "key": COLLECTED_KEY, "value": {}}],
        )
        if await submit_transaction(self._bus, transaction, cluster=cluster_id):
            log.info("deleted %d contents that nothing needs", len(deleted))


def _find_references(data: object) -> set[str]:
    """Return everything that looks like a reference, which needs no knowledge of the classes."""
    return set(REFERENCE_PATTERN.findall(msgspec.json.encode(data).decode()))
