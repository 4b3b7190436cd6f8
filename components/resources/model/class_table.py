"""The class versions of all nodes. Pure: no I/O.

A mismatch is only a warning, because each stored resource records its class version.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from ....controllers.schema.catalog import Versions


class VersionTable:
    """Class versions by member of `sys.resources`, or None until the node reports them."""

    def __init__(self) -> None:
        self._nodes: dict[int, Versions | None] = {}

    @property
    def nodes(self) -> list[int]:
        """The nodes in the table, in order."""
        return sorted(self._nodes)

    @property
    def untold(self) -> list[int]:
        """The nodes that have not reported their classes, sorted."""
        return sorted(node for node, versions in self._nodes.items() if versions is None)

    @property
    def tellers(self) -> list[int]:
        """The nodes that have reported their classes, sorted."""
        return sorted(node for node, versions in self._nodes.items() if versions is not None)

    def members(self, nodes: Collection[int]) -> None:
        """Replace the membership, keeping the versions of the remaining nodes."""
        self._nodes = {node: self._nodes.get(node) for node in sorted(nodes)}

    def told(self, node: int, versions: Versions) -> None:
        """Record a node's versions. Non-members are accepted because the join event may arrive later."""
        self._nodes[node] = versions

    def grouped(self) -> tuple[tuple[Versions, tuple[int, ...]], ...]:
        """Return each distinct set of classes with the nodes that reported it, by lowest node number."""
        groups: list[tuple[Versions, list[int]]] = []
        for node in self.tellers:
            versions = self._nodes[node] or {}
            for same, nodes in groups:
                if same == versions:
                    nodes.append(node)
                    break
            else:
                groups.append((versions, [node]))
        return tuple((versions, tuple(nodes)) for versions, nodes in groups)

    def fill(self, grouped: Iterable[tuple[Versions, Iterable[int]]], own: int) -> None:
        """Take another node's `grouped` for the members that have not reported. Their own reports are newer."""
        untold = set(self.untold) - {own}
        for versions, nodes in grouped:
            self._nodes.update(dict.fromkeys(untold.intersection(nodes), versions))

    def rows(self) -> list[dict[str, Any]]:
        """Return `{class, version, controller, nodes}` for each class version."""
        nodes: dict[tuple[str, int, str], list[int]] = {}
        for node, versions in sorted(self._nodes.items()):
            for cls, (version, _, controller) in sorted((versions or {}).items()):
                nodes.setdefault((cls, version, controller), []).append(node)
        return [
            {"class": cls, "version": version, "controller": controller, "nodes": there}
            for (cls, version, controller), there in sorted(nodes.items())
        ]

    def variants(self) -> dict[str, dict[tuple[int, str], list[int]]]:
        """Group the nodes of each class by version and fingerprint."""
        variants: dict[str, dict[tuple[int, str], list[int]]] = {}
        for versions, nodes in self.grouped():
            for cls, (version, digest, _) in sorted(versions.items()):
                found = variants.setdefault(cls, {})
                found[version, digest] = sorted((*found.get((version, digest), ()), *nodes))
        return variants

    def difference(self, cls: str) -> str:
        """Return a warning if a class differs between nodes, else ""."""
        found = self.variants().get(cls, {})
        return _sentence(cls, found) if len(found) > 1 else ""

    def differences(self) -> list[str]:
        """Return warnings for classes that differ between nodes and for nodes that have not reported."""
        sentences = [_sentence(cls, found) for cls, found in sorted(self.variants().items()) if len(found) > 1]
        if self.untold:
            sentences.append(f"classes not yet reported by {node_list(self.untold)}")
        return sentences


def _sentence(cls: str, found: Mapping[tuple[int, str], list[int]]) -> str:
    parts = [
        f"version {version} ({digest[:8]}) on {node_list(nodes)}" for (version, digest), nodes in sorted(found.items())
    ]
    return f"class {cls} differs between nodes: {'; '.join(parts)}"


def node_list(nodes: Collection[int]) -> str:
    """Format node numbers: `node 1`, `nodes 1, 2`."""
    return f"node{'s' if len(nodes) > 1 else ''} {', '.join(str(node) for node in sorted(nodes))}"
