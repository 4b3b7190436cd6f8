"""Both ends of the calls between the DCM and a planner of sections in another component."""

from collections.abc import Iterable, Mapping
from typing import Any, Protocol

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.client import Client
from covey.bus.rpc.services.service import verb
from covey.bus.rpc.typed.interface import Interface
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.cluster_file import Change, Origin
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.registry import call_registry
from covey.errors import KeyNotFound

from .plan import SERVICE, ClusterFile, Plan, Planner, Stored

TIMEOUT_SECONDS = 60.0
"""Seconds that a planner may take to respond."""


class _PlannerMethods(Protocol):
    async def plan(self, *, file: ClusterFile) -> Plan: ...
    async def applied(self, *, changes: list[Change]) -> list[str] | None: ...
    async def dump(self) -> dict[str, dict[str, Any]]: ...


_call_planner = Interface("section", _PlannerMethods)


class PlannerService:
    """Plans and dumps sections of the cluster file for the DCM."""

    def __init__(self, planner: Planner) -> None:
        self._planner = planner

    @verb(Role.COMPONENT)
    async def plan(self, *, file: ClusterFile) -> Plan:
        """Validate the sections, and return the findings, changes and registry operations."""
        return await self._planner.plan(file)

    @verb(Role.COMPONENT)
    async def applied(self, *, changes: list[Change]) -> list[str] | None:
        """Follow up on committed changes, and return any warnings."""
        return await self._planner.applied(changes)

    @verb(Role.COMPONENT, routine="checks")
    async def dump(self) -> dict[str, dict[str, Any]]:
        """Return the sections as they would be written in a file."""
        return await self._planner.dump()


class RemotePlanner:
    """A `Planner` that another component of this node serves under the name of its first section."""

    def __init__(self, bus: Client, node: int, *sections: str) -> None:
        self._methods = _call_planner(bus, service=SERVICE + sections[0], node=node, timeout=TIMEOUT_SECONDS)
        self.sections = sections

    async def plan(self, file: ClusterFile) -> Plan:
        return await self._methods.plan(file=file)

    async def applied(self, changes: list[Change]) -> list[str] | None:
        return await self._methods.applied(changes=changes)

    async def dump(self) -> dict[str, dict[str, Any]]:
        return await self._methods.dump()


async def commit_settings(
    bus: Client,
    origin: Origin,
    compare: Iterable[Mapping[str, Any]],
    then: Iterable[Mapping[str, Any]],
    changes: list[Change],
) -> bool:
    """Have the DCM submit a transaction and record its `changes` as a version. Return whether the comparisons held."""
    return await call_dcm(bus, timeout=TIMEOUT_SECONDS).settings_commit(
        compare=msgspec.to_builtins(list(compare)), then=msgspec.to_builtins(list(then)), changes=changes, origin=origin
    )


async def read_stored(bus: Client, prefix: str) -> Stored:
    """Return the registry entries under a prefix."""
    return Stored(prefix, await read_prefix(bus, prefix))


async def revision_of(bus: Client, key: str) -> int:
    """Return a key's modification revision, or 0. Read a guard key before the keys that it covers."""
    try:
        return (await call_registry(bus).get(key=key)).mod_revision
    except KeyNotFound:
        return 0
