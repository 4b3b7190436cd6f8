"""Checks all that uses the classes of shipped plugins against the plan of a whole file, whether it changes or not."""

import asyncio
from collections.abc import Iterator, Mapping
from typing import Any

from covey.components.dcm.node.state import LocalNode
from covey.components.management.alerts.definitions import CONDITIONS_PREFIX
from covey.components.management.alerts.models.conditions import condition_problems
from covey.components.management.cluster_file.declared_units import read_planned
from covey.components.management.declared.apply.parsing import as_declarations, problem_at
from covey.components.management.declared.apply.resource_checks import ClassVersion, find_misfits
from covey.components.management.declared.model.declaration import GUARD_KEY, PREFIX, SECTION, Declaration
from covey.components.management.declared.model.selectors import bind_selectors
from covey.components.records import failover
from covey.components.sections.plan import GUARDS, Plan
from covey.config.hints.suggestions import format_some
from covey.config.loading.findings import Problem
from covey.controllers.schema.classes import from_wire
from covey.controllers.schema.selection import field_types

from .declared_plugins import DeclaredPlugin, merge_problems
from .hosts import USE_PIP, survey_hosts
from .planner import Shipment


class UseCheck:
    """The check of one plan. It concerns only the entries that change, and those whose plugin does."""

    def __init__(self, local_node: LocalNode, plan: Plan, shipment: Shipment) -> None:
        self._local_node = local_node
        self._bus = local_node.bus
        self._plan = plan
        self._shipment = shipment
        self._labels = {node.name: node.labels for node in local_node.nodes.values()}
        self._versions: dict[str, list[ClassVersion]] = {}
        self._plugins: dict[str, DeclaredPlugin] = {}
        """By class, a plugin that has it after the apply."""
        for plugin, description in shipment.after.items():
            for cls in map(from_wire, description.classes):
                self._versions.setdefault(cls.name, []).append(ClassVersion(cls, set(plugin.nodes)))
                self._plugins[cls.name] = plugin
        self._causes: dict[str, DeclaredPlugin] = {}
        """By class, the plugin whose change or removal affects it."""
        for plugin in sorted(shipment.before.keys() - shipment.after.keys()):
            self._causes |= dict.fromkeys(shipment.before[plugin].class_names, plugin)
        for plugin in shipment.changing:
            running = [cls for cls, controller in shipment.running.items() if controller == plugin.name]
            self._causes |= dict.fromkeys([*running, *shipment.after[plugin].class_names], plugin)
        # A class that a new version drops is that version's doing, even if no online node has the class now.
        successors = {plugin.name: plugin for plugin in shipment.changing}
        self._causes = {cls: successors.get(plugin.name, plugin) for cls, plugin in self._causes.items()}

    async def run(self) -> list[Problem]:
        """Return the errors, and add the warnings to the plan."""
        services = await read_planned(self._bus, self._plan, failover.SERVICES, GUARDS + "failover")
        problems = list(self._check_services(services))
        # A refused section `resources` is missing from the plan. A refused service is not, and no edit could save it.
        if any(finding.severity == "error" for finding in self._plan.findings):
            return merge_problems(problems)
        entries = await read_planned(self._bus, self._plan, PREFIX, GUARD_KEY)
        declarations = bind_selectors(as_declarations(entries), self._labels)
        problems += await self._check_presence(declarations)
        problems += await asyncio.to_thread(list, self._check_unchanged(declarations))
        if self._causes:
            conditions = await read_planned(self._bus, self._plan, CONDITIONS_PREFIX, GUARDS + "conditions")
            self._plan.warnings += await asyncio.to_thread(list, self._warn_of_conditions(conditions))
        return merge_problems(problems)

    def _is_written(self, prefix: str, name: str) -> bool:
        return prefix + name in self._plan.put

    async def _check_presence(self, declarations: Mapping[str, Declaration]) -> list[Problem]:
        """Return an error for each declaration whose class would be missing: everywhere, or on a node that it names."""
        hosts = None
        problems = []
        for name, declaration in declarations.items():
            is_written = self._is_written(PREFIX, name)
            for cls in dict.fromkeys([declaration.cls, *(trigger.cls for trigger in declaration.on_change)]):
                plugin = self._causes.get(cls) or (self._plugins.get(cls) if is_written else None)
                versions = self._versions.get(cls, [])
                lacking = set(declaration.named_nodes).intersection(self._labels)
                lacking = lacking.difference(*(version.nodes for version in versions))
                if plugin is None or (versions and not lacking):
                    continue
                # Where the plugin is not shipped, the one that pip has installed runs.
                hosts = hosts or await survey_hosts(self._local_node)
                installed = {node for node, host in hosts.items() if plugin.name in host.installed}
                installed.difference_update(*(each.nodes for each in self._shipment.after if each.name == plugin.name))
                if not versions and not installed:
                    problems.append(self._describe_loss(name, cls, plugin))
                elif lacking := lacking - installed:
                    nodes = format_some(sorted(lacking))
                    message = f"{SECTION}/{name} needs the class {cls} on {nodes}, which would lack its plugin"
                    hint = f"declare the plugin {plugin.name} there too, or change `nodes` of {SECTION}/{name}"
                    at_entry = problem_at((name, "nodes"), message, hint)
                    problems.append(at_entry if is_written else plugin.problem(message, hint))
        return problems

    def _describe_loss(self, name: str, cls: str, plugin: DeclaredPlugin) -> Problem:
        if plugin in self._shipment.after:
            message = f"{self._shipment.after[plugin].label} has no class {cls}, which {SECTION}/{name} needs"
        else:
            message = f"this removes the plugin {plugin.name}, whose class {cls} {SECTION}/{name} needs"
        return plugin.problem(message, "keep the class, or remove its declarations with --prune")

    def _check_unchanged(self, declarations: Mapping[str, Declaration]) -> Iterator[Problem]:
        """Check the declarations that the planner of their section has passed over against the new classes."""
        classes = {cls: versions for cls, versions in self._versions.items() if cls in self._causes}
        for name, declaration in declarations.items():
            if self._is_written(PREFIX, name):
                continue
            for cls, problem in find_misfits(name, declaration, classes, list(self._labels)):
                plugin = self._causes[cls]
                subject = self._shipment.after[plugin].label if plugin in self._shipment.after else plugin.name
                message = f"{SECTION}/{name} does not fit {subject}: {problem.message}"
                yield plugin.problem(message, "change that declaration in the same file")

    def _check_services(self, services: Mapping[str, Any]) -> Iterator[Problem]:
        """Failover's workers load controllers from the node's environment, and keep their code."""
        names = {plugin.name for plugin in self._shipment.after}
        # A controller with `describe()` may have found further classes since it was tried.
        shipped = self._plugins.keys() | {cls for cls, name in self._shipment.running.items() if name in names}
        for name, service in services.items():
            uses = [each for field in ("resources", "checks", "requires") for each in service.get(field, ())]
            for cls in sorted({each["class"] for each in uses} & shipped):
                message = f"the failover service {name} cannot use the class {cls}, whose plugin the cluster ships"
                if self._is_written(failover.SERVICES, name):
                    yield Problem(("failover", name), "cluster.refused", message, USE_PIP, at_key=True)
                elif cls in self._causes:
                    yield self._causes[cls].problem(message, USE_PIP)

    def _warn_of_conditions(self, conditions: Mapping[str, Any]) -> Iterator[str]:
        for name, condition in conditions.items():
            cls = condition.get("class")
            if cls not in self._causes or self._is_written(CONDITIONS_PREFIX, name):
                continue
            plugin = self._causes[cls].name
            if cls not in self._versions:
                yield f"the condition {name} watches the class {cls}, which the plugin {plugin} no longer ships"
                continue
            attributes = {cls: [field_types(version.description) for version in self._versions[cls]]}
            for problem in condition_problems({name: condition}, attributes, condition.get("responses", ())):
                yield f"the condition {name} does not fit the new code of the plugin {plugin}: {problem.message}"
