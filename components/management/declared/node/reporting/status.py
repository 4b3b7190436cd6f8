"""Collects this node's part of `covey cluster drift`."""

from collections.abc import Iterator, Mapping
from dataclasses import replace

import msgspec
from covey.bus.rpc.timing.wakeups import Signal
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.resources import NOT_REMOVED, DeclaredCorrection, DeclaredDifference, DeclaredStatus
from covey.components.interfaces.rollouts import FAILED_STATES
from covey.components.management.declared.model.declaration import source_name
from covey.components.management.declared.node.class_decisions import reports
from covey.components.management.declared.node.execution.surroundings import Surroundings, now
from covey.components.management.declared.node.node_decisions.sources import Sources
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import Entry
from covey.components.management.declared.node.state.workload import Workload
from covey.components.management.declared.rollouts.blame import is_held_up
from covey.components.records.hold import HELD
from covey.components.records.registry_keys import NODES_PREFIX
from covey.config.hints.suggestions import format_some
from covey.controllers.schema.key_notation import key_text

MAX_LISTED_ADJUSTMENTS = 100
"""The values that a status lists because a controller has returned others than were declared."""


class NodeStatus:
    """Describes what on this node is not as declared.

    The *mirror* is the node's copy of the registry's declarations and rollout. Its `rollout.wanted` has the
    declarations and tombstones of the whole cluster, and its `tombstones` are the pending removals of this node.
    """

    def __init__(self, surroundings: Surroundings, workload: Workload, definition_id: str) -> None:
        self.observed = Signal()
        """Wakes the requests that wait for a discovery."""
        self._surroundings = surroundings
        self._mirror = surroundings.mirror
        self._workload = workload
        self._definition_id = definition_id

    async def compare(self, fresh_since: float | None, wait: float) -> DeclaredStatus:
        """Compare the enforced declarations with the last discoveries, or with ones that begin after `fresh_since`.

        A class whose discovery has not finished `wait` seconds after that is reported as unknown. The result also has
        the number of declarations that concern this node, and the values that controllers have adjusted.
        """
        if fresh_since is not None:
            await self._rediscover(fresh_since, wait)
        count = 0
        items: list[DeclaredDifference] = []
        adjusted: list[DeclaredCorrection] = []
        for cls, declared in list(self._workload.classes.items()):
            observation = await self._surroundings.observe_with_secrets(cls, declared)
            if fresh_since is not None and observation.listed_at < fresh_since and not observation.problem:
                observation = replace(observation, problem=f"the discovery did not finish within {wait:g} s")
            exempt = find_exempt(self._surroundings, cls, declared)
            count += len(declared.entries.keys() - self._mirror.tombstones.keys()) - len(exempt)
            items += [item for item in reports.differences(now(), declared, observation) if item.name not in exempt]
            adjusted += reports.adjustments(declared)
        halted = self._describe_halted_restorations()
        items = [item for item in items if (item.cls, item.key) not in halted] + list(halted.values())
        return DeclaredStatus(count, items, adjusted[:MAX_LISTED_ADJUSTMENTS])

    def _describe_halted_restorations(self) -> dict[tuple[str, str], DeclaredDifference]:
        """Return an item for each by its class and key, unless it is about to go on or a pending removal shows it."""
        removals = {(each.cls, key_text(each.values)) for each in self._mirror.tombstones.values()}
        items = {}
        for step in reports.list_halted(self._workload.classes):
            verdict = self._workload.assignment.verdicts.get(step.id)
            is_withheld = step.name not in self._workload.entries and bool(self._rollout_obstacle(step.name))
            may_go_on = step.name in self._mirror.declarations and not is_withheld
            is_decided = verdict == "keep" or (verdict == "restore" and may_go_on)
            if step.is_restoring and not is_decided and step.resource not in removals:
                items[step.resource] = DeclaredDifference(
                    step.name, *step.resource, "failed", [], step.describe(), step.hint
                )
        return items

    async def _rediscover(self, since: float, wait: float) -> None:
        """Discover the declared classes, and wait for those whose controllers work, until `wait` s after `since`."""
        classes = self._workload.classes_in_use()
        for cls in classes:
            self._surroundings.discover(cls, since)

        def is_pending(cls: str) -> bool:
            observation = self._surroundings.observe(cls)
            return not observation.problem and observation.listed_at < since

        await self.observed.until(lambda: not any(map(is_pending, classes)), timeout=since + wait - now())

    async def list_unenforced(self) -> list[DeclaredDifference]:
        """Return the pending removals, and the declarations that no comparison on any node would report."""
        items = await self._list_orphans()
        items += self._describe_removals()
        # This node cannot decode these declarations, probably because a newer release has written them.
        for name, problem in self._mirror.undecodable.items():
            items.append(DeclaredDifference(name, "", "", "invalid", [], problem, "upgrade this node"))
        return items

    def describe_withheld(self, node_name: str) -> Iterator[DeclaredDifference]:
        """Yield the declarations of which this node does not enforce the newest version yet."""
        message = "has a change that is not rolled out to this node yet"
        for name in self._mirror.withheld(node_name):
            entry = Entry(self._mirror.declarations[name], declared_at=0.0)
            yield reports.status_item(name, entry, "pending", message, "see `covey cluster rollout status`")

    async def _list_orphans(self) -> list[DeclaredDifference]:
        """Return what no online node would report: the removals of offline nodes, and declarations without a class.

        Only the online node with the lowest number returns them, so that the cluster lists each once.
        """
        number = self._surroundings.number
        online = self._surroundings.machine.versions.nodes
        if not self._mirror.rollout.wanted or number != min(online, default=number):
            return []
        definitions = [item.value for item in await read_prefix(self._surroundings.bus, NODES_PREFIX)]
        offline = {each["definition_id"]: each["name"] for each in definitions if each["number"] not in online}
        return [*self._describe_offline_removals(offline), *self._describe_classless()]

    def _describe_offline_removals(self, offline: Mapping[str, str]) -> Iterator[DeclaredDifference]:
        """Yield the removals that wait for the `offline` nodes, whose names are given by definition id."""
        hint = "an offline node removes it when it returns"
        for name, declaration in self._mirror.rollout.wanted.items():
            if not declaration.tombstone:
                continue
            # The `nodes` of a tombstone are the definition ids of those that have yet to carry it out.
            for node_id in filter(offline.__contains__, declaration.nodes):
                key = key_text(declaration.for_node(node_id).values)
                message = f"{declaration.cls} '{key}' is still on {offline[node_id]}"
                # Nothing can be done about it while the node is offline, so it is marked as left on purpose.
                yield DeclaredDifference(
                    source_name(name), declaration.cls, "", "different", [], message, hint, is_left=True
                )

    def _describe_classless(self) -> Iterator[DeclaredDifference]:
        """Yield the declarations without `nodes` whose class no online node has.

        Nothing is yielded while some node has not reported its classes, since that node may have the class.
        """
        versions = self._surroundings.machine.versions
        classes = versions.variants()
        for name, declaration in self._mirror.declarations.items():
            if not declaration.nodes and declaration.cls not in classes and not versions.unreported_nodes:
                message = "cannot be checked: no online node has the class"
                entry = Entry(declaration, declared_at=0.0)  # The item needs only the declaration.
                yield reports.status_item(name, entry, "unknown", message, "see `covey plugin ls`")

    def _describe_removals(self) -> Iterator[DeclaredDifference]:
        """Yield the removals that this node has not finished."""
        in_flight = set(self._list_in_flight())
        verdicts = self._workload.assignment.verdicts
        halted = {step.resource: step for step in reports.list_halted(self._workload.classes)}
        for name, tombstone in self._mirror.tombstones.items():
            entry = self._workload.entries.get(name)
            obstacle = self._rollout_obstacle(name)
            failure = f"is not removed yet: {obstacle}" if obstacle else ""
            if entry is not None:  # The rollout has assigned it to this node.
                if self._is_removed(name, entry):
                    continue
                failure = reports.describe_removal_failure(entry, self._workload.record_of(name), failure)
            item = reports.removal_item(name, tombstone, failure)
            step = halted.get((item.cls, item.key))
            if step and (step.is_restoring or step.removal == name) and verdicts.get(step.id) != "remove":
                item = msgspec.structs.replace(item, state=NOT_REMOVED, message=step.describe(), hint=step.hint)
            yield msgspec.structs.replace(item, is_in_flight=True) if name in in_flight else item

    def _list_in_flight(self) -> Iterator[str]:
        """Yield the declarations with a call that may still take effect."""
        for observation, resource_id, record in self._workload.observe_active():
            is_awaited = observation.is_outstanding(resource_id) or observation.is_settling(resource_id)
            if record.attempts.is_unanswered or is_awaited:
                yield record.name

    @property
    def _is_in_turn(self) -> bool:
        """Whether this node is taking its turn in a rollout."""
        return bool(self._mirror.rollout.progress.active_turn(self._definition_id))

    def _is_removed(self, name: str, entry: Entry) -> bool:
        """Return whether a removal has passed all its steps, and no failure of the present turn could undo it."""
        record = self._workload.record_of(name)
        is_carried_out = record.removed == entry.version and record.has_passed
        return is_carried_out and (record.undo is None or not self._is_in_turn)

    def _rollout_obstacle(self, name: str) -> str:
        """Return why the rollout keeps this node from carrying out a removal or a declaration, or ""."""
        if self._mirror.held:
            return HELD  # After a restore, nothing may change until `covey cluster resume`.
        rollout = self._mirror.rollout
        if is_held_up(rollout, name):
            return ""  # It is about to go on.
        # A parked removal has failed, and no turn includes it, whatever the state of the present rollout is.
        state = "halted" if name in rollout.parked else rollout.progress.state
        # A removal depends on the rollout until it is assigned, and during a turn. Otherwise the node goes on alone.
        depends_on_rollout = self._is_in_turn or name not in self._workload.entries
        # A rollout is "waiting" while it needs an offline node, or the start of a failover service, to go on.
        if depends_on_rollout and state in (*FAILED_STATES, "waiting"):
            return f"the rollout is {state}"
        return ""


def describe_references(sources: Sources, workload: Workload) -> Iterator[DeclaredDifference]:
    """Yield an item for each declaration whose references lack their newest values, or those of some nodes."""
    for name in sorted(sources.awaiting_turn()):
        message = "waits for its turn, because a value that it refers to has changed"
        yield reports.status_item(
            name, workload.entries[name], "pending", message, "see `covey cluster rollout status`"
        )
    assignment = sources.assignment
    hint = "a node is added once its resource has a value"
    for name, declaration in assignment.declarations.items():
        entry = workload.entries[name]
        for reference in declaration.references if entry.standing != "absent" else ():
            if (collected := assignment.collected.get(reference)) and collected.left_out:
                message = f"lacks {reference.text} of {format_some(collected.left_out)}, which has not been reported"
                item = reports.status_item(name, entry, "different", message, hint)
                yield msgspec.structs.replace(item, is_left=True)


def find_exempt(surroundings: Surroundings, cls: str, declared: DeclaredClass) -> set[str]:
    """Return the declarations that do not concern this node, because it lacks their class and they name no nodes."""
    if surroundings.machine.may_have_class(cls):
        return set()
    return {name for name, entry in declared.entries.items() if not declared.must_have_class(entry)}
