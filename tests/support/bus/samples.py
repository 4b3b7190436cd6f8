"""Results of a broker, for a cluster whose node names differ from their numbers."""

from collections.abc import Iterable
from typing import Any

import msgspec
from covey.bus.capture.record import Record, TapState
from covey.bus.messages import NodeInfo
from covey.bus.server.interface import BrokerStatus, ClientStatus, Security
from covey.components.interfaces.health import NodeStatus

NAMES = {1: "n1", 2: "n3", 3: "n2"}
"""The nodes by number. n3 was enrolled before n2."""


def node_info(number: int = 1) -> NodeInfo:
    return NodeInfo(number, NAMES[number], f"id-{number}", "cluster-1", "lab", f"boot-{number}")


def node_row(number: int = 1, state: str = "online") -> dict[str, Any]:
    """Return a row of `dcm.node_ls`."""
    addresses = [f"127.1.0.{number}/16"]
    return msgspec.to_builtins(NodeStatus(number, NAMES[number], f"id-{number}", None, state, addresses, 7400, "d"))


def party(name: str, pid: int, *services: str, role: str = "admin") -> ClientStatus:
    counts = dict.fromkeys(("waiting", "queue", "queue_bytes", "subscriptions", "events_dropped"), 0)
    return ClientStatus(name=name, services=list(services), role=role, uid=0, pid=pid, unresponsive=False, **counts)


def broker_status(number: int = 1, **fields: Any) -> dict[str, Any]:
    """Return `bus.status` with empty fields, except for `fields`."""
    lists = {name: [] for name in ("parties", "pools", "links", "callers", "sessions")}
    counts = {"counters": {}, "losses": {}} | dict.fromkeys(
        ("plain_subscribers", "waiting", "last_events", "last_events_bytes"), 0
    )
    status = BrokerStatus(node=node_info(number), security=Security("open"), **(lists | counts | fields))
    return msgspec.to_builtins(status)


def tap_state(number: int = 1, records: Iterable[Record] = (), **fields: Any) -> TapState:
    peers = {other: name for other, name in NAMES.items() if other != number}
    return msgspec.structs.replace(TapState(node_info(number), peers, [], list(records)), **fields)


def congested_link(from_node: int, to_node: int) -> dict[str, Any]:
    """Return a row of `bus.links` for a link that is full and loses packets."""
    ends = {"owner": "bus", "direction": "out", "from_node": from_node, "to_node": to_node}
    line = {"bytes_per_second": 1_000_000, "rtt_seconds": 0.08, "loss": 0.01, "lossy": True}
    queue = {"queue_bytes": 1_500_000, "queue_seconds": 1.5, "congested": True}
    return ends | line | queue | {"topics": [{"topic": "camera.frame", "events": True, "share": 0.97}]}
