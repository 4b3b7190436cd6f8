"""Both ends of the calls between the DCM and an owner of sections in another component."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from ...bus.messages import Role
from ...bus.rpc.client import Client
from ...bus.rpc.service import verb
from ...errors import KeyNotFound
from ..interfaces.cluster_file import Change, Origin
from .plan import SERVICE, ClusterFile, Owner, Plan

TIMEOUT_SECONDS = 60.0
"""Seconds that an owner may take to respond."""


class OwnerService:
    """Plans and dumps sections of the cluster file for the DCM."""

    def __init__(self, owner: Owner) -> None:
        self._owner = owner

    @verb(Role.COMPONENT)
    async def plan(self, *, file: ClusterFile) -> Any:
        """Validate the sections, and return the findings, changes and registry operations."""
        return msgspec.to_builtins(await self._owner.plan(file))

    @verb(Role.COMPONENT)
    async def applied(self, *, changes: list[Change]) -> list[str] | None:
        """Follow up on committed changes, and return any warnings."""
        return await self._owner.applied(changes)

    @verb(Role.COMPONENT)
    async def dump(self) -> dict[str, dict[str, Any]]:
        """Return the sections as they would be written in a file."""
        return await self._owner.dump()


class RemoteOwner:
    """An `Owner` that another component of this node serves under the name of its first section."""

    def __init__(self, bus: Client, node: int, *sections: str) -> None:
        self._bus = bus
        self._node = node
        self.sections = sections

    async def plan(self, file: ClusterFile) -> Plan:
        return msgspec.convert(await self._call("plan", file=msgspec.to_builtins(file)), Plan)

    async def applied(self, changes: list[Change]) -> list[str] | None:
        return list(await self._call("applied", changes=msgspec.to_builtins(changes)) or ())

    async def dump(self) -> dict[str, dict[str, Any]]:
        return dict(await self._call("dump"))

    async def _call(self, method: str, **arguments: Any) -> Any:
        return await self._bus.call(
            SERVICE + self.sections[0], method, node=self._node, timeout=TIMEOUT_SECONDS, **arguments
        )


async def commit_settings(
    bus: Client,
    origin: Origin,
    compare: Iterable[Mapping[str, Any]],
    then: Iterable[Mapping[str, Any]],
    changes: list[Change],
) -> bool:
    """Have the DCM submit a transaction and record its `changes` as a version. Return whether the comparisons held."""
    arguments = {"compare": list(compare), "then": list(then), "changes": changes, "origin": origin}
    return bool(await bus.call("dcm", "settings_commit", timeout=TIMEOUT_SECONDS, **msgspec.to_builtins(arguments)))


async def revision_of(bus: Client, key: str) -> int:
    """Return a key's modification revision, or 0. Read a guard key before the keys that it covers."""
    try:
        return int((await bus.call("registry", "get", key=key))["mod_revision"])
    except KeyNotFound:
        return 0
