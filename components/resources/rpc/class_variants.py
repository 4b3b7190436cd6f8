"""Fetch class descriptions from the nodes that have them.

During an upgrade, a class can have several *variants*, each with its own attributes, types and units.
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from covey.bus.polling import Poll
from covey.bus.rpc.calls.fan_out import call_each, without_errors
from covey.bus.rpc.client import Client
from covey.bus.text.node_names import NodeNames
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.resources import call_resources
from covey.components.resources.effects import EffectRunner
from covey.components.resources.local.validation import units_of
from covey.components.resources.messages import DescribeClass
from covey.components.resources.model.class_table import VersionTable
from covey.components.resources.model.health_classes import HEALTH_CLASSES
from covey.components.resources.settings import Settings
from covey.config.expressions.predicate import Predicate
from covey.config.hints.suggestions import closest_match
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.queries import Row
from covey.controllers.schema.selection import compile_selection
from covey.errors import BadExpression, CoveyError, ResourceNotFound
from msgspec import UNSET

from .orphans import representative_item

CLASS_REPORT_TIMEOUT_SECONDS = 5.0
"""How long to wait for the classes of other nodes, which are unknown for a moment after a join."""

CLASS_REPORT_POLL_SECONDS = 0.1

OWN_CLASSES_TIMEOUT_SECONDS = 3.0
"""How long this node may take to notice that a controller has started. Its caller waits for 5 s."""

OWN_CLASSES_POLL_SECONDS = 0.02


class Variant(NamedTuple):
    """One description of a class, and the nodes that use it."""

    description: ClassDescription
    nodes: list[int]


class ClassVariants:
    """The classes of the cluster. Descriptions are cached by fingerprint."""

    def __init__(self, bus: Client, node: int, runner: EffectRunner, table: VersionTable, settings: Settings) -> None:
        self.table = table
        self._bus = bus
        self._node = node
        self._runner = runner
        self._settings = settings
        self._cache: dict[str, dict[str, ClassDescription]] = {}

    def nodes(self, cls: str) -> list[int]:
        return self.table.nodes_with(cls)

    async def wait_for_reports(self) -> None:
        """Give the nodes that have not reported their classes a moment to do so."""
        async for _ in Poll(CLASS_REPORT_POLL_SECONDS, timeout=CLASS_REPORT_TIMEOUT_SECONDS):
            if not self.table.unreported_nodes:
                return

    async def wait_for_own(self, descriptions: Collection[ClassDescription]) -> None:
        """Give this node a moment to list the classes that one of its controllers has just started with."""
        async for _ in Poll(OWN_CLASSES_POLL_SECONDS, timeout=OWN_CLASSES_TIMEOUT_SECONDS):
            if all(map(self._is_listed_here, descriptions)):
                return

    def _is_listed_here(self, description: ClassDescription) -> bool:
        variants = self.table.variants().get(description.name, {})
        return self._node in variants.get((description.version, description.fingerprint), ())

    def require_nodes(self, cls: str) -> list[int]:
        """Like `nodes`, but raise ResourceNotFound if there are none."""
        nodes = self.nodes(cls)
        if not nodes:
            known = sorted(self.table.variants())
            suggestion = closest_match(cls, [*known, *(name for name in HEALTH_CLASSES if name != cls)])
            hint = f"did you mean {suggestion}?" if suggestion else f"available: {', '.join(known) or 'none yet'}"
            hint += "\n`covey plugin ls` shows stopped controllers, whose classes are missing"
            raise ResourceNotFound(f"no node has a class '{cls}'", hint)
        return nodes

    async def describe_failed_controllers(self) -> str:
        """Return a line for each controller that has failed before it could name its classes."""
        failures: dict[str, str] = {}
        outcomes = await call_each(self.table.nodes, lambda node: call_dcm(self._bus, node=node, timeout=2.0).plugins())
        for node, plugins in without_errors(outcomes).items():
            for each in plugins:
                if each.group == "covey.controllers" and each.state == "failed" and not each.classes:
                    failures[each.name] = (
                        f"the controller {each.name} failed on {self.table.names[node]}: {each.reason}"
                    )
        return "\n".join(sorted(failures.values()))

    async def describe(self, cls: str, of_node: int | None = None) -> ClassDescription:
        """Return the description that `of_node` has, or else preferably this node's."""
        nodes, names = self.require_nodes(cls), self.table.names
        if of_node is not None and of_node not in nodes and of_node in self.table.reported_nodes:
            raise ResourceNotFound(f"node {names[of_node]} has no class '{cls}'", f"it is on {names.format(nodes)}")
        return await self._fetch(cls, nodes if of_node is None else [of_node])

    async def fetch_variants(self, cls: str) -> list[Variant]:
        """Return the variants of a class that some node can describe, this node's first."""
        classes = self.table.variants()
        for removed in self._cache.keys() - classes.keys():
            del self._cache[removed]
        groups = classes.get(cls, {})
        cached = self._cache.get(cls, {})
        variants = {}
        for (_, fingerprint), nodes in sorted(groups.items(), key=lambda group: self._node not in group[1]):
            try:
                variants[fingerprint] = Variant(cached.get(fingerprint) or await self._fetch(cls, nodes), nodes)
            except CoveyError:
                continue  # Its controller is starting, or its nodes have just failed.
        if variants:
            self._cache[cls] = {variant.description.fingerprint: variant.description for variant in variants.values()}
        return list(variants.values())

    async def compile_per_node(
        self, cls: str, text: str, of_node: int | None = None
    ) -> dict[int, Predicate | BadExpression]:
        """Compile an expression for each node's variant. Raises BadExpression unless it fits one of them.

        If `of_node` has the class, only its variant counts.
        """
        nodes = self.require_nodes(cls)
        variants = await self.fetch_variants(cls) or [Variant(await self.describe(cls), nodes)]
        compiled: dict[int, Predicate | BadExpression] = {}
        for variant in [entry for entry in variants if of_node in entry.nodes] or variants:
            try:
                compiled |= dict.fromkeys(variant.nodes, compile_selection(variant.description, text))
            except BadExpression as error:
                compiled |= dict.fromkeys(variant.nodes, error)
        errors = [entry for entry in compiled.values() if isinstance(entry, BadExpression)]
        if len(errors) == len(compiled):
            raise errors[0]
        _reject_ambiguous_numbers(entry for entry in compiled.values() if isinstance(entry, Predicate))
        return compiled

    async def annotate_rows(self, cls: str, rows: Collection[Row]) -> list[str]:
        """Where the version of a class differs between nodes, add `class_version` and `units`, and return warnings.

        Otherwise a row keeps its stored `units` only if its node cannot describe the class.
        """
        nodes_with_class = set(self.nodes(cls))
        class_versions: dict[int, int] = {}
        units: dict[int, dict[str, str]] = {}
        warnings = []
        if difference := self.table.difference(cls):
            variants = await self.fetch_variants(cls)
            for description, nodes in variants:
                class_versions |= dict.fromkeys(nodes, description.version)
                units |= dict.fromkeys(nodes, units_of(description))
            changes = _unit_changes(variants, self.table.names)
            warnings.append("; ".join([difference, *changes, "each node's values follow its own class"]))
        versions = {version for version, _ in self.table.variants().get(cls, {})}
        for node in sorted({row.node for row in rows} - nodes_with_class) if versions else ():
            item = await representative_item(self._bus, cls, node)  # The node cannot describe its class.
            if item and (version := item.value.get("version")) is not None and versions != {version}:
                class_versions[node] = version
                name = self.table.names[node]
                warnings.append(f"node {name}: stored values follow version {version} of {cls}, whose units may differ")
        for row in rows:
            row.class_version = class_versions.get(row.node, UNSET)
            if row.node in nodes_with_class:
                row.units = units.get(row.node, UNSET)
        return warnings

    async def _fetch(self, cls: str, nodes: Collection[int]) -> ClassDescription:
        last_error: CoveyError = ResourceNotFound(f"there is no class '{cls}'")
        for node in sorted(nodes, key=lambda number: number != self._node):
            try:
                if node == self._node:
                    description: ClassDescription = await self._runner.request(DescribeClass(cls))
                    return description
                peer = call_resources(self._bus, node=node, timeout=self._settings.peer_deadline)
                return (await peer.class_(cls=cls, here=True)).to_description()
            except CoveyError as error:
                last_error = error
        raise last_error


def _reject_ambiguous_numbers(predicates: Iterable[Predicate]) -> None:
    """Raise BadExpression if the variants of a class would read a plain number of an expression in different units."""
    first_units: dict[str, str] = {}
    for operand, unit in sorted({implied for predicate in predicates for implied in predicate.implied_units}):
        if first_units.setdefault(operand, unit) != unit:
            raise BadExpression(
                f"the unit of {operand} differs between the nodes, so a plain number is ambiguous",
                f"write the number with a unit, such as {unit}, or select on one node",
            )


def _unit_changes(variants: Iterable[Variant], names: NodeNames) -> list[str]:
    nodes_by_unit: dict[str, dict[str, list[int]]] = {}
    for variant in variants:
        for name, unit in units_of(variant.description).items():
            nodes_by_unit.setdefault(name, {}).setdefault(unit, []).extend(variant.nodes)
    return [
        f"{name} is " + " and ".join(f"in {unit} on {names.format(nodes)}" for unit, nodes in units.items())
        for name, units in nodes_by_unit.items()
        if len(units) > 1
    ]
