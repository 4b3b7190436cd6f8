"""Decides from `cluster status` whether the cluster can do without a node's daemon for a moment. Pure: no I/O."""

from covey.components.interfaces.health import ClusterStatus
from covey.errors import Refused


def check_online(status: ClusterStatus, subject: str) -> None:
    """Raise Refused unless the node, which messages call `subject`, is online and its registry can record a pause."""
    if status.node_state != "online":
        reason = f": {status.reason}" if status.reason else ""
        raise Refused(f"{subject} is {status.node_state}, not online{reason}", "see `covey cluster status`")
    if not status.quorate:
        raise Refused("the cluster has no quorum", "see `covey cluster status`")
    if not status.registry.writable:
        raise Refused("the registry is not writable", "see `covey registry status`")


def is_server(status: ClusterStatus, number: int) -> bool:
    """Return whether a node is a registry server, even one without a vote."""
    return any(server.number == number for server in status.registry.servers)


def has_rejoined(status: ClusterStatus, number: int) -> bool:
    """Return whether a node is online again and, if it is a registry server, counts towards the quorum."""
    is_serving = status.voters().get(status.node_names().get(number, "")) or not is_server(status, number)
    return status.node_state == "online" and status.quorate and is_serving
