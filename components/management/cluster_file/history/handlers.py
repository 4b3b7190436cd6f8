"""RPC methods for the history of the cluster's settings."""

from typing import Any

from covey.bus.messages import Role
from covey.bus.rpc.services.service import verb
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.interfaces.cluster_file import Change, Origin, VersionDiff, VersionSummary
from covey.components.sections import versions
from covey.components.sections.owners import list_affected
from msgspec.structs import replace

from .contents import show_contents
from .recorder import SettingsHistory
from .rollouts import with_rollouts


class HistoryHandlers:
    """Lists, compares and adds versions."""

    def __init__(self, rpc: RpcContext, history: SettingsHistory) -> None:
        self._rpc = rpc
        self._history = history

    @verb(Role.OPERATOR, read_only=True)
    async def cluster_history(self, *, owner: str | None = None) -> list[VersionSummary]:
        """Return the retained versions of the settings, oldest first. `owner` limits them to its changes."""
        self._rpc.require_online("read the history")
        await self._history.catch_up()
        await self._history.require_known_owner(owner)
        summaries = await with_rollouts(self._rpc.local_node.bus, await self._history.summaries())
        if owner is None:
            return summaries
        return [_limit_to_owner(each, owner) for each in summaries if owner in (each.owners or ())]

    @verb(Role.OPERATOR, read_only=True)
    async def cluster_diff(self, *, old: int, new: int | None = None, owner: str | None = None) -> VersionDiff:
        """Return the changes from one version to another, or to the current settings. Version 0 is empty.

        `owner` limits them to the entries that it has on either side.
        """
        self._rpc.require_online("read the history")
        await self._history.require_known_owner(owner)
        after = await (self._history.current() if new is None else self._history.content(new))
        before = await self._history.content(old) if old else versions.Content({}, {})
        # A section is None if its planner did not respond, which must not be mistaken for an empty section.
        unread = {section for side in (before, after) for section, entries in side.settings.items() if entries is None}
        changes = versions.with_owners(versions.differences(before.settings, after.settings), before, after)
        changes = [change for change in changes if change.section not in unread]
        if owner is not None:
            changes = [change for change in changes if owner in list_affected([change])]
        warnings = [f"the section '{name}' was not compared: its component was not running" for name in sorted(unread)]
        return VersionDiff(old, new, await show_contents(self._rpc.local_node.bus, changes), warnings)

    @verb(Role.COMPONENT)
    async def settings_commit(
        self, *, compare: list[dict[str, Any]], then: list[dict[str, Any]], changes: list[Change], origin: Origin
    ) -> bool:
        """Submit a registry transaction that changes settings, as a new version. Returns whether it succeeded."""
        return await self._history.commit({"compare": compare, "then": then}, changes, origin) is not None


def _limit_to_owner(summary: VersionSummary, owner: str) -> VersionSummary:
    own = [change for change in summary.changes if owner in list_affected([change])]
    unlisted = summary.count - len(summary.changes)  # Their owners are unknown, so they still count.
    return replace(summary, changes=own, count=len(own) + unlisted)
