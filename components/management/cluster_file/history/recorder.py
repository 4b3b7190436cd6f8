"""Commits changes of the cluster's settings together with their versions, and reads the versions.

A change that bypasses `commit`, such as a plugin's own write to the registry, is found by comparing the settings with
the last version. That happens before each commit, and on the registry servers whenever a section's guard key changes.

Every change passes through here, so this is also where the owners are written, and where a deleted entry loses its own.
"""

import asyncio
import logging
import pwd
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.bus.wall_clock import current_timestamp
from covey.components.client.registry.listing import read_prefix
from covey.components.client.registry.watch import RegistryBatch, RegistryWatch
from covey.components.dcm.compare_and_swap import submit_transaction
from covey.components.dcm.lifecycle.driver import Daemon
from covey.components.dcm.network.transactions import GUARD_KEY as NETWORKS_GUARD_KEY
from covey.components.dcm.node.cluster_queries import read_value
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.node_transactions import Transaction
from covey.components.dcm.settings import LONG_POLL_SECONDS, WATCH_BACKOFF_SECONDS
from covey.components.interfaces.cluster_file import Change, Origin, VersionSummary
from covey.components.sections import versions
from covey.components.sections.owners import OWNERS_KEY, Owners, follow_rename
from covey.components.sections.plan import GUARDS, OwnersUpdate
from covey.components.sections.versions import (
    CONTENTS_PREFIX,
    HEAD_KEY,
    SUMMARIES_PREFIX,
    UNKNOWN_AUTHOR,
    Content,
    Head,
    Operation,
    Settings,
)
from covey.config.hints.suggestions import closest_match, format_some
from covey.errors import Busy, ChangedMeanwhile, CoveyError, NotFound

log = logging.getLogger(__name__)

WATCHED_PREFIXES = (HEAD_KEY, GUARDS, NETWORKS_GUARD_KEY)
"""A writer that bypasses `commit` still rewrites the guard key of its section."""

MAX_COMMIT_ATTEMPTS = 100
"""An attempt fails only if another writer has succeeded."""

RETRY_DELAY_SECONDS = 0.05
"""Maximum delay in seconds between attempts."""

PLUGIN_WAIT_SECONDS = (1.0, 10.0)
"""How long a command and the background check wait for plugin components that are starting."""

SERVER_CHECK_SECONDS = 60.0
"""How often a node that is not a registry server checks whether it has become one."""


class _Snapshot(NamedTuple):
    """The head, its revision, and the content of its last version."""

    head: Head
    revision: int
    content: Content


class Commit(NamedTuple):
    """The revision of a transaction, and the version of the settings after it."""

    revision: int
    version: int


class SettingsHistory:
    """The history of the current cluster. `read_settings` dumps the sections, after a wait for starting plugins."""

    def __init__(self, local_node: LocalNode, read_settings: Callable[[float], Awaitable[Settings]]) -> None:
        self._local_node = local_node
        self._bus = local_node.bus
        self._read_settings = read_settings
        self._lock = asyncio.Lock()

    # --- writing ----------------------------------------------------------------------------------------------

    async def commit(self, transaction: Transaction, changes: Sequence[Change], origin: Origin) -> int | None:
        """Submit a transaction that makes `changes`. Return its revision, or None if one of its comparisons failed."""
        commit = await self.commit_version(transaction, changes, origin, None)
        return commit.revision if commit else None

    async def commit_version(
        self,
        transaction: Transaction,
        changes: Sequence[Change],
        origin: Origin,
        if_version: int | None,
        owners: OwnersUpdate | None = None,
    ) -> Commit | None:
        """Like `commit`. Raises ChangedMeanwhile if the settings are not at `if_version` when it would be written.

        `owners.before` counts as a further comparison. Without `owners`, the entries keep theirs.
        """
        cluster_id, author = self._local_node.cluster_id, await asyncio.to_thread(self._author, origin)
        async with self._lock:
            for _ in range(MAX_COMMIT_ATTEMPTS):
                if last := await self._record_bypassing_changes(cluster_id, PLUGIN_WAIT_SECONDS[0]):
                    require_version(last.head.newest, if_version)  # The transaction compares this head.
                    if owners is not None and owners.before != last.content.owners:
                        return None
                    content, effective = _apply_changes(last.content, changes, owners)
                    operations = [*transaction["then"], *_write_owners(last.content.owners, content.owners)]
                    steps = [operations]
                    # A transaction that leaves the settings as they are adds no version.
                    if effective:
                        summary = versions.summarize(last.head, current_timestamp(), author, origin.command, effective)
                        steps = versions.append_version(last.head, summary, content.pack(), operations)
                    succeeded, revision = await self._submit(cluster_id, last.revision, steps, transaction["compare"])
                    if succeeded:
                        return Commit(revision, last.head.newest + bool(effective))
                    # If nobody else wrote the head, it was one of the caller's comparisons that failed.
                    if (await read_value(self._bus, HEAD_KEY, cluster_id))[1] == revision:
                        return None
                await asyncio.sleep(random.uniform(0, RETRY_DELAY_SECONDS))
        raise Busy("the settings keep changing concurrently; nothing was changed", "try again")

    async def catch_up(self, plugin_wait: float = PLUGIN_WAIT_SECONDS[0]) -> None:
        """Add a version if the settings differ from the last one."""
        while not await self._record_bypassing_changes(self._local_node.cluster_id, plugin_wait):  # noqa: ASYNC110
            await asyncio.sleep(random.uniform(0, RETRY_DELAY_SECONDS))

    async def _record_bypassing_changes(self, cluster_id: str, plugin_wait: float) -> _Snapshot | None:
        """Return the history if it ends with the current settings. Otherwise return None, and the caller repeats this.

        If the settings differ from the last version, this tries to add one with an unknown author. Whether it succeeds
        or another writer is faster, the head has changed and must be read again.
        """
        head, revision = await self._read_head(cluster_id)
        recorded = await self._read_content(head, head.newest) if head.versions else Content({}, {})
        if recorded is None:  # Other writers have dropped that version since the head was read.
            return None
        owners = await self.owners()
        settings = versions.updated(recorded.settings, await self._read_settings(plugin_wait))
        current = Content(settings, owners).without_stale_owners()
        changes = versions.with_owners(versions.differences(recorded.settings, settings), recorded, current)
        operations = _write_owners(owners, current.owners)
        if not changes and not operations and not head.restore:
            return _Snapshot(head, revision, current)
        cause = head.restore or versions.Restore(current_timestamp(), UNKNOWN_AUTHOR, "")
        summary = versions.summarize(head, cause.at, cause.by, cause.command, changes)
        await self._submit(cluster_id, revision, versions.append_version(head, summary, current.pack(), operations), ())
        return None

    async def _submit(
        self, cluster_id: str, revision: int, steps: Sequence[Sequence[Operation]], compare: Sequence[dict[str, Any]]
    ) -> tuple[bool, int]:
        """Submit transactions while nobody else writes the head, which has `revision`. `compare` applies to the last.

        Return whether all succeeded, and the revision of the last one that did.
        """
        for then in steps:
            comparisons = [{"key": HEAD_KEY, "mod_revision": revision}, *(compare if then is steps[-1] else ())]
            transaction = Transaction(compare=comparisons, then=list(then))
            written = await submit_transaction(self._bus, transaction, cluster=cluster_id)
            if written is None:
                return False, revision
            revision = written
        return True, revision

    def _author(self, origin: Origin) -> str:
        """Return `USER@NODE`. A uid has a known name only on its own node. Blocks."""
        replica = self._local_node.require_replica()
        number = origin.node or replica.node.number
        user = f"uid {origin.uid}" if origin.uid >= 0 else UNKNOWN_AUTHOR
        if number == replica.node.number and origin.uid >= 0:
            with suppress(KeyError):
                user = pwd.getpwuid(origin.uid).pw_name
        return f"{user}@{replica.nodes.nodes[number].name if number in replica.nodes.nodes else number}"

    # --- noticing other writers -------------------------------------------------------------------------------

    async def run(self, daemon: Daemon) -> None:
        """While this node is an online registry server, add a version for each change that bypassed `commit`."""

        def is_recorder() -> bool:
            return daemon.machine.state == "online" and self._local_node.is_server

        retry = RetryDelay(*WATCH_BACKOFF_SECONDS)
        while not self._bus.closed:
            await daemon.wait_for_state(("online",))
            if not is_recorder():
                await asyncio.sleep(SERVER_CHECK_SECONDS)
                continue
            watch = RegistryWatch(self._bus, WATCHED_PREFIXES, poll=LONG_POLL_SECONDS, keep_retrying=is_recorder)
            try:
                async for batch in watch.batches():
                    if not is_recorder():
                        break
                    if _may_be_unrecorded(batch):
                        await self.catch_up(PLUGIN_WAIT_SECONDS[1])
                        retry.reset()
            except CoveyError as error:
                await retry.wait_after(error, log, "record the history of the settings")

    # --- reading ----------------------------------------------------------------------------------------------

    async def newest(self) -> int:
        """Return the number of the last recorded version, or 0."""
        head, _ = await self._read_head(self._local_node.cluster_id)
        return head.newest

    async def summaries(self) -> list[VersionSummary]:
        """Return the retained versions, oldest first."""
        head, _ = await self._read_head(self._local_node.cluster_id)
        # The registry may also hold summaries of versions that are half written, or dropped but not yet deleted.
        retained = {each.version for each in head.versions}
        stored = [entry.value_as(VersionSummary) for entry in await read_prefix(self._bus, SUMMARIES_PREFIX)]
        return sorted((each for each in stored if each.version in retained), key=lambda each: each.version)

    async def owners(self) -> Owners:
        """Return the stored owners. A `get` would fail if there are none, and a tap shows every error."""
        entries = await read_prefix(self._bus, OWNERS_KEY)
        return next((entry.value for entry in entries if entry.key == OWNERS_KEY), {})

    async def require_known_owner(self, owner: str | None) -> None:
        """Raise NotFound for an owner that has no entry and no retained change, since it is probably misspelt."""
        if owner is None:
            return
        known = set((await self.owners()).values())
        if owner not in known:
            known.update(each for summary in await self.summaries() for each in summary.owners or ())
        if owner not in known:
            hint = f"the owners are {format_some(sorted(known))}" if known else "no applied file has had `owner:`"
            if match := closest_match(owner, sorted(known)):
                hint = f"did you mean {match}?"
            raise NotFound(f"there is no owner {owner[:80]!r}", hint)

    async def content(self, version: int) -> Content:
        """Return the settings of a version. Raises NotFound."""
        head, _ = await self._read_head(self._local_node.cluster_id)
        if (content := await self._read_content(head, version)) is not None:
            return content
        if not head.versions:
            raise NotFound(f"there is no version {version}", "the settings have never been changed")
        hint = f"`covey cluster history` lists versions {head.versions[0].version} to {head.versions[-1].version}"
        if 0 < version <= head.versions[-1].version:
            raise NotFound(f"version {version} is no longer kept", hint)
        raise NotFound(f"there is no version {version}", hint)

    async def current(self) -> Content:
        """Return the settings now, without writing. A section that this node cannot read is as last recorded."""
        head, _ = await self._read_head(self._local_node.cluster_id)
        recorded = await self.content(head.newest) if head.versions else Content({}, {})
        settings = versions.updated(recorded.settings, await self._read_settings(PLUGIN_WAIT_SECONDS[1]))
        return Content(settings, await self.owners()).without_stale_owners()

    async def _read_head(self, cluster_id: str) -> tuple[Head, int]:
        value, revision = await read_value(self._bus, HEAD_KEY, cluster_id)
        return msgspec.convert(value or {}, Head), revision

    async def _read_content(self, head: Head, version: int) -> Content | None:
        """Return a version's settings, or None if `head` lacks it or it has been dropped since."""
        retained = next((each for each in head.versions if each.version == version), None)
        if retained is None:
            return None
        stored = {entry.key: entry.value for entry in await read_prefix(self._bus, f"{CONTENTS_PREFIX}{version}/")}
        keys = retained.registry_keys()[1:]  # The first key is that of the summary.
        if not stored.keys() >= set(keys):
            return None
        return Content.unpack(versions.decode_content(stored[key] for key in keys)).without_stale_owners()


def _apply_changes(
    before: Content, changes: Sequence[Change], update: OwnersUpdate | None
) -> tuple[Content, list[Change]]:
    """Return the content after a commit, and the changes that its version lists."""
    settings, effective = versions.with_changes(before.settings, changes)
    owners = follow_rename(before.owners, effective) if update is None else update.after
    after = Content(settings, owners).without_stale_owners()
    return after, versions.with_owners(effective, before, after)


def _write_owners(before: Owners, after: Owners) -> list[Operation]:
    if after == before:
        return []
    return [{"op": "put", "key": OWNERS_KEY, "value": after}]


def require_version(current: int, expected: int | None) -> None:
    """Raise ChangedMeanwhile if a version is expected, and the settings are at another."""
    if expected is not None and current != expected:
        message = f"the settings are at version {current}, not {expected}; nothing was changed"
        raise ChangedMeanwhile(message, "see `covey cluster history`, and plan again")


def _may_be_unrecorded(batch: RegistryBatch) -> bool:
    """Return whether a batch is a listing, or has a transaction that did not write the head.

    `commit` writes the head in the same transaction as the change, so both have one revision. A listing shows only the
    current keys, not the transactions that wrote them.
    """
    recorded = {change.revision for change in batch.changes if change.key == HEAD_KEY}
    return batch.is_listing or any(change.revision not in recorded for change in batch.changes)
