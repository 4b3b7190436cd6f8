"""Follows the declarations, runs a reconciler for each declared class, and reports on this node's resources."""

from __future__ import annotations

import asyncio
import copy
import logging
import math
from collections import deque
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec

from ....bus.rpc.component_context import ComponentContext
from ....bus.rpc.retry_delay import RetryDelay
from ....bus.rpc.wakeups import wait_for_event
from ....controllers.api.base import Node
from ....controllers.schema.key_notation import UNIT_CLASS, key_text, to_key_text
from ....controllers.schema.queries import Row
from ....errors import CoveyError, Timeout
from ...interfaces.cluster_file import NOT_REMOVABLE
from ...interfaces.hold import HELD
from ...interfaces.resources import (
    ActionOutcome,
    DeclaredChange,
    DeclaredCorrection,
    DeclaredDifference,
    DeclaredStatus,
    DeclaredValues,
)
from ...interfaces.rollouts import FAILED_STATES
from ...registry.client import NODES_PREFIX, read_prefix
from ...resources.effects import EffectRunner
from ...resources.machine import ResourcesMachine
from ...resources.messages import ChangeRequest, ClassesDeclared, DiscoverClass
from ...resources.rpc.class_variants import ClassVariants
from ..model.declaration import Declaration, Target, source_name
from ..rollouts.driver import RolloutDriver
from ..rollouts.mirror import MAX_EXPLAINED, MAX_MESSAGE_LENGTH, DeclarationMirror
from ..rollouts.stored import Applied
from ..store.content_store import ContentStore
from ..store.removals import drop_removals
from ..store.unit_record import UnitRecord
from . import reports
from .controller_checks import is_unremovable, read_unlisted
from .controller_view import ControllerView
from .convergence import CLOCK_TICK_SECONDS, Convergence, Job, Step
from .entries import Entry, Observation
from .follow_up import Postponed, run_job
from .journal import Journal
from .planner import ClassPlanner
from .reconciler import RETRY_SECONDS, ClassReconciler, Surroundings

log = logging.getLogger(__name__)

MAX_REMEMBERED_CORRECTIONS = 20
"""The corrections of drift that a status lists."""

MAX_LISTED_ADJUSTMENTS = 100
"""The values that a status lists because a controller has returned others than were declared."""


class DeclaredResources:
    """The declared resources of this node."""

    def __init__(
        self,
        context: ComponentContext,
        machine: ResourcesMachine,
        runner: EffectRunner,
        variants: ClassVariants,
        contents: ContentStore,
    ) -> None:
        self._context = context
        self._machine = machine
        self._runner = runner
        self._mirror = DeclarationMirror(context.bus, context.local.node, context.local.definition_id)
        self.rollouts = RolloutDriver(context.bus, context.local.node, machine.versions, self._mirror)
        self._reconcilers: dict[str, ClassReconciler] = {}
        self._corrected: deque[DeclaredCorrection] = deque(maxlen=MAX_REMEMBERED_CORRECTIONS)
        self._observed = asyncio.Event()
        self._tasks = asyncio.TaskGroup()
        self._node_name = context.local.node_name
        self._journal = Journal(Path(context.local.folder))
        self._progressed = asyncio.Event()
        self._surroundings = Surroundings(
            context.bus,
            machine,
            runner,
            self._mirror,
            self._applied,
            self._corrected.append,
            self._journal,
            self._progressed,
            UnitRecord(context.bus, variants),
            contents,
        )
        self._convergence = Convergence(self._journal.records, self._new_planner, self._surroundings.observe)
        self._removal_finished = asyncio.Event()
        self.view = ControllerView(
            lambda cls: runner.feed(DiscoverClass(cls, asyncio.get_running_loop().time())), self._surroundings.units
        )
        runner.on("class_observed", self._on_class_observed)

    async def run(self) -> None:
        """Apply the declarations until cancelled."""
        await self._context.need("registry.writes")
        await self._context.run_blocking(self._journal.load)
        async with self._tasks:
            self._tasks.create_task(self._follow_up())
            self._tasks.create_task(self._drop_finished_removals())
            await self._mirror.follow(self._on_registry_change)

    async def status(self, fresh: bool, wait: float) -> DeclaredStatus:
        """Compare the resources with their declarations. Raises CoveyError if these are not known to be current."""
        if fresh:
            await asyncio.sleep(CLOCK_TICK_SECONDS)
        now = asyncio.get_running_loop().time()
        try:
            async with asyncio.timeout_at(now + wait):
                await self._mirror.catch_up()
        except TimeoutError:
            raise Timeout("this node has not received the current declarations yet") from None
        if self._mirror.declarations and await self._refresh_node_name():
            self._distribute()
        items = [item async for item in self._find_orphans()]
        items += self._describe_removals()
        for name, problem in self._mirror.undecodable.items():
            items.append(DeclaredDifference(name, "", "", "invalid", [], problem, "upgrade this node"))
        if fresh:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(now + wait):
                    await self._rediscover(now)
        count, adjusted = 0, list[DeclaredCorrection]()
        for cls, reconciler in list(self._reconcilers.items()):
            observation = await self._surroundings.observe_with_secrets(cls, reconciler.planner)
            if fresh and not observation.problem and observation.listed_at < now:
                observation = replace(observation, problem=f"the discovery did not finish within {wait:g} s")
            exempt = self._exempt(cls, reconciler.planner)
            count += len(reconciler.planner.entries.keys() - self._mirror.tombstones.keys()) - len(exempt)
            found = reports.differences(now, reconciler.planner, observation)
            items += [item for item in found if item.name not in exempt]
            adjusted += reports.adjustments(reconciler.planner)
        items += self.rollouts.withheld(self._node_name)
        if self._mirror.held:  # The usual hint promises a correction.
            items = [
                each if each.state in reports.HINTS else msgspec.structs.replace(each, hint=HELD) for each in items
            ]
        return DeclaredStatus(count, items, [*adjusted[:MAX_LISTED_ADJUSTMENTS], *self._corrected])

    async def describe(self, cls: str, resource_id: str, wait: float) -> DeclaredValues | None:
        """Return the declaration that this node enforces for a resource, if there is one."""
        planner = self._convergence.planners.get(cls)
        name = planner.names_by_id.get(resource_id) if planner else None
        if (
            planner is None
            or name is None
            or name in self._mirror.tombstones
            or (target := planner.entries[name].target) is None
        ):
            return None
        differences = (await self.status(False, wait)).items
        rollout = await self.rollouts.status()
        for row in rollout.nodes:  # After a failed turn, the node enforces the previous values, which match.
            if (row.number, row.declaration, row.state) == (self._context.local.node, name, "failed"):
                message = f"the rollout of new values has failed here: {row.message}"
                differences = [DeclaredDifference(name, cls, "", "failed", [], message, rollout.hint)]
        return DeclaredValues(name, target.values, next((each for each in differences if each.name == name), None))

    async def preview(self, before: dict[str, Declaration], after: dict[str, Declaration]) -> list[DeclaredChange]:
        """Return what this node would do if `after` were all declarations, and `before` the replaced ones."""
        if await self._refresh_node_name() and self._mirror.settled:
            self._distribute()
        rows: list[DeclaredChange] = []
        old_by_class, new_by_class = self._group_by_class(before), self._group_by_class(after)
        for cls in sorted(old_by_class.keys() | new_by_class.keys()):
            old, new = self._new_planner(), self._new_planner()
            if running := self._reconcilers.get(cls):
                new.entries = {name: copy.copy(entry) for name, entry in running.planner.entries.items()}
                new.records = running.planner.records
            old.declare(0.0, old_by_class.get(cls, {}), {})
            new.declare(0.0, new_by_class.get(cls, {}), {})
            observation = await self._with_unlisted(new, await self._surroundings.observe_with_secrets(cls, new))
            old.describe(observation.description)
            exempt = self._exempt(cls, old) | self._exempt(cls, new)
            found = [row for row in reports.preview(old, new, observation) if row.name not in exempt]
            released = [row for row in found if row.action == "release"]
            if released and await is_unremovable(self._context.bus, observation.description):
                released = [msgspec.structs.replace(row, note=NOT_REMOVABLE) for row in released]
            rows += [row for row in found if row.action != "release"] + released
        return rows + await self._find_missing_units(after)

    async def _with_unlisted(self, planner: ClassPlanner, observation: Observation) -> Observation:
        """Add the resources that their controller would discover if they were declared."""
        # A node of an older release lets an operator plan any class, and a controller must not read that user's keys.
        approved = [each for each in planner.entries.values() if each.declaration.approval]
        entries = [each for each in approved if observation.attributes(each.id) is None]
        targets = {each.id: each.target for each in entries if each.target and not observation.problem}
        found = await read_unlisted(self._context.bus, observation.description, targets)
        return replace(observation, attributes=lambda identity: found.get(identity, observation.attributes(identity)))

    async def _find_missing_units(self, after: Mapping[str, Declaration]) -> list[DeclaredChange]:
        """Return the units that `on_change` names, and that neither exist nor have a declared file."""
        files = {str(each.values.get("Path")).rpartition("/")[2] for each in after.values()}
        observation = self._surroundings.observe(UNIT_CLASS)
        named = [
            (to_key_text(UNIT_CLASS, trigger.key).removeprefix("Name="), each.approval)
            for each in after.values()
            for trigger in each.on_change
            if trigger.cls == UNIT_CLASS
        ]
        # A unit that only an operator names does not become a resource, so it counts as missing unless it is one.
        units = {unit for unit, approval in named if approval or observation.find(unit)}
        targets = {unit: Target({"Name": unit}, {}, {}) for unit in units - files}
        found = await read_unlisted(self._context.bus, observation.description, targets)
        missing = [unit for unit, state in found.items() if state is None or state.get("LoadState") == "not-found"]
        missing += sorted({unit for unit, _ in named} - units - files)
        return [DeclaredChange("", UNIT_CLASS, unit, "missing", "") for unit in missing]

    def start_over(self) -> None:
        """Compare all declarations with a new discovery, and retry failed changes now."""
        self._convergence.start_over(asyncio.get_running_loop().time())
        self._progressed.set()

    def note_manual_change(self, change: ChangeRequest, outcome: Row | ActionOutcome) -> list[str]:
        """Return the warnings about an operator's completed change."""
        if (reconciler := self._reconcilers.get(change.cls)) is None:
            return []
        planner = reconciler.planner
        if change.what in ("define", "undefine"):
            planner.note_removed(asyncio.get_running_loop().time(), outcome.id)
            reconciler.wake.set()
        warning = reports.manual_change_warning(
            planner, self._surroundings.observe(change.cls, planner), change, outcome
        )
        if warning and change.what != "undefine":
            planner.forget_secrets(outcome.id)
            reconciler.wake.set()
        return [warning] if warning else []

    async def _on_registry_change(self, is_first: bool) -> None:
        if self._mirror.declarations:
            with suppress(CoveyError):  # The next status, plan or apply tries again.
                await self._refresh_node_name()
        self._distribute(is_first)

    async def _refresh_node_name(self) -> bool:
        """Return whether this node was renamed, which does not restart its components."""
        previous, self._node_name = self._node_name, (await self._context.refresh()).node_name
        return previous != self._node_name

    def _distribute(self, is_first: bool = False) -> None:
        """Give each class's reconciler the declarations that concern this node."""
        # The discoveries of a join are recent enough for the declarations that exist at that time.
        now = asyncio.get_running_loop().time()
        since = -math.inf if is_first and not self.view.too_early else now + CLOCK_TICK_SECONDS
        assignment = self._mirror.assignment(self._node_name)
        if self._mirror.held:  # The time of a turn must not run while nothing may be changed.
            assignment = assignment._replace(turn=None)
        self.view.update(assignment.declarations | self._mirror.tombstones)
        digests = self._mirror.applied.digests if is_first else {}
        if self._mirror.has_lost_removals:
            self._convergence.settle_removals()
        self._convergence.assign(now, self._node_name, assignment, since, digests)
        for cls in self._convergence.planners.keys() - self._reconcilers.keys():
            self._reconcilers[cls] = ClassReconciler(cls, self._convergence, self._surroundings)
            self._tasks.create_task(self._reconcilers[cls].run())
        for reconciler in self._reconcilers.values():
            reconciler.wake.set()
        if self._reconcilers:
            self._runner.feed(ClassesDeclared(frozenset(self._active_classes())))
        self._progressed.set()

    def _active_classes(self) -> list[str]:
        return [cls for cls, planner in self._convergence.planners.items() if planner.entries or planner.records]

    async def _follow_up(self) -> None:
        """Start the actions and checks that are due, and report how a turn went."""
        checks: list[tuple[Job, asyncio.Task[None]]] = []
        while True:
            self._progressed.clear()
            step = Step() if self._mirror.held else self._convergence.step(asyncio.get_running_loop().time())
            for reconciler in self._reconcilers.values():
                if reconciler.planner.needs_plan:
                    reconciler.wake.set()
            await self._journal.save()
            if self._convergence.finished_removals():
                self._removal_finished.set()
            if step.report:
                self._mirror.report(*step.report)
            started = [(job, self._tasks.create_task(self._run_job(job))) for job in step.jobs]
            checks = [(job, task) for job, task in checks + started if job.trigger is None and not task.done()]
            for job, task in checks:
                if not job.current:
                    task.cancel()
                    self._convergence.finish(0.0, job, "")
            await wait_for_event(self._progressed, until=step.next_at if step.next_at < math.inf else None)

    async def _drop_finished_removals(self) -> None:
        """Take this node out of the removals that it has carried out, until cancelled."""

        async def drop() -> None:
            names, node = set(self._convergence.finished_removals()), self._context.local.node
            await drop_removals(self._context.bus, lambda item, each: each == node and item.tombstone_name in names)

        report = partial(log.info, "cannot store the finished removals yet: %s")
        while await self._removal_finished.wait():
            self._removal_finished.clear()
            await RetryDelay(*RETRY_SECONDS).until_success(drop, report)

    def _describe_removals(self) -> Iterator[DeclaredDifference]:
        rollout, convergence = self._mirror.rollout, self._convergence
        is_in_turn = bool(rollout.progress.active_turn(self._context.local.definition_id))
        for name, tombstone in self._mirror.tombstones.items():
            entry = convergence.entries.get(name)
            record = convergence.record_of(name) if entry else None
            state = "halted" if name in rollout.parked else rollout.progress.state
            is_blocked = (is_in_turn or not entry) and state in (*FAILED_STATES, "waiting")
            is_done = (
                entry and record and record.removed == entry.version and (record.is_verified or record.phase == "idle")
            )
            if is_done and not (is_in_turn and record and record.is_guarded):  # A failed turn would undo it.
                continue
            obstacle = f"the rollout is {state}" if is_blocked else ""
            if self._mirror.held:
                obstacle = HELD
            yield reports.removal_item(name, tombstone, entry, record, obstacle)

    async def _run_job(self, job: Job) -> None:
        local = self._context.local
        node = Node(local.node, self._node_name, local.cluster_name, local.state_dir)
        try:
            error = await run_job(job, self._surroundings, node)
        except Postponed:
            self._convergence.postpone(asyncio.get_running_loop().time(), job)
            self._progressed.set()
            return
        for record in job.current if error else ():
            if not record.attempts.failures:
                log.warning("resources/%s: %s failed: %s", record.name, job.trigger or "a try of the check", error)
        self._convergence.finish(asyncio.get_running_loop().time(), job, error)
        self._progressed.set()

    def _on_class_observed(self, cls: str) -> None:
        self._observed.set()
        self._observed = asyncio.Event()
        if cls in self._reconcilers:
            self._reconcilers[cls].wake.set()

    async def _rediscover(self, now: float) -> None:
        """Discover the declared classes, and wait for those whose controllers work."""
        classes = self._active_classes()
        for cls in classes:
            self._runner.feed(DiscoverClass(cls, now))
        while any(not each.problem and each.listed_at < now for each in map(self._surroundings.observe, classes)):
            await self._observed.wait()

    async def _find_orphans(self) -> AsyncIterator[DeclaredDifference]:
        """Yield the declarations that no node would report. One node does so for the cluster."""
        versions, local = self._machine.versions, self._context.local
        if not self._mirror.rollout.wanted or local.node != min(versions.nodes, default=local.node):
            return
        definitions = [item.value for item in await read_prefix(self._context.bus, NODES_PREFIX)]
        offline = {each["definition_id"]: each["name"] for each in definitions if each["number"] not in versions.nodes}
        for name, each in self._mirror.rollout.wanted.items():
            for node in (node for node in each.nodes if each.tombstone and node in offline):
                message = f"{each.cls} '{key_text(each.for_node(node).values)}' is still on {offline[node]}"
                hint = "an offline node removes it when it returns"
                yield DeclaredDifference(source_name(name), each.cls, "", "different", [], message, hint, True)
        classes = versions.variants()
        for name, declaration in self._mirror.declarations.items():
            entry = Entry(declaration, 0.0)
            if not declaration.nodes and declaration.cls not in classes and not versions.unreported_nodes:
                message = "cannot be checked: no online node has the class"
                yield reports.status_item(name, entry, "unknown", message, "see `covey plugin ls`")

    def _exempt(self, cls: str, planner: ClassPlanner) -> set[str]:
        """Return the declarations without `nodes` if this node does not have their class."""
        if self._machine.may_have_class(cls):
            return set()
        return {name for name, entry in planner.entries.items() if not entry.declaration.nodes}

    def _group_by_class(self, declarations: Mapping[str, Declaration]) -> dict[str, dict[str, Declaration]]:
        by_class: dict[str, dict[str, Declaration]] = {}
        for name, declaration in declarations.items():
            if declaration.concerns(self._node_name):
                by_class.setdefault(declaration.cls, {})[name] = declaration.for_node(self._node_name)
        return by_class

    def _new_planner(self) -> ClassPlanner:
        return ClassPlanner(self._context.local.node, self._node_name, self._machine.settings.backoff)

    def _applied(self) -> Applied:
        planners = [reconciler.planner for reconciler in self._reconcilers.values()]
        digests = {name: digest for planner in planners for name, digest in planner.applied_digests().items()}
        reasons, entries = self._convergence.given_up(), self._convergence.entries
        given_up = dict.fromkeys(reasons, "see `covey cluster drift`") | _shorten(reasons)
        given_up_digests = {name: entries[name].declaration.digest for name in reasons.keys() & entries.keys()}
        failing = self._convergence.failing(asyncio.get_running_loop().time())
        return Applied(digests, given_up, given_up_digests, _shorten(failing))


def _shorten(reasons: Mapping[str, str]) -> dict[str, str]:
    return {name: reasons[name][:MAX_MESSAGE_LENGTH] for name in sorted(reasons)[:MAX_EXPLAINED]}
