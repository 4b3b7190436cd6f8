"""Keeps an apply from giving a failover service to a node that has yet to get its declared resources.

A service's new definition counts at once, while declarations reach the nodes in turns. A *newcomer* is a node that an
apply adds to a service's `nodes`. With a selector, it must first apply the `Prerequisites` that are stored here. A list
of names counts at once, so that only gets a warning.

The *hold* is the time after a restore in which the cluster changes nothing by itself. `covey cluster resume` ends it.
"""

import asyncio
import secrets
from collections.abc import Collection, Mapping
from functools import cached_property
from typing import Any

import msgspec
from covey.bus.rpc.client import Client
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.cluster_file import NodeChange
from covey.components.interfaces.dcm import call_dcm
from covey.components.management.declared.model.actors import ACTORS_PREFIX, assign_to_actors, read_actors
from covey.components.management.declared.model.declaration import GUARD_KEY, PREFIX, SECTION, Declaration
from covey.components.management.declared.rollouts.state import Node, Rollout, concerns
from covey.components.management.declared.rollouts.stored import (
    CHANGES_KEY,
    PROGRESS_KEY,
    decode_changes,
    decode_progress,
)
from covey.components.records.catch_up import PREREQUISITES_PREFIX, Prerequisites
from covey.components.records.failover import SERVICES, STATES, Definition, ServiceRecords, State
from covey.components.records.label_states import LABEL_PREFIXES, read_label_states
from covey.components.records.registry_keys import NODES_PREFIX
from covey.components.sections.owners import OWNERS_KEY, entry_path
from covey.components.sections.plan import GUARDS, ClusterFile, Plan
from covey.components.sections.section import locate_problems
from covey.components.sections.service import read_stored, revision_of
from covey.config.hints.suggestions import format_some
from covey.config.labels import matches
from covey.config.loading.findings import Finding, Problem
from msgspec.structs import replace

_PREFIXES = (PREFIX, ACTORS_PREFIX, PROGRESS_KEY, CHANGES_KEY, SERVICES, STATES, *LABEL_PREFIXES)

Lacking = Mapping[str, set[str]]
"""The declarations that some nodes have yet to apply, by the names of the nodes."""


async def plan_prerequisites(bus: Client, file: ClusterFile, plan: Plan) -> list[Finding]:
    """Add the prerequisites, warnings and hazards to the plan of a whole file, and return the errors."""
    names = {change.name for change in plan.changes if change.section == "failover"}
    if any(change.section == SECTION for change in plan.changes):  # These may replace what a newcomer waits for.
        names.update((await read_stored(bus, PREREQUISITES_PREFIX)).values)
    if not names:
        return []
    for guard in (GUARD_KEY, GUARDS + "failover"):
        plan.compare.setdefault(guard, await revision_of(bus, guard))
    values = {entry.key: entry.value for entry in await read_prefix(bus, _PREFIXES)}
    offline = {node.name for node in (await call_dcm(bus).cluster_status()).nodes if node.state != "online"}
    planner = _Planner(plan, values, offline)
    for name in sorted(names):
        await asyncio.to_thread(planner.plan_service, name)
    return await locate_problems(file, planner.problems)


async def plan_prerequisites_after_hold(bus: Client, due: Collection[NodeChange]) -> dict[str, Any]:
    """Return the `Prerequisites` to store when a hold ends, by registry key, for the services that have a selector.

    `due` has the changes of declared resources that are about to be rolled out. A change is relevant to a service if it
    belongs to the same team (owner) or to none. Two kinds of node must apply the relevant changes before they may run
    the service: those that match its selector but have yet to apply the declarations for it (`unready`), and those that
    join the cluster later.

    A node gets the changes only at its turn in the rollout. Until then, a newly joined node has nothing to apply, so
    without prerequisites it would seem ready to run the service.
    """
    entries = await read_prefix(bus, (SERVICES, OWNERS_KEY, *LABEL_PREFIXES))
    values = {entry.key: entry.value for entry in entries}
    owners = values.get(OWNERS_KEY, {})
    labels = read_label_states(values)
    nodes = _read_nodes(values)
    defined = sorted(node.id for node in nodes)  # A node that is missing from this list has joined later.
    writes = {}
    for name in (key.removeprefix(SERVICES) for key in values if key.startswith(SERVICES)):
        selector = msgspec.convert(values[SERVICES + name], Definition).selector
        if not selector:
            continue
        relevant_owners = (None, owners.get(entry_path("failover", name)))
        changes = [change for change in due if owners.get(entry_path(SECTION, change.name)) in relevant_owners]
        if not changes:
            continue
        key = PREREQUISITES_PREFIX + name
        names = {change.name for change in changes}
        matching = [node for node in nodes if matches(selector, node.labels)]
        unready = {node.name: node.id for node in matching if not labels[node.name].is_ready_for(name, selector)}
        has_unmet_prerequisites = any(name in labels[node].awaited for node in unready)
        if has_unmet_prerequisites:  # The stored prerequisites are about to be overwritten, so carry them over.
            names.update(values[key]["declarations"])
        elif not any(unready.keys() & change.nodes for change in changes):
            unready = {}  # No due change concerns these nodes, so they need not wait.
        prerequisites = Prerequisites(
            id=secrets.token_hex(8), nodes=sorted(unready.values()), declarations=sorted(names), defined=defined
        )
        writes[key] = msgspec.to_builtins(prerequisites)
    return writes


class _Planner:
    """Compares the registry's values before a plan with those after it."""

    def __init__(self, plan: Plan, before: Mapping[str, Any], offline: Collection[str]) -> None:
        self.problems: list[Problem] = []
        self._plan = plan
        self._before = before
        self._after = {key: before[key] for key in before.keys() - plan.delete} | plan.put
        self._offline = offline
        self._wanted = _read_declarations(self._after)
        self._labels = read_label_states(before)
        self._nodes = {node.name: node for node in _read_nodes(before)}

    def plan_service(self, name: str) -> None:
        """Plan for a service that changes, or that has prerequisites."""
        service = self._read_service(name, self._after)
        if service is None:
            self._store(name, {}, set())
            return
        lacking = self._find_lacking(service)
        newcomers = {node: names for node, names in lacking.items() if self._is_newcomer(name, node)}
        waiting = newcomers if service.definition.selector else {}
        self._store(name, waiting, self._list_for_latecomers(service))
        if SERVICES + name not in self._plan.put:
            return
        self._correct_effects(name, lacking, waiting)
        if service.definition.selector:
            self._check_hand_over(service, lacking)
        elif newcomers and (service.definition.nodes or service.state.active):
            self._plan.warnings.append(
                f"{name} may start too early, because {_describe(newcomers)}; "
                "apply the declarations first, or select the nodes by labels"
            )

    def _read_service(self, name: str, values: Mapping[str, Any]) -> ServiceRecords | None:
        if SERVICES + name not in values:
            return None
        definition = msgspec.convert(values[SERVICES + name], Definition)
        state = msgspec.convert(values.get(STATES + name, {}), State)
        return ServiceRecords(name, definition, state, labels=self._labels)

    def _is_newcomer(self, name: str, node: str) -> bool:
        """Return whether this apply adds a node to a service, or an earlier one has and the node still waits."""
        earlier = self._read_service(name, self._before)
        return earlier is None or not earlier.allows(node) or name in self._labels[node].awaited

    def _list_wanted(self, node: Node) -> set[str]:
        return {name for name, declaration in self._wanted.items() if concerns(declaration, node)}

    @cached_property
    def _unapplied(self) -> Lacking:
        """For each node, the declarations of which it may have no version yet."""
        changes = decode_changes(self._before.get(CHANGES_KEY))
        rollout = Rollout(_read_declarations(self._before), changes, decode_progress(self._before.get(PROGRESS_KEY)))
        unapplied = {}
        for node in self._nodes.values():
            names = self._list_wanted(node)
            unapplied[node.name] = {name for name in names if not _has_applied(rollout, name, self._wanted[name], node)}
        return unapplied

    def _find_lacking(self, service: ServiceRecords) -> Lacking:
        """Return what the nodes of a service have yet to apply. What another owner declares holds no service up."""
        owners = self._plan.owners.after
        own = (None, owners.get(entry_path("failover", service.name)))
        stored = self._before.get(PREREQUISITES_PREFIX + service.name, {})
        lacking = {}
        for node in filter(service.allows, self._nodes):
            names = self._unapplied[node]
            if service.definition.selector and node in self._offline and self._is_newcomer(service.name, node):
                names = self._list_wanted(self._nodes[node])  # A rollout may have completed without it.
            names = {name for name in names if owners.get(entry_path(SECTION, name)) in own}
            if service.name in self._labels[node].awaited:
                names.update(name for name in stored["declarations"] if PREFIX + name in self._after)
            if names and not service.state.is_owned_by(node):
                lacking[node] = names
        return lacking

    def _list_for_latecomers(self, service: ServiceRecords) -> set[str]:
        """Return the names of the declarations that a node must apply before it runs a service, if it joins later.

        Normally there are none, because prerequisites apply only to the nodes that they list. But those stored at the
        end of a hold also cover future nodes. Only they have the field `defined`: the ids of the nodes that existed
        when they were stored. Of their declarations, return those that still exist and are still being rolled out.
        """
        stored = self._before.get(PREREQUISITES_PREFIX + service.name, {})
        if stored.get("defined") is None or not service.definition.selector:
            return set()
        unfinished = decode_changes(self._before.get(CHANGES_KEY))
        return {name for name in stored["declarations"] if name in unfinished and name in self._wanted}

    def _store(self, name: str, waiting: Lacking, for_latecomers: set[str]) -> None:
        key = PREREQUISITES_PREFIX + name
        if names := sorted(for_latecomers.union(_list_names(waiting))):
            nodes = sorted(self._nodes[node].id for node in waiting)
            defined = sorted(node.id for node in self._nodes.values()) if for_latecomers else None
            self._plan.put[key] = msgspec.to_builtins(Prerequisites(secrets.token_hex(8), nodes, names, defined))
        elif key in self._before:
            self._plan.delete.append(key)

    def _correct_effects(self, name: str, lacking: Lacking, waiting: Lacking) -> None:
        """Failover has predicted the moves without knowing the declarations."""
        for index, effect in enumerate(self._plan.effects):
            if effect.service != name or effect.to is None or effect.to not in lacking:
                continue
            if effect.to in waiting:
                note = f"once {effect.to} has applied its declarations"
                self._plan.effects[index] = replace(effect, certain=False, note=note)
            else:
                note = f"{effect.to} has yet to apply its declarations"
                self._plan.effects[index] = replace(effect, is_hazard=True, note=note)

    def _check_hand_over(self, service: ServiceRecords, lacking: Lacking) -> None:
        """Refuse to take a service from its node while the next one is not ready."""
        owner = service.state.owner
        if not service.state.active or owner in self._offline or service.allows(owner):
            return
        successors = {effect.to for effect in self._plan.effects if effect.service == service.name and effect.to}
        if not successors:  # No move is predicted during a pause, or to a node that already waits.
            successors = set(filter(service.allows, self._nodes))
        if not successors or not successors <= lacking.keys():
            return
        unready = {node: lacking[node] for node in successors}
        message = f"{service.name} would stop on {owner}, but {_describe(unready)}"
        hint = (
            "first change only the declarations, so that they cover the old and the new nodes, as in "
            f"`nodes: [{owner}, {min(unready)}]`; when `covey cluster rollout status` shows those as done, "
            "change only the service; then apply the rest"
        )
        self.problems.append(Problem(("failover", service.name, "nodes"), "cluster.refused", message, hint))


def _read_nodes(values: Mapping[str, Any]) -> list[Node]:
    definitions = [value for key, value in values.items() if key.startswith(NODES_PREFIX)]
    return [Node(each["definition_id"], each["name"], labels=each.get("labels", {})) for each in definitions]


def _read_declarations(values: Mapping[str, Any]) -> dict[str, Declaration]:
    entries = {key.removeprefix(PREFIX): value for key, value in values.items() if key.startswith(PREFIX)}
    return assign_to_actors(msgspec.convert(entries, dict[str, Declaration]), read_actors(values))


def _has_applied(rollout: Rollout, name: str, wanted: Declaration, node: Node) -> bool:
    """Return whether a node has applied some version of a declaration, and keeps that when `wanted` is stored."""
    if name not in rollout.wanted or not concerns(rollout.wanted[name], node):
        return False
    change = rollout.changes.get(name)
    if change is None or node.id in change.done or name in rollout.last_turn(node).kept:
        return True
    earlier = change.earlier(node)
    if earlier and concerns(earlier, node):
        return True
    if name in rollout.unproved and wanted != rollout.wanted[name]:
        return False  # A node takes an unproved version back when another replaces it.
    return rollout.turn_state(node) == "done" and rollout.has_wanted(name, node)


def _list_names(lacking: Lacking) -> list[str]:
    return sorted({name for names in lacking.values() for name in names})


def _describe(lacking: Lacking) -> str:
    paths = [entry_path(SECTION, name) for name in _list_names(lacking)]
    return f"{format_some(sorted(lacking))} must still apply {format_some(paths)}"
