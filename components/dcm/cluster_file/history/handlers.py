"""RPC methods for the history of the cluster's settings."""

from __future__ import annotations

from typing import Any

import msgspec

from .....bus.messages import Role
from .....bus.rpc.service import Request, verb
from .....errors import Refused
from ....interfaces.cluster_file import Change, Origin
from ....sections.plan import ClusterFile
from ...rpc.context import RpcContext
from ..apply import ClusterFileHandlers
from . import versions
from .recorder import SettingsHistory


class HistoryHandlers:
    """Lists, compares and restores versions."""

    def __init__(self, rpc: RpcContext, history: SettingsHistory, files: ClusterFileHandlers) -> None:
        self._rpc = rpc
        self._history = history
        self._files = files

    @verb()
    async def cluster_history(self) -> list[dict[str, Any]]:
        """Return the retained versions of the settings, oldest first: `{version, at, by, command, count, changes}`."""
        self._rpc.require_online("read the history")
        await self._history.catch_up()
        return list(msgspec.to_builtins(await self._history.summaries()))

    @verb(Role.OPERATOR)
    async def cluster_diff(self, *, old: int, new: int | None = None) -> dict[str, Any]:
        """Return the changes from one version to another, or to the current settings: `{from, to, changes}`."""
        self._rpc.require_online("read the history")
        before = await self._history.content(old)
        after = await (self._history.current() if new is None else self._history.content(new))
        # A section is None if its owner did not respond, which must not be mistaken for an empty section.
        unread = {section for side in (before, after) for section, entries in side.items() if entries is None}
        changes = [change for change in versions.differences(before, after) if change.section not in unread]
        return {
            "from": old,
            "to": new,
            "changes": msgspec.to_builtins(changes),
            "warnings": [
                f"the section '{name}' was not compared: its owner was not running" for name in sorted(unread)
            ],
        }

    @verb(Role.OPERATOR)
    async def cluster_rollback(self, request: Request, *, version: int, plan: bool = False) -> dict[str, Any]:
        """Apply a whole version, deleting the settings that it lacks. Returns and raises like `cluster_apply`."""
        self._rpc.require_online("roll back the settings")
        wanted, current = await self._history.content(version), await self._history.current()
        sections, warnings = {}, []
        for section in wanted | current:
            if (entries := wanted.get(section, {})) is None:
                warnings.append(f"the section '{section}' is left as it is: version {version} has no record of it")
            elif entries != current.get(section, {}):
                sections[section] = entries
        if missing := sorted(sections.keys() - (await self._files.read_settings(0)).keys()):
            message = f"version {version} changes the section '{missing[0]}', and no component of this node owns it"
            raise Refused(message, "see `covey plugin ls`, or use another node")
        file = ClusterFile(versions.as_cluster_file(sections), f"version {version}", prune=True)
        result = await self._files.apply(request, file, plan=plan, rollback_to=version)
        return result | {"version": version, "warnings": [*warnings, *result["warnings"]]}

    @verb(Role.COMPONENT)
    async def settings_commit(
        self, *, compare: list[dict[str, Any]], then: list[dict[str, Any]], changes: list[Change], origin: Origin
    ) -> bool:
        """Submit a registry transaction that changes settings, as a new version. Returns whether it succeeded."""
        return await self._history.commit({"compare": compare, "then": then}, changes, origin) is not None
