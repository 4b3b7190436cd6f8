"""How text for people refers to nodes. Pure: no I/O."""

from __future__ import annotations

from collections.abc import Mapping

MAX_NUMBER_DIGITS = 10
"""The longest node number. An address may come from anybody, and `int` refuses very long ones."""


def node_label(number: int, name: str | None) -> str:
    """Return a node's name, or a text such as `#3` if it is not known."""
    return name or f"#{number}"


def node_in_address(address: str) -> int:
    """Return the node number in an address such as `registry@3`, or 0 if there is none."""
    node = address.partition("@")[2]
    return int(node) if node.isdecimal() and len(node) <= MAX_NUMBER_DIGITS else 0


class NodeLabels:
    """The names of a cluster's nodes, as far as they are known."""

    def __init__(self, names: Mapping[int, str] | None = None) -> None:
        self.names: dict[int, str] = {}
        self.update(names or {})

    def update(self, names: Mapping[int, str]) -> None:
        """Add or replace names."""
        self.names.update((number, name) for number, name in names.items() if name)

    def node(self, number: int) -> str:
        """Return a node's label."""
        return node_label(number, self.names.get(number))

    def field(self, number: int) -> dict[str, str]:
        """Return `node_name` for JSON output, or nothing if the name is not known."""
        return {"node_name": self.names[number]} if number in self.names else {}

    def address(self, address: str) -> str:
        """Turn `registry@3` into `registry@n2`. A number without a name stays, and so does 0, which is no node."""
        number = node_in_address(address)
        if number and number in self.names:
            return f"{address.partition('@')[0]}@{self.names[number]}"
        return address
