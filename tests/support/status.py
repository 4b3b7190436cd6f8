"""Complete results of `dcm` about nodes as plain data, for fake buses. Keyword arguments replace fields."""

from __future__ import annotations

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
