"""Why a node left the cluster. A view does not tell a planned departure from a failure."""

from contextlib import suppress
from typing import Literal

import msgspec
from covey.bus.rpc.client import Client
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.registry import Comparison, Operation, call_registry

DEPARTURES_PREFIX = "/departures/"
"""A departure is stored under the node's number until the node is seen again."""

WRITE_TIMEOUT_SECONDS = 2.0
"""The longest that recording a departure delays it."""

UNKNOWN_CLUSTER = "(unknown)"
"""Stands for the cluster in a stored departure that does not name the one to which the node has moved."""

Kind = Literal["offline", "moved", "stopped"]
"""An operator took the node offline, it moved to another cluster, or its daemon was stopped."""


class Departure(msgspec.Struct, frozen=True):
    """A graceful departure of the boot `boot_id`, at the Unix time `at`.

    `boot_id` is empty if another node has recorded it. `cluster` names the cluster to which the node has moved.
    """

    kind: Kind
    definition_id: str
    boot_id: str
    at: float
    cluster: str = ""

    @property
    def other_cluster(self) -> str:
        """The cluster in which the node is instead, or "" if it has not moved."""
        return (self.cluster or UNKNOWN_CLUSTER) if self.kind == "moved" else ""

    def applies_to(self, definition_id: str, boot_id: str | None) -> bool:
        """Return whether the node has not joined since. `boot_id` is the one with which it is in the view, if any."""
        return definition_id == self.definition_id and boot_id in (None, self.boot_id)


async def record_departure(bus: Client, node: int, departure: Departure, if_revision: int | None = None) -> None:
    """Store a node's departure. Raises CompareFailed if the stored one is not at `if_revision`."""
    key, value = f"{DEPARTURES_PREFIX}{node}", msgspec.to_builtins(departure)
    await call_registry(bus, timeout=WRITE_TIMEOUT_SECONDS).put(key=key, value=value, if_revision=if_revision)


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
