"""Decides from `cluster status` whether the cluster can do without a node's daemon for a moment. Pure: no I/O."""

from __future__ import annotations

from ...components.interfaces.health import ClusterStatus
from ...errors import Refused

IDLE_STATES = ("undefined", "offline", "failed")
"""The states of a node in which it runs neither the registry nor failover."""

WORKING_STATES = ("primary", "follower")


def check_online(status: ClusterStatus) -> None:
    """Raise Refused unless the node is online and its registry can record a pause."""
    if status.node_state != "online":
        reason = f": {status.reason}" if status.reason else ""
        raise Refused(f"this node is {status.node_state}, not online{reason}", "see `covey cluster status`")
    if not status.quorate:
        raise Refused("the cluster has no quorum", "see `covey cluster status`")
    if not status.registry.writable:
        raise Refused("the registry is not writable", "see `covey registry status`")


def is_server(status: ClusterStatus, number: int) -> bool:
    """Return whether a node is a registry server, even one without a vote."""
    return any(server.number == number for server in status.registry.servers)


def describe_outage(status: ClusterStatus, number: int) -> str:
    """Return why the registry would be unavailable without a node, or ""."""
    voters = {server.number for server in status.registry.servers if server.voter}
    others = (_working_servers(status) & voters) - {number}
    if number not in voters or 2 * len(others) > len(voters):
        return ""
    if len(voters) == 1:
        return "this node is the only registry server"
    missing = [node.name for node in status.nodes if node.number in voters - others - {number}]
    cause = f"it already lacks {', '.join(missing)}" if missing else f"it has only {len(voters)} servers"
    return f"the registry would lose its quorum without this node, because {cause}"


def has_rejoined(status: ClusterStatus, number: int) -> bool:
    """Return whether a node is online again and, if it is a registry server, counts towards the quorum."""
    is_serving = number in _working_servers(status) or not is_server(status, number)
    return status.node_state == "online" and status.quorate and is_serving


def _working_servers(status: ClusterStatus) -> set[int]:
    online = {node.number for node in status.nodes if node.state == "online"}
    return {server.number for server in status.registry.servers if server.state in WORKING_STATES} & online
