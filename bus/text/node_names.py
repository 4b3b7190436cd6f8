"""How text for people refers to nodes. Pure: no I/O."""

from collections.abc import Collection, Iterable, Mapping
from typing import Any

MAX_NUMBER_DIGITS = 10
"""The longest node number. An address may come from anybody, and `int` refuses very long ones."""


def format_node(number: int, name: str | None) -> str:
    """Return a node's name, or a text such as `#3` if it is not known."""
    return name or f"#{number}"


def node_in_address(address: str) -> int:
    """Return the node number in an address such as `registry@3`, or 0 if there is none."""
    node = address.partition("@")[2]
    return int(node) if node.isdecimal() and len(node) <= MAX_NUMBER_DIGITS else 0


class NodeNames(dict[int, str]):
    """The last known name of each node, for results and messages. The number stands in for a name that is not known."""

    def __missing__(self, number: int) -> str:
        return str(number)

    @classmethod
    def from_definitions(cls, definitions: Mapping[int, Mapping[str, Any]]) -> NodeNames:
        """Return the names in node definitions that are keyed by number."""
        return cls({number: node["name"] for number, node in definitions.items() if "name" in node})

    def learn(self, definitions: Iterable[Mapping[str, Any]]) -> list[int]:
        """Note the names in node definitions, and return the sorted numbers."""
        names = {definition["number"]: definition["name"] for definition in definitions}
        self.update((number, name or str(number)) for number, name in names.items())
        return sorted(names)

    def format(self, nodes: Collection[int]) -> str:
        """Format nodes as `node n1` or `nodes n1, n2`. The number 0 stands for the cluster as a whole."""
        if list(nodes) == [0]:
            return "the cluster"
        return f"node{'s' if len(nodes) > 1 else ''} {', '.join(self[node] for node in sorted(nodes))}"


class NodeFormatter:
    """The names of a cluster's nodes, as far as they are known."""

    def __init__(self, names: Mapping[int, str] | None = None) -> None:
        self.names: dict[int, str] = {}
        self.update(names or {})

    def update(self, names: Mapping[int, str]) -> None:
        """Add or replace names."""
        self.names.update((number, name) for number, name in names.items() if name)

    def node(self, number: int) -> str:
        return format_node(number, self.names.get(number))

    def field(self, number: int) -> dict[str, str]:
        """Return `node_name` for JSON output, or nothing if the name is not known."""
        return {"node_name": self.names[number]} if number in self.names else {}

    def address(self, address: str) -> str:
        """Turn `registry@3` into `registry@n2`. A number without a name stays, and so does 0, which is no node."""
        number = node_in_address(address)
        if number and number in self.names:
            return f"{address.partition('@')[0]}@{self.names[number]}"
        return address
