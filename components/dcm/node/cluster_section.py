"""Explains the edits of a node file's `cluster` section that do not change the cluster that the node is in."""

from collections.abc import Awaitable, Callable

from covey.components.dcm.definitions import Replica
from covey.config.cluster import ClusterSection

ListedNodeFinder = Callable[[ClusterSection], Awaitable[list[int | None]]]
"""Returns the number of the node at each entry of `servers`."""


async def enrolment_only_settings(
    old: ClusterSection | None,
    new: ClusterSection | None,
    replica: Replica | None,
    find_listed_nodes: ListedNodeFinder,
) -> dict[str, str]:
    """Return what to run instead, by the name of each changed setting that only a later enrolment will use."""
    if new is None or replica is None:
        return {}
    notes, current = {}, replica.cluster.name
    if new.name != current and (old is None or old.name != new.name):
        notes["cluster.name"] = (
            f"this node stays in the cluster {current}. To rename that, run `covey cluster modify --name {new.name}`. "
            f"To join {new.name} instead, run `covey node undefine {replica.node.name}`, or `covey node move --to "
            f"{new.name}` if the node is defined there"
        )
    if new.is_standalone:
        if len(replica.nodes.nodes) > 1:
            notes["cluster.servers"] = (
                f"this node stays in the cluster {current}, which has other nodes, but admits no further one. If it "
                "lost its state directory, it would form a new cluster. Restore `cluster.servers` and "
                "`cluster.secret`, or remove the other nodes with `covey node undefine`"
            )
        return notes
    listed = set(old.servers if old and not old.is_standalone else ())
    if new.name != current:
        needs_command = set(new.servers) != listed
    else:
        # A member that finds itself in the list of its own cluster becomes a server, so an addition needs no command.
        # Neither does a list that still leads to every server.
        is_shorter = bool(listed - set(new.servers))
        needs_command = is_shorter and not set(replica.servers.all).issubset(await find_listed_nodes(new))
    if needs_command:
        servers = ", ".join(node.name for number, node in replica.nodes.nodes.items() if number in replica.servers.all)
        notes["cluster.servers"] = (
            f"the registry servers of {current} are {servers}, and this list removes none of them. To change them, run "
            "`covey registry define-server NODE` or `covey registry undefine-server NODE`"
        )
    return notes
