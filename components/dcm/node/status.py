"""Builds the results of `cluster status`, `node ls` and `node show`. Pure: no I/O."""

from __future__ import annotations

from typing import Any

from ..definitions import Replica, ServerList
from .lifecycle_events import State

TRANSITIONAL_STATES: dict[State, str] = {
    "checking": "pending online",
    "starting": "pending online",
    "configuring": "pending online",
    "leaving": "pending offline",
}
UNREACHABLE_REGISTRY = {"writable": False, "phase": "offline", "incarnation": None, "revision": None, "primary": None}
"""The status of an unreachable registry. Unknown numbers are null, not 0."""

PHASES_WITH_PRIMARY = ("reads", "writes")
"""The registry phases that require a majority. The registry notices its loss seconds before liveness does."""


def node_list(replica: Replica | None, view: dict[str, Any] | None, state: State, boot_id: str) -> list[dict[str, Any]]:
    """Return the rows of `node ls`. This node's own state overrides the view while it joins or leaves."""
    if replica is None:
        return []
    members = {int(member["number"]): member for member in (view or {}).get("members", [])}
    nodes = []
    for number, node in sorted({**replica.nodes.nodes, replica.node.number: replica.node}.items()):
        member = members.get(number)
        shown_state, boot = (member["state"], member["boot_id"]) if member else ("offline", None)
        if number == replica.node.number:
            active = state not in ("undefined", "offline", "failed", "new")
            boot = boot_id if active else None
            if state == "leaving" or not active or member is None or member["boot_id"] != boot_id:
                shown_state = TRANSITIONAL_STATES.get(state, "offline")
        nodes.append(
            {
                "number": number,
                "name": node.name,
                "id": node.id,
                "boot_id": boot,
                "state": shown_state,
                "addresses": list(node.addresses),
                "port": node.port,
                "definition_id": node.definition_id,
            }
        )
    return nodes


def cluster_status(
    replica: Replica | None,
    liveness: dict[str, Any] | None,
    registry: dict[str, Any] | None,
    state: State,
    reason: str,
    boot_id: str,
) -> dict[str, Any]:
    """Return `cluster status` as seen from this node. Pass None for a component that did not respond."""
    view = (liveness or {}).get("view")
    servers = replica.servers if replica else ServerList()
    offline = {"state": "offline", "incarnation": None, "lag": None}
    server_rows = [{"number": number, "voter": number in servers.servers, **offline} for number in servers.all]
    registry_status = {**UNREACHABLE_REGISTRY, "servers": server_rows}
    if registry is not None:
        optional = ("closed_because", "tolerates", "etcd", "size_bytes", "quota_bytes")
        registry_status.update({key: registry[key] for key in (*registry_status, *optional) if key in registry})
    return {
        "name": replica.cluster.name if replica else None,
        "id": replica.cluster.id if replica else None,
        "quorate": bool(liveness and liveness.get("quorate")) and registry_status["phase"] in PHASES_WITH_PRIMARY,
        "nodes": node_list(replica, view, state, boot_id),
        "registry": registry_status,
        "view": {
            "id": list(view["id"]) if view else None,
            "members": [int(member["number"]) for member in view["members"]] if view else [],
        },
        "node_state": state,
        "reason": reason,
    }
