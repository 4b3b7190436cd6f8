"""Fetch class descriptions from the nodes that have them.

During an upgrade, a class can have several *variants*, each with its own attributes, types and units.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

import msgspec

from ....bus.rpc.client import Client
from ....config.expressions.predicate import Predicate
from ....config.suggestions import closest_match
from ....controllers.schema.classes import ClassDescription, from_wire
from ....controllers.schema.selection import compile_selection
from ....errors import BadExpression, CoveyError, ResourceNotFound
from ..effects import EffectRunner
from ..local.validation import units_of
from ..messages import SERVICE, DescribeClass
from ..model.class_table import VersionTable, node_list
from ..settings import Settings
from .orphans import typical_item


class Variant(NamedTuple):
    """One description of a class, and the nodes that use it."""

    description: ClassDescription
    nodes: list[int]


class ClassVariants:
    """The classes of the cluster. Descriptions are cached by fingerprint."""

    def __init__(self, bus: Client, node: int, orders: EffectRunner, table: VersionTable, settings: Settings) -> None:
        self.table = table
        self._bus = bus
        self._node = node
        self._orders = orders
        self._settings = settings
        self._cache: dict[str, dict[str, ClassDescription]] = {}

    def nodes(self, cls: str) -> list[int]:
        """Return the nodes that have a class."""
        return sorted(node for nodes in self.table.variants().get(cls, {}).values() for node in nodes)

    def required(self, cls: str) -> list[int]:
        """Like `nodes`, but raise ResourceNotFound if there are none."""
        nodes = self.nodes(cls)
        if not nodes:
            known = sorted(self.table.variants())
            near = closest_match(cls, known)
            hint = f"did you mean {near}?" if near else f"available: {', '.join(known) or 'none yet'}"
            hint += "\n`covey plugin ls` shows stopped controllers, whose classes are missing"
            raise ResourceNotFound(f"no node has a class '{cls}'", hint)
        return nodes

    async def describe(self, cls: str, of_node: int | None = None) -> dict[str, Any]:
        """Return a description with all `nodes` that have the class: that of `of_node`, else preferably this node's."""
        nodes = self.required(cls)
        if of_node is not None and of_node not in nodes and of_node in self.table.tellers:
            raise ResourceNotFound(f"node {of_node} has no class '{cls}'", f"it is on {node_list(nodes)}")
        return {**await self._fetch(cls, nodes if of_node is None else [of_node]), "nodes": nodes}

    async def of(self, cls: str) -> list[Variant]:
        """Return the variants of a class that some node can describe, this node's first."""
        groups = self.table.variants().get(cls, {})
        cached = self._cache.get(cls, {})
        found = {}
        for (_, fingerprint), nodes in sorted(groups.items(), key=lambda group: self._node not in group[1]):
            try:
                found[fingerprint] = Variant(cached.get(fingerprint) or from_wire(await self._fetch(cls, nodes)), nodes)
            except (CoveyError, msgspec.ValidationError):
                continue  # its controller is starting, or its nodes have just failed
        if found:
            self._cache[cls] = {one.description.fingerprint: one.description for one in found.values()}
        return list(found.values())

    async def selections(self, cls: str, text: str, of_node: int | None = None) -> dict[int, Predicate | BadExpression]:
        """Compile an expression for each node's variant. Raises BadExpression unless it fits one of them.

        If `of_node` has the class, only its variant counts.
        """
        nodes = self.required(cls)
        variants = await self.of(cls) or [Variant(from_wire(await self.describe(cls)), nodes)]
        compiled: dict[int, Predicate | BadExpression] = {}
        for variant in [one for one in variants if of_node in one.nodes] or variants:
            try:
                compiled |= dict.fromkeys(variant.nodes, compile_selection(variant.description, text))
            except BadExpression as problem:
                compiled |= dict.fromkeys(variant.nodes, problem)
        problems = [one for one in compiled.values() if isinstance(one, BadExpression)]
        if len(problems) == len(compiled):
            raise problems[0]
        return compiled

    async def mark(self, cls: str, rows: Collection[dict[str, Any]]) -> list[str]:
        """Where the version of a class differs between nodes, add `class_version` and `units`, and return warnings.

        Otherwise a row keeps its stored `units` only if its node cannot describe the class.
        """
        having = set(self.nodes(cls))
        marks: dict[int, dict[str, Any]] = {}
        warnings = []
        if difference := self.table.difference(cls):
            variants = await self.of(cls)
            for description, nodes in variants:
                marks |= {
                    node: {"class_version": description.version, "units": units_of(description)} for node in nodes
                }
            warnings.append(
                "; ".join([difference, *_unit_changes(variants), "each node's values follow its own class"])
            )
        versions = {version for version, _ in self.table.variants().get(cls, {})}
        for node in sorted({row["node"] for row in rows} - having) if versions else ():
            item = await typical_item(self._bus, cls, node)  # the node cannot describe its class
            if item and (version := item["value"].get("version")) is not None and versions != {version}:
                marks[node] = {"class_version": version}
                warnings.append(f"node {node}: stored values follow version {version} of {cls}, whose units may differ")
        for row in rows:
            if row["node"] in having:
                row.pop("units", None)
            row |= marks.get(row["node"], {})
        return warnings

    async def _fetch(self, cls: str, nodes: Collection[int]) -> dict[str, Any]:
        problem: CoveyError = ResourceNotFound(f"there is no class '{cls}'")
        for node in sorted(nodes, key=lambda number: number != self._node):
            try:
                found: dict[str, Any] = await (
                    self._orders.ask(DescribeClass(cls))
                    if node == self._node
                    else self._bus.call(
                        SERVICE, "class", node=node, timeout=self._settings.peer_deadline, cls=cls, here=True
                    )
                )
                return found
            except CoveyError as failure:
                problem = failure
        raise problem


def _unit_changes(variants: Iterable[Variant]) -> list[str]:
    """Describe the attributes whose unit depends on the node."""
    found: dict[str, dict[str, list[int]]] = {}
    for variant in variants:
        for name, unit in units_of(variant.description).items():
            found.setdefault(name, {}).setdefault(unit, []).extend(variant.nodes)
    return [
        f"{name} is " + " and ".join(f"in {unit} on {node_list(nodes)}" for unit, nodes in units.items())
        for name, units in found.items()
        if len(units) > 1
    ]
