"""A second cluster for in-process nodes."""

from typing import Any

from .hosted_commands import CommandNode


def found_cluster(node: CommandNode, name: str = "night") -> None:
    """Take a node out of its cluster, and let it create another."""
    node.call("dcm", "node_offline", wait=True, timeout=60)
    node.call("dcm", "cluster_define", name=name)
    node.wait("the new cluster", lambda status: (status["name"], status["node_state"]) == (name, "online"))


def define_to(member: CommandNode, node: CommandNode) -> None:
    """Define a node to the cluster of a member, while it stays in its own."""
    details = node.call("dcm", "node_show")
    member.call("dcm", "node_define", address=f"{details['addresses'][0].partition('/')[0]}:{details['port']}")


def move(node: CommandNode, to: str, **options: Any) -> Any:
    return node.call("dcm", "node_move", to=to, timeout=120, **options)
