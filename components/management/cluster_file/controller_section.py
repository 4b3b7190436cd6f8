"""The planner of the section `controllers`. Changed settings are tried on the online nodes before they are stored."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any, NamedTuple

from covey.bus.messages import Role
from covey.bus.rpc.client import Client
from covey.components.dcm.node.cluster_controllers import CONTROLLERS_PREFIX, ControllerEntries, as_entry
from covey.components.dcm.node.cluster_queries import online_members
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.plugins.status import PluginList
from covey.components.dcm.settings import INSPECT_TIMEOUT_SECONDS
from covey.components.interfaces.cluster_file import Change, Effect
from covey.components.interfaces.dcm import call_dcm
from covey.components.records import failover
from covey.components.sections.plan import GUARDS, ClusterFile, Plan, PlannedClass
from covey.components.sections.section import Section, SectionPlanner, StoredSections, locate_problems
from covey.components.sections.service import read_stored
from covey.config.cluster_file import Sections
from covey.config.hints.suggestions import format_some
from covey.config.loading.error_messages import suggestion_hint
from covey.config.loading.findings import Finding, Problem, quoted
from covey.controllers.runtime.options import known_options
from covey.controllers.runtime.trial import SECTION, OptionProblem, read_section
from covey.errors import CoveyError
from covey.plugins.manager import PluginManager

from .controller_settings import SWITCH_WAIT_SECONDS, ControllerSettingsHandlers, NodeTrial, call_trials, digest_of
from .declared_units import read_planned


class ControllerSection(Section):
    """The controller settings that all nodes share."""

    name = SECTION
    prefix = CONTROLLERS_PREFIX
    omit_if_empty = True

    def encode(self, entry: Any) -> Any:
        return as_entry(entry)


class PlannedEntries(NamedTuple):
    """The section before and after an apply, and the names that the file has, even with invalid entries."""

    before: ControllerEntries
    after: ControllerEntries
    listed: set[str]

    def is_changed(self, name: str) -> bool:
        """Return whether a controller gets other settings."""
        return self.before.get(name, {}) != self.after.get(name, {})


class ControllerPlanner(SectionPlanner):
    """Plans the section with the options of the installed controllers as its model."""

    def __init__(self, local_node: LocalNode, plugins: PluginList, handlers: ControllerSettingsHandlers) -> None:
        super().__init__(ControllerSection(), local_node.bus)
        self._local_node = local_node
        self._plugins = plugins
        self._handlers = handlers

    async def plan(self, file: ClusterFile) -> Plan:
        current = await self.read()
        parsed = await self._parse(file, current)
        after, plan = current.updated(parsed, file), Plan()
        current.plan_changes(plan, parsed, after)
        changes = plan.changes
        problems = list(self._uninstalled_controllers(file, changes))
        if changes and not problems and not any(finding.severity == "error" for finding in parsed.findings(())):
            problems = await self._check_with_nodes(file, changes, plan)
        plan.findings += await asyncio.to_thread(parsed.findings, problems)
        is_valid = not any(finding.severity == "error" for finding in plan.findings)
        if changes and is_valid and file.role >= Role.ADMIN:  # The nodes read the files that the options name.
            plan.effects += await self._find_pending_restarts(after[SECTION])
        return plan

    async def read_entries(self, file: ClusterFile, plan: Plan) -> PlannedEntries:
        """Return what a file would do to the section. The plan then fails if the section changes meanwhile."""
        current = await self.read()
        plan.compare[self._section.guard] = current.guard_revision
        parsed = await self._parse(file, current)
        after = current.updated(parsed, file)[SECTION]
        return PlannedEntries(current.stored[SECTION].values, after, set(parsed.written.get(SECTION, ())))

    async def _parse(self, file: ClusterFile, current: StoredSections) -> Sections:
        folder, stored = self._local_node.settings.sections["folder"], current.stored[SECTION].values
        return await asyncio.to_thread(
            lambda: read_section(file.text, file.name, folder, known_options(PluginManager()), stored)
        )

    async def applied(self, changes: list[Change]) -> list[str]:
        """Wait until the online nodes run the new settings, and report those that do not."""
        digest = digest_of((await read_stored(self._bus, CONTROLLERS_PREFIX)).values)

        async def wait(node: int) -> list[str]:
            dcm = call_dcm(self._bus, node=node, timeout=SWITCH_WAIT_SECONDS + 5.0)
            try:
                return await dcm.controllers_wait(digest=digest, names=[change.name for change in changes])
            except CoveyError as error:
                return [f"it is unknown whether the new controller settings work: {error}"]

        nodes_by_warning: dict[str, list[str]] = {}
        for node, warnings in (await self._call_online_nodes(wait)).items():
            for warning in warnings:
                nodes_by_warning.setdefault(warning, []).append(node)
        return [f"on {format_some(nodes)}: {warning}" for warning, nodes in nodes_by_warning.items()]

    def _uninstalled_controllers(self, file: ClusterFile, changes: list[Change]) -> Iterator[Problem]:
        """Only a node that has the controller can tell which of its options are secret."""
        installed = [*self._plugins.controller_names(), *(each.name for each in file.plugins if each.has_controller)]
        for change in changes:
            if change.action != "delete" and change.name not in installed:
                message = f"no controller {quoted(change.name)} is installed on this node"
                hint = f"{suggestion_hint(change.name, installed)}\nor apply the file on a node that has it"
                yield Problem((SECTION, change.name), "unknown_controller", message, hint, at_key=True)

    async def _check_with_nodes(self, file: ClusterFile, changes: list[Change], plan: Plan) -> list[Problem]:
        """Add what the nodes report to the plan, and return the problems that refuse the file."""
        if file.role < Role.ADMIN:
            plan.warnings.append("the controller settings were not tried on the nodes, which needs the role admin")
            plan.has_untried_controllers = True
            return []
        shipped = {plugin.name for plugin in file.plugins}  # `shipping/` has tried these with their declared code.
        entries = {change.name: change.after or {} for change in changes if change.name not in shipped}
        problems = []
        current_classes: set[str] = set()
        for name, trials in (await self._run_trials(file, entries, plan)).items():
            for node, result in trials.items():
                plan.findings += result.trial.findings
                plan.effects += [
                    Effect(each, node, "stop", False, why, is_hazard=True) for each, why in result.unmet.items()
                ]
                current_classes.update(result.current_classes)
            problems += _report_problems(name, trials, plan.warnings)
            _add_classes(trials, plan.classes)
        plan.removed_classes = sorted(current_classes - plan.classes.keys())
        return problems

    async def _find_pending_restarts(self, entries: ControllerEntries) -> list[Effect]:
        async def find(node: int) -> list[str]:
            peer = call_trials(self._bus, node=node, timeout=INSPECT_TIMEOUT_SECONDS)
            try:
                return [service.name for service in await peer.controllers_dependents(entries=entries)]
            except CoveyError:
                return []  # This is only a forecast: after the apply, `controllers_wait` names the services.

        note = "it keeps running with the controller settings that it was started with"
        found = await self._call_online_nodes(find)
        return [Effect(name, node, "pending_restart", False, note) for node, names in found.items() for name in names]

    async def _run_trials(
        self, file: ClusterFile, entries: ControllerEntries, plan: Plan
    ) -> dict[str, dict[str, NodeTrial]]:
        """Return the trials by controller and node. A third-party controller is tried only here: it costs a process."""
        trials: dict[str, dict[str, NodeTrial]] = {name: {} for name in entries}
        builtin = {name: entry for name, entry in entries.items() if self._plugins.is_built_in(name)}

        async def try_builtin(node: int) -> dict[str, NodeTrial]:
            peer = call_trials(self._bus, node=node, timeout=INSPECT_TIMEOUT_SECONDS + 5.0)
            try:
                return await peer.controllers_try(entries=builtin)
            except CoveyError:
                return {}

        responses = await self._call_online_nodes(try_builtin) if builtin else {}
        for node, response in responses.items():
            for name, result in response.items():
                trials[name][node] = result
        names = [node.name for node in self._local_node.nodes.values()]
        if builtin and (silent := [node for node in names if not responses.get(node)]):
            plan.warnings.append(f"the controller settings were not tried on {format_some(silent)}: no response")
        for name in sorted((entries.keys() - builtin.keys()) & set(self._plugins.controller_names())):
            own_name = self._local_node.require_replica().node.name
            trials[name][own_name] = await self._handlers.try_entry(name, entries[name], file)
        return trials

    async def _call_online_nodes[T](self, call: Callable[[int], Awaitable[T]]) -> dict[str, T]:
        """Call a function with the number of each online node. Return the results by name."""
        online = {self._local_node.require_replica().node.number, *await online_members(self._bus)}
        nodes = {node.name: number for number, node in sorted(self._local_node.nodes.items()) if number in online}
        return dict(zip(nodes, await asyncio.gather(*map(call, nodes.values())), strict=True))


async def check_failover_services(bus: Client, file: ClusterFile, plan: Plan) -> list[Finding]:
    """Return an error for each resource that the plan of a whole file takes from a failover service, or breaks.

    The services are read from the registry, since the file may lack their section and this node their component.
    """
    if not plan.classes and not plan.removed_classes:
        return []
    problems = []
    for name, service in (await read_planned(bus, plan, failover.SERVICES, GUARDS + "failover")).items():
        for resource in (each for field in ("resources", "checks", "requires") for each in service.get(field, ())):
            cls, planned = resource["class"], plan.classes.get(resource["class"])
            # `has_key` returns None if the keys are unknown, which is no reason to refuse the file.
            if cls in plan.removed_classes or (planned and planned.has_key(resource["key"]) is False):
                message = f"the failover service {name} uses {cls} {quoted(resource['key'])}, which would not exist"
                hint = "keep the resource, or change or remove the service too"
                problems.append(Problem((SECTION,), "cluster.in_use", message, hint, at_key=True))
            elif planned and planned.unreadable:
                message = f"the failover service {name} uses the class {cls}, which would stop working: "
                hint = "correct the class, or install what it needs on that node first"
                problems.append(Problem((SECTION,), "cluster.in_use", message + planned.unreadable, hint, at_key=True))
    return await locate_problems(file, problems)


def _report_problems(controller: str, trials: Mapping[str, NodeTrial], warnings: list[str]) -> list[Problem]:
    """Return the errors that all nodes find, or that would end a running controller. The rest become warnings."""
    disabled = [node for node, result in trials.items() if result.disabled]
    if unwanted := [node for node in disabled if not trials[node].opted_out]:
        warnings.append(
            f"the controller {controller} is blocked, or disabled by the node file, on {format_some(unwanted)}"
        )
    nodes_by_problem: dict[OptionProblem, list[str]] = {}
    nodes_by_path: dict[tuple[str | int, ...], set[str]] = {}
    for node, result in trials.items():
        for problem in result.trial.problems:
            nodes_by_problem.setdefault(problem, []).append(node)
            nodes_by_path.setdefault(problem.path, set()).add(node)
    errors = []
    for problem, nodes in nodes_by_problem.items():
        everywhere = nodes_by_path[problem.path] >= trials.keys() - set(disabled)
        # A problem without a path concerns no single option: the whole controller fails to start.
        ends_controller = not problem.path and any(trials[node].running for node in nodes)
        reason = problem.message if problem.path else f"the controller {controller} would not start: {problem.message}"
        message = f"on {format_some(nodes)}: {reason}"
        if problem.severity == "error" and (everywhere or ends_controller):
            path = (SECTION, controller, *(("options", *problem.path) if problem.path else ()))
            errors.append(Problem(path, "cluster.refused", message, problem.hint, at_key=True))
        else:
            warnings.append("; ".join(filter(None, (message, problem.hint))))
    return errors


def _add_classes(trials: Mapping[str, NodeTrial], classes: dict[str, PlannedClass]) -> None:
    """Add the classes of all nodes. A node that lacks an OCF agent has a placeholder, so the fullest one wins."""
    for node, result in trials.items():
        for description in result.trial.classes:
            known = classes.get(description["name"], PlannedClass(description, keys=()))
            listed, keys = result.trial.keys.get(description["name"]), None
            # If one node cannot list its keys, the keys of the whole class are unknown (None).
            if listed is not None and known.keys is not None:
                keys = (*known.keys, *(key for key in listed if key not in known.keys))
            fullest = max(known.description, description, key=lambda variant: len(variant["attributes"]))
            unreadable = known.unreadable
            if reason := result.unreadable.get(description["name"]):
                unreadable = unreadable or f"on {node}, {reason}"
            classes[description["name"]] = PlannedClass(fullest, (*known.nodes, node), keys, unreadable)
