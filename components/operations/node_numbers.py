"""Resolves node arguments to node numbers.

Node names are never all digits, so numbers need no lookup; the called service validates them.
"""

from typing import TYPE_CHECKING

from covey.config.hints.suggestions import closest_match
from covey.errors import Ambiguous, NotDefined, NotFound

from .operation import NOT_IN_CLUSTER_HINT, Operation

if TYPE_CHECKING:
    from covey.components.interfaces.health import NodeStatus


async def node_number(operation: Operation, name_or_number: str | None) -> int:
    """Resolve a node argument (None: the local node); raises NotFound, Ambiguous or NotDefined."""
    if name_or_number is None:
        local_number = operation.bus.node.number
        if local_number == 0:
            await operation.raise_identity_failure()
            raise NotDefined("this node is not in a cluster", NOT_IN_CLUSTER_HINT)
        return local_number
    if name_or_number.isdecimal():
        return int(name_or_number)
    return number_by_name(await operation.dcm().node_ls(), name_or_number)


def number_by_name(nodes: list[NodeStatus], name: str) -> int:
    """Look up a node number by name; raises NotFound or Ambiguous."""
    matches = [node.number for node in nodes if node.name == name]
    if len(matches) > 1:
        numbers = ", ".join(str(number) for number in sorted(matches))
        raise Ambiguous(f"{len(matches)} nodes are named {name!r}: numbers {numbers}", "use the number")
    if not matches:
        similar = closest_match(name, [node.name for node in nodes])
        hint = f"did you mean {similar}?" if similar else "`covey node ls` lists the nodes"
        raise NotFound(f"no node is named {name!r}", hint)
    return matches[0]
