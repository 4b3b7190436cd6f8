"""The class versions of all nodes. Pure: no I/O.

A mismatch is only a warning, because each stored resource records its class version.
"""

from collections.abc import Collection, Iterable, Mapping

from covey.bus.text.node_names import NodeNames
from covey.components.interfaces.resources import ClassSummary
from covey.controllers.schema.catalog import Versions
from covey.controllers.schema.classes import is_cluster_fingerprint
from msgspec import UNSET


class VersionTable:
    """Class versions by member of `sys.resources`, or None until the node reports them."""

    def __init__(self) -> None:
        self.names = NodeNames()
        self._nodes: dict[int, Versions | None] = {}
        self._awaited: set[int] = set()
        self.cluster_classes: dict[str, str] = {}
        """The controller of each class that is cluster-scoped on some node."""
        self.disputes: dict[str, str] = {}
        """For each of those that another node has with another scope or controller, a sentence that says so."""

    @property
    def nodes(self) -> list[int]:
        """The nodes in the table, in order."""
        return sorted(self._nodes)

    @property
    def unreported_nodes(self) -> list[int]:
        """The nodes that have not reported their classes, sorted."""
        return sorted(node for node, versions in self._nodes.items() if versions is None)

    @property
    def reported_nodes(self) -> list[int]:
        """The nodes that have reported their classes, sorted."""
        return sorted(node for node, versions in self._nodes.items() if versions is not None)

    @property
    def awaited_nodes(self) -> list[int]:
        """The members that have not reported their classes, or whose last broadcast may have been missed, sorted."""
        return sorted(self._awaited)

    def set_members(self, nodes: Collection[int], missed: bool = False) -> None:
        """Replace the membership, keeping the versions of the remaining nodes. After `missed` events, await all."""
        self._awaited = {node for node in nodes if missed or node in self._awaited or node not in self._nodes}
        self._nodes = {node: self._nodes.get(node) for node in sorted(nodes)}
        if self.cluster_classes:
            self._update_scopes()

    def set_versions(self, node: int, versions: Versions) -> None:
        """Record a node's versions. Non-members are accepted because the join event may arrive later."""
        self._nodes[node] = versions
        self._awaited.discard(node)
        if self.cluster_classes or any(is_cluster_fingerprint(each) for _, each, _ in versions.values()):
            self._update_scopes()

    def _update_scopes(self) -> None:
        cluster_classes = {}
        nodes_by_claim: dict[str, dict[str, list[int]]] = {}
        for versions, nodes in self.group_by_versions():
            for cls, (_, fingerprint, controller) in versions.items():
                claim = "`scope: node`"
                if is_cluster_fingerprint(fingerprint):
                    cluster_classes[cls] = controller
                    claim = f"`scope: cluster` in the controller {controller}"
                nodes_by_claim.setdefault(cls, {}).setdefault(claim, []).extend(nodes)
        self.cluster_classes = cluster_classes
        self.disputes = {
            cls: self._format_dispute(cls, claims) for cls, claims in nodes_by_claim.items() if len(claims) > 1
        }

    def _format_dispute(self, cls: str, claims: Mapping[str, list[int]]) -> str:
        parts = [f"{claim} on {self.names.format(nodes)}" for claim, nodes in sorted(claims.items())]
        return f"no node changes {cls} while it has {' and '.join(parts)}"

    def controller_with_actor(self, cls: str) -> str:
        """Return the controller of a class that all nodes agree to be cluster-scoped, and otherwise ""."""
        return "" if cls in self.disputes else self.cluster_classes.get(cls, "")

    def nodes_with(self, cls: str) -> list[int]:
        """Return the nodes that have reported a class, sorted."""
        return sorted(node for node, versions in self._nodes.items() if cls in (versions or ()))

    def has_class(self, cls: str) -> bool:
        """Return whether any node has reported a class."""
        return any(cls in (versions or ()) for versions in self._nodes.values())

    def group_by_versions(self) -> tuple[tuple[Versions, tuple[int, ...]], ...]:
        """Return each distinct set of classes with the nodes that reported it, by lowest node number."""
        groups: list[tuple[Versions, list[int]]] = []
        for node in self.reported_nodes:
            versions = self._nodes[node] or {}
            for group_versions, nodes in groups:
                if group_versions == versions:
                    nodes.append(node)
                    break
            else:
                groups.append((versions, [node]))
        return tuple((versions, tuple(nodes)) for versions, nodes in groups)

    def current_groups(self) -> tuple[tuple[Versions, tuple[int, ...]], ...]:
        """Like `group_by_versions`, without the nodes whose versions may be outdated."""
        return tuple(
            (versions, current)
            for versions, nodes in self.group_by_versions()
            if (current := tuple(node for node in nodes if node not in self._awaited))
        )

    def fill_awaited(self, groups: Iterable[tuple[Versions, Iterable[int]]], own_node: int) -> None:
        """Use a peer's response for the awaited members only, because it may be older than the others' broadcasts."""
        for versions, nodes in groups:
            for node in self._awaited.intersection(nodes) - {own_node}:
                self.set_versions(node, versions)

    def rows(self) -> list[ClassSummary]:
        """Return an entry for each class version."""
        nodes: dict[tuple[str, int, str], list[int]] = {}
        for node, versions in sorted(self._nodes.items()):
            for cls, (version, _, controller) in sorted((versions or {}).items()):
                nodes.setdefault((cls, version, controller), []).append(node)
        return [
            ClassSummary(cls, version, controller, version_nodes, cluster_scoped=cls in self.cluster_classes or UNSET)
            for (cls, version, controller), version_nodes in sorted(nodes.items())
        ]

    def variants(self) -> dict[str, dict[tuple[int, str], list[int]]]:
        """Group the nodes of each class by version and fingerprint."""
        variants: dict[str, dict[tuple[int, str], list[int]]] = {}
        for versions, nodes in self.group_by_versions():
            for cls, (version, digest, _) in sorted(versions.items()):
                class_variants = variants.setdefault(cls, {})
                class_variants[version, digest] = sorted((*class_variants.get((version, digest), ()), *nodes))
        return variants

    def difference(self, cls: str) -> str:
        """Return a warning if a class differs between nodes, else ""."""
        variants = self.variants().get(cls, {})
        return self._format_difference(cls, variants) if len(variants) > 1 else ""

    def class_differences(self) -> list[str]:
        """Return a warning for each class that differs between nodes."""
        return [
            self._format_difference(cls, variants)
            for cls, variants in sorted(self.variants().items())
            if len(variants) > 1
        ]

    def differences(self) -> list[str]:
        """Return warnings for classes that differ between nodes and for nodes that have not reported."""
        warnings = self.class_differences()
        if self.unreported_nodes:
            warnings.append(f"classes not yet reported by {self.names.format(self.unreported_nodes)}")
        return warnings

    def _format_difference(self, cls: str, variants: Mapping[tuple[int, str], list[int]]) -> str:
        parts = [
            f"version {version} ({digest[:8]}) on {self.names.format(nodes)}"
            for (version, digest), nodes in sorted(variants.items())
        ]
        if cls in self.disputes:
            parts.append(self.disputes[cls])
        return f"class {cls} differs between nodes: {'; '.join(parts)}"
