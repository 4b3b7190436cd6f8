"""Names nodes in messages. Pure: no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any


class NodeNames:
    """The last known name of each node. The number stands in for one that is not known."""

    def __init__(self) -> None:
        self._names: dict[int, str] = {}

    def __getitem__(self, number: int) -> str:
        return self._names.get(number) or str(number)

    def __contains__(self, number: int) -> bool:
        return number in self._names

    def learn(self, definitions: Iterable[Mapping[str, Any]]) -> list[int]:
        """Note the names in node definitions, and return the sorted numbers."""
        names = {definition["number"]: definition["name"] for definition in definitions}
        self._names |= names
        return sorted(names)

    def format(self, nodes: Collection[int]) -> str:
        """Format nodes as `node n1` or `nodes n1, n2`."""
        return f"node{'s' if len(nodes) > 1 else ''} {', '.join(self[node] for node in sorted(nodes))}"
