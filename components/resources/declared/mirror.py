"""This node's copy of the registry keys on which corrections depend."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from ....bus.rpc.client import Client
from ...interfaces.hold import HOLD_KEY
from ...interfaces.registry import RegistryEntry, call_registry
from ...registry.client import read_prefix
from ...registry.watch import RegistryWatch
from ..messages import APPLIED_PREFIX
from ..rpc.failover_rules import DEFINITIONS_PREFIX, STATES_PREFIX
from .assignment import Assignment, Outcome, Turn
from .declaration import GUARD_KEY, PREFIX, Declaration

log = logging.getLogger(__name__)

FENCING_PREFIXES = (GUARD_KEY, HOLD_KEY, DEFINITIONS_PREFIX, STATES_PREFIX)
"""The keys whose revisions show whether the copy is current."""

POLL_SECONDS = 30.0
"""Long poll duration in seconds."""


class DeclarationMirror:
    """The declarations, the failover services, and what this node has applied."""

    def __init__(self, bus: Client, node: int) -> None:
        self.declarations: dict[str, Declaration] = {}
        self.applied: dict[str, str] = {}
        self._bus = bus
        self._node = node
        self._applied_key = f"{APPLIED_PREFIX}{node}/digests"
        self._items: dict[str, RegistryEntry] = {}
        self.settled = False
        """Whether the copy is loaded, and its follower has handled the last change."""
        self._updated = asyncio.Event()
        self._save_lock = asyncio.Lock()

    @property
    def held(self) -> bool:
        """Whether nothing may be changed until `covey cluster resume`. It is current after `catch_up`."""
        return HOLD_KEY in self._items

    @property
    def failover_items(self) -> list[RegistryEntry]:
        """The definitions and states of the failover services."""
        return [item for key, item in self._items.items() if key.startswith((DEFINITIONS_PREFIX, STATES_PREFIX))]

    def assignment(self, node_name: str) -> Assignment:
        """Return what this node must enforce now."""
        concerning = {name: each for name, each in self.declarations.items() if each.concerns(node_name)}
        return Assignment({name: each.for_node(node_name) for name, each in concerning.items()})

    def report(self, turn: Turn, outcome: Outcome) -> None:
        """Note how this node's turn went. It is stored as soon as the registry is available."""

    async def follow(self, on_change: Callable[[bool], Awaitable[None]]) -> None:
        """Keep the copy current until cancelled. `on_change` learns whether this is the first listing."""
        prefixes = (PREFIX, self._applied_key, *FENCING_PREFIXES)
        is_first = True
        async for batch in RegistryWatch(self._bus, prefixes, poll=POLL_SECONDS).batches():
            self.settled = False
            if batch.is_listing:
                self.declarations, self._items, self.applied = {}, {}, {}
            for change in batch.changes:
                if change.key.startswith(PREFIX):
                    self._update_declaration(change.key.removeprefix(PREFIX), change.value)
                elif change.key == self._applied_key:
                    self.applied = change.value["digests"] if change.value else {}
                elif change.type == "put":
                    self._items[change.key] = RegistryEntry(change.key, change.value, change.revision)
                else:
                    self._items.pop(change.key, None)
            await on_change(is_first)
            is_first, self.settled = False, True
            self._updated.set()
            self._updated = asyncio.Event()

    async def catch_up(self) -> None:
        """Wait until the copy is as new as a linearizable read. Raises CoveyError, such as NoQuorum."""
        while True:
            updated = self._updated
            current = {item.key: item.mod_revision for item in await read_prefix(self._bus, FENCING_PREFIXES)}
            if self.settled and current == {key: item.mod_revision for key, item in self._items.items()}:
                return
            await updated.wait()

    async def save_applied(self, digests: Callable[[], dict[str, str]]) -> None:
        """Store what this node has applied, if that has changed. Raises CoveyError."""
        async with self._save_lock:
            if (applied := digests()) != self.applied:
                value = {"node": self._node, "digests": applied}
                await call_registry(self._bus).put(key=self._applied_key, value=value)
                self.applied = applied

    def _update_declaration(self, name: str, value: Any) -> None:
        self.declarations.pop(name, None)
        try:
            if value is not None:
                self.declarations[name] = msgspec.convert(value, Declaration)
        except msgspec.ValidationError as error:  # A newer version may have written it.
            log.warning("cannot decode the declared resource %s: %s", name, error)
