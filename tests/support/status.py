"""Complete results about the nodes and the cluster as plain data, for fake buses. Keywords replace fields."""

from collections.abc import Iterable
from typing import Any


def node_status(number: int, state: str = "online", **fields: Any) -> dict[str, Any]:
    """Return a row of `node_ls`."""
    return {
        "number": number,
        "name": f"n{number}",
        "id": f"id-{number}",
        "boot_id": None if state == "offline" else f"boot-{number}",
        "state": state,
        "addresses": [f"127.1.0.{number}/16"],
        "port": 7400,
        "definition_id": f"definition-{number}",
    } | fields


def node_definition(number: int, **fields: Any) -> dict[str, Any]:
    """Return a node's definition, as `node_define` and `node_modify` do."""
    status = node_status(number)
    return {name: value for name, value in status.items() if name not in ("boot_id", "state")} | {"key": ""} | fields


def server_status(number: int, state: str = "follower", **fields: Any) -> dict[str, Any]:
    """Return a registry server."""
    return {"number": number, "state": state, "voter": True, "incarnation": None, "lag": None} | fields


def registry_summary(**fields: Any) -> dict[str, Any]:
    """Return the registry's part of the status: writable, with node 1 as its only server."""
    position = {"incarnation": [0, 1, 9], "revision": 9}
    return {
        "writable": True,
        "phase": "writes",
        **position,
        "primary": 1,
        "servers": [server_status(1, "primary")],
    } | fields


def cluster_status(nodes: Iterable[dict[str, Any]] = (), **fields: Any) -> dict[str, Any]:
    """Return the status of an online node with quorum, whose view has those `nodes` that are not offline."""
    nodes = list(nodes)
    return {
        "name": "lab",
        "id": "cluster-1",
        "quorate": True,
        "nodes": nodes,
        "registry": registry_summary(),
        "view": {"id": [1, 1], "members": [node["number"] for node in nodes if node["state"] != "offline"]},
        "node_state": "online",
        "reason": "",
    } | fields


def plugin_row(name: str, state: str, reason: str = "") -> dict[str, Any]:
    """Return a controller as `dcm.plugins` lists it."""
    package = {"group": "covey.controllers", "package": "covey", "version": "1"}
    return {"name": name, **package, "state": state, "classes": [], "reason": reason}


def service_status(name: str, state: str, **fields: Any) -> dict[str, Any]:
    """Return a service as `failover.ls` lists it."""
    placement = {"node": None, "reason": "", "paused": False, "failures": 0, "token": None, "nodes": []}
    definition = {"resources": [{"class": "Unit", "key": name}], "lease_s": 10.0, "stop_timeout_s": 5.0}
    progress = {"enabled": True, "paused_for": None, "pending_restart": [], "stalled": False, "pending_fencing": ""}
    events = {"moved": "", "moved_at": None, "recovered": "", "recovered_at": None}
    return {"name": name, "state": state} | placement | definition | progress | events | fields


def registry_keys(*keys: str) -> dict[str, Any]:
    """Return a result of `registry.ls`."""
    items = [{"key": key, "value": None, "mod_revision": 1} for key in keys]
    return {"items": items, "revision": 1, "consistency": "linear", "more": False}
