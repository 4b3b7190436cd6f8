"""Why a node left the cluster. A view does not tell a planned departure from a failure."""

from __future__ import annotations

from contextlib import suppress
from typing import Literal

import msgspec

from ...bus.rpc.client import Client
from ..interfaces.registry import Comparison, Operation, call_registry
from ..registry.client import read_prefix

DEPARTURES_PREFIX = "/departures/"
"""A departure is stored under the node's number until the node is seen again."""

WRITE_TIMEOUT_SECONDS = 2.0
"""The longest that recording a departure delays it."""

Kind = Literal["offline", "moved", "stopped"]
"""An operator took the node offline, it moved to another cluster, or its daemon was stopped."""


class Departure(msgspec.Struct, frozen=True):
    """A graceful departure of the boot `boot_id`, at the Unix time `at`."""

    kind: Kind
    definition_id: str
    boot_id: str
    at: float


async def record_departure(bus: Client, node: int, departure: Departure) -> None:
    """Store a node's departure."""
    value = msgspec.to_builtins(departure)
    await call_registry(bus, timeout=WRITE_TIMEOUT_SECONDS).put(key=f"{DEPARTURES_PREFIX}{node}", value=value)


async def read_departures(bus: Client) -> dict[int, tuple[Departure, int]]:
    """Return the departures and their revisions by node. One that cannot be decoded excuses nobody."""
    departures = {}
    for entry in await read_prefix(bus, DEPARTURES_PREFIX):
        with suppress(ValueError, msgspec.ValidationError):
            node = int(entry.key.removeprefix(DEPARTURES_PREFIX))
            departures[node] = (msgspec.convert(entry.value, Departure), entry.mod_revision)
    return departures


async def delete_departure(bus: Client, node: int, revision: int) -> None:
    """Delete a departure, unless the node has recorded another since."""
    key = f"{DEPARTURES_PREFIX}{node}"
    registry = call_registry(bus, timeout=WRITE_TIMEOUT_SECONDS)
    await registry.txn(compare=(Comparison(key, revision),), then=(Operation("delete", key),))
