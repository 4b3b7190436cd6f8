"""Adds the names of nodes to the Resource Manager's results, which have only their numbers."""

from collections.abc import Collection
from typing import TYPE_CHECKING, Protocol

from covey.cli.core.node_names import lookup_node_names
from covey.cli.core.session import Session

if TYPE_CHECKING:
    from covey.bus.rpc.typed.results import Maybe


class OnNode(Protocol):
    """A result about one node."""

    node: int
    node_name: Maybe[str]


class OnNodes(Protocol):
    """A result about several nodes."""

    nodes: list[int]
    node_names: Maybe[list[str]]


async def fetch_names(session: Session, numbers: Collection[int]) -> dict[int, str]:
    """Return the name of each node. Its number stands in if the lookup fails, because the result matters more."""
    known = {session.bus.node.number: session.bus.node.name}
    if not known.keys() >= set(numbers):
        known |= await lookup_node_names(session)
    return {number: known.get(number, str(number)) for number in numbers}


async def add_names(session: Session, results: Collection[OnNode] = (), groups: Collection[OnNodes] = ()) -> None:
    """Set `node_name` in `results` and `node_names` in `groups`."""
    numbers = {result.node for result in results}.union(*(group.nodes for group in groups))
    names = await fetch_names(session, numbers)
    for result in results:
        result.node_name = names[result.node]
    for group in groups:
        group.node_names = [names[node] for node in group.nodes]
