"""Follows the declarations, and runs the tasks that make this node match them."""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.components.interfaces.plugins import PluginObstacle
from covey.components.interfaces.registry import Comparison
from covey.components.interfaces.resources import (
    ActionOutcome,
    DeclaredChange,
    DeclaredCorrection,
    DeclaredDifference,
    DeclaredStatus,
    DeclaredValues,
)
from covey.components.management.declared.model.actors import actor_name
from covey.components.management.declared.model.declaration import Declaration
from covey.components.management.declared.model.halts import HaltedStep
from covey.components.management.declared.model.references import Reading, Reference
from covey.components.management.declared.model.removals import Removal
from covey.components.management.declared.rollouts.driver import RolloutDriver
from covey.components.management.declared.rollouts.followers import RESPONSE_TIMEOUT_SECONDS
from covey.components.management.declared.rollouts.mirror import MAX_EXPLAINED, MAX_MESSAGE_LENGTH, DeclarationMirror
from covey.components.management.declared.rollouts.stored import Applied
from covey.components.management.declared.store.content_store import ContentStore
from covey.components.management.declared.store.removals import drop_removals
from covey.components.management.declared.store.unit_record import UnitRecord
from covey.components.records.catch_up import DECLARATIONS_GUARD_KEY, CaughtUp, Prerequisites
from covey.components.resources.host import ResourcesHost
from covey.components.resources.messages import ChangeRequest
from covey.controllers.api.base import Node
from covey.controllers.schema.classes import CLUSTER_SCOPE, ClassDescription
from covey.controllers.schema.queries import Row
from covey.errors import CoveyError
from msgspec.structs import replace

from .class_decisions import reports
from .execution.change_sender import ChangeSender
from .execution.class_reconciler import ClassReconciler
from .execution.follow_up import Postponed, run_job
from .execution.journal import Journal
from .execution.surroundings import RETRY_SECONDS, Surroundings, now
from .node_decisions.actions_and_checks import ActionOrCheck
from .node_decisions.convergence import Convergence, Step
from .reporting.backlog import BacklogBasis, find_backlog
from .reporting.controller_view import ControllerView
from .reporting.labels import list_selected, update_caught_up
from .reporting.missing_packages import find_missing_packages
from .reporting.previews import NodePreview
from .reporting.status import NodeStatus, describe_references
from .state.declared_class import DeclaredClass
from .state.entries import CLOCK_TICK_SECONDS
from .state.workload import Workload

log = logging.getLogger(__name__)

MAX_REMEMBERED_CORRECTIONS = 20
"""The corrections of drift that a status lists."""

MAX_STORED_HALTS = 500
"""The halted steps that fit in a node's registry value. Further ones appear there as these are decided."""

SECRET_DELAY_SECONDS = 5.0
"""How long a node waits before it asks for a turn, so that the nodes whose secrets change together share a rollout."""

CAUGHT_UP_INTERVAL_SECONDS = 0.5
"""The pause after a node has stored how far it has caught up, which may change with each declaration."""

DESCRIBE_WAIT_SECONDS = 5.0
"""How long the description of a declaration waits for the current declarations."""


class Identity(NamedTuple):
    """Who takes the turns: this node itself, or the actor of a `controller`."""

    number: int
    definition_id: str
    """Identifies a node for good, since numbers are reused and names change. An actor uses its name."""
    controller: str = ""
    guards: tuple[Comparison, ...] = ()
    """The comparisons that hold only while this node has that identity."""


class DeclaredResources:
    """The declared resources of this node, or of an actor that it plays.

    The *mirror* is the node's copy of the declarations and the rollout in the registry. It is *held* after a restore of
    the registry, and nothing may be changed until `covey cluster resume`. The *convergence* makes the decisions, and
    one *reconciler* per class carries the changes out.
    """

    def __init__(
        self,
        host: ResourcesHost,
        contents: ContentStore,
        on_new_classes: Callable[[], None],
        identity: Identity,
        journal: Journal,
        own_workload: Workload | None = None,
    ) -> None:
        """`on_new_classes` is called whenever `workload.classes_in_use` may have changed.

        An actor gets the `own_workload` of the node that plays it.
        """
        bus, local = host.context.bus, host.context.local
        self._context = host.context
        self._on_new_classes = on_new_classes
        self._identity = identity
        self._node_name = actor_name(identity.controller) if identity.controller else local.node_name
        self.mirror = DeclarationMirror(bus, identity.number, identity.definition_id, identity.guards)
        self._journal = journal
        units = UnitRecord(bus, host.cluster.variants)
        self._surroundings = Surroundings(
            identity.number, bus, host.machine, host.runner, self.mirror, journal, units, contents, identity.controller
        )
        self._progressed = self._surroundings.progressed
        """Wakes `_follow_up`."""
        self._convergence = Convergence(
            self._journal.records, self._new_class, self._surroundings.observe, own_workload
        )
        self.workload = self._convergence.workload
        self._status = NodeStatus(self._surroundings, self.workload, identity.definition_id)
        self._reconcilers: dict[str, ClassReconciler] = {}
        self._corrected: deque[DeclaredCorrection] = deque(maxlen=MAX_REMEMBERED_CORRECTIONS)
        self._checks: list[tuple[ActionOrCheck, asyncio.Task[None]]] = []
        """The checks that are running, so that they can be cancelled."""
        self._writers: list[tuple[Callable[[], object], asyncio.Event]] = []
        """For each task of `_start_writer`, the test of whether it has work, and the event that wakes it."""
        self._labels: dict[str, str] | None = None
        """The node's labels at its last assignment, or None before the first."""
        self._prerequisites: list[Prerequisites] = []
        """Those at its last assignment. The mirror may have newer ones, whose declarations the workload lacks."""
        self._backlog_basis = BacklogBasis()
        """That of its last assignment. An actor runs no service, so it keeps the empty one."""
        self._tasks = asyncio.TaskGroup()
        self.rollouts = RolloutDriver(bus, identity.number, host.machine.versions, self.mirror)
        # On a virtual clock, a discovery that has read the outdated listing may have begun at this very time.
        self.view = ControllerView(lambda cls: self._surroundings.discover(cls, now() + CLOCK_TICK_SECONDS), units)
        """Tells the controllers which of their resources are declared."""

    def _new_class(self) -> DeclaredClass:
        """Return a class without declarations."""
        backoff = self._surroundings.machine.settings.backoff
        return DeclaredClass(self._context.local.node, self._node_name, backoff)

    async def run(self) -> None:
        """Apply the declarations until cancelled."""
        await self._context.need("registry.writes")
        await self._journal.load()
        for cls, records in self._journal.records.items():
            if any(record.change for record in records.values()):
                self._surroundings.interrupted_at[cls] = now()
        async with self._tasks:
            self._tasks.create_task(self.rollouts.run())
            self._tasks.create_task(self._follow_up())
            self._start_writer(self._store_finished_removals, is_due=self._convergence.finished_removals)
            self._start_writer(self._ask_for_turns, is_due=self._convergence.awaiting_turn)
            self._start_writer(self._store_caught_up, is_due=self._unstored_caught_up)
            self._start_writer(self._store_news)
            await self.mirror.follow(self._on_registry_change)

    # --- requests ---

    async def status(self, fresh: bool, wait: float) -> DeclaredStatus:
        """Compare the resources with their declarations. Raises CoveyError if these are not known to be current.

        With `fresh`, only a discovery that begins after this call counts. `wait` limits the seconds spent on catching
        up with the registry and on that discovery. The result also lists the pending removals, the changes that the
        rollout has not brought here yet, and the last corrections of drift.
        """
        if fresh:
            # On a virtual clock, a discovery that has already begun could otherwise have the time `asked_at`.
            await asyncio.sleep(CLOCK_TICK_SECONDS)
        asked_at = now()
        await self.mirror.catch_up_within(wait, "the current declarations")
        # Declarations select nodes by name, so a renamed node may have another assignment. Without any, it cannot.
        if self.mirror.declarations and await self._refresh_node_name():
            self._distribute()
        items = await self._status.list_unenforced()
        status = await self._status.compare(asked_at if fresh else None, wait)
        items += status.items
        items += self._status.describe_withheld(self._node_name)
        items += describe_references(self._convergence.sources, self.workload)
        if self.mirror.held:
            items = reports.with_hold_hint(items)
        return DeclaredStatus(status.count, items, [*status.corrected, *self._corrected])

    def find_misfits(self, cls: str, description: ClassDescription | None) -> list[str]:
        """Return why this node could not enforce its declarations with another version of a class.

        A `description` of None stands for the loss of the class. `mirror.actors` has the cluster-scoped classes.
        """
        declared = self.workload.classes.get(cls)
        if cls in self.mirror.actors:
            if description is None:
                return []  # The class is cluster-scoped, so another node can be its actor.
            # This node may become the actor at any time, so all declarations of the class must fit.
            declared = self._new_class()
            of_class = {name: each for name, each in self.mirror.declarations.items() if each.cls == cls}
            declared.declare(0.0, of_class, applied={})  # Nothing is planned for this copy, so any time will do.
        if declared is None:
            return []
        if description is not None:
            return list(declared.find_misfits(description))
        names = [name for name, entry in declared.entries.items() if not entry.declaration.tombstone]
        return [f"resources/{name} is not enforced, because this node no longer has the class {cls}" for name in names]

    async def describe(self, cls: str, resource_id: str) -> DeclaredValues | None:
        """Return the values that this node enforces for a resource, and how it differs from them.

        Return None unless the resource has a valid declaration. A pending removal does not count as one.
        """
        declared = self.workload.classes.get(cls)
        entry = declared.entry_of(resource_id) if declared else None
        if declared is None or entry is None or entry.target is None or entry.declaration.tombstone:
            return None
        name, values = declared.names_by_id[resource_id], entry.target.values
        items = (await self.status(fresh=False, wait=DESCRIBE_WAIT_SECONDS)).items
        difference = next((item for item in items if item.name == name), None)
        rollout = await self.rollouts.status()
        for row in rollout.nodes:  # After a failed turn, the node enforces the previous values, which match.
            if (row.name, row.declaration, row.state) == (self._node_name, name, "failed"):
                message = f"the rollout of new values has failed here: {row.message}"
                difference = DeclaredDifference(name, cls, "", "failed", [], message, rollout.hint)
        return DeclaredValues(name, values, difference)

    async def preview(self, before: dict[str, Declaration], after: dict[str, Declaration]) -> list[DeclaredChange]:
        """Return what this node would do if `after` were all declarations, and `before` the replaced ones."""
        # A renamed node may have another assignment. Unless the mirror is `settled`, it is still loading or handling a
        # change, and `_on_registry_change` distributes the assignment.
        if await self._refresh_node_name() and self.mirror.settled:
            self._distribute()
        preview = NodePreview(self._surroundings, self.workload, self._new_class, self._node_name)
        return await preview.list_changes(before, after)

    def read_sources(self, references: Iterable[Reference]) -> dict[str, Reading]:
        """Return the readings that a plan can rely on, by the `text` of their references."""
        return {each.text: reading for each in references if (reading := self._convergence.sources.read(each))}

    async def list_following(self) -> set[str]:
        """Return the declarations that have yet to succeed with their sources' newest values. Raises CoveyError."""
        await self.mirror.catch_up_within(RESPONSE_TIMEOUT_SECONDS, "the current values of the references")
        return self._convergence.sources.list_following()

    async def list_missing_packages(self) -> list[PluginObstacle]:
        """Return the declared packages that keep this node from being ready. Raises CoveyError."""
        await self.mirror.catch_up_within(RESPONSE_TIMEOUT_SECONDS, "the current declarations")
        if self.mirror.held:  # No package can arrive before `covey cluster resume`.
            return []
        is_rolling_out = self.mirror.rollout.progress.state == "running"
        return list(find_missing_packages(self.workload, is_rolling_out=is_rolling_out))

    def start_over(self) -> None:
        """Compare all declarations with a new discovery, and retry failed changes now."""
        self._convergence.start_over(now())
        self._progressed.set()

    def note_manual_change(self, change: ChangeRequest, outcome: Row | ActionOutcome) -> list[str]:
        """Take account of an operator's completed change, and return the warnings about it.

        A resource that was defined or removed by hand ends its pending removal. A change that conflicts with a
        declaration gets a warning, and the reconciler is woken to correct it.
        """
        reconciler = self._reconcilers.get(change.cls)
        if reconciler is None:
            return []
        declared = reconciler.declared
        if change.what in ("define", "undefine"):
            declared.note_replaced_by_hand(now(), outcome.id, is_defined=change.what == "define")
            reconciler.wake.set()
        self._surroundings.observe_for(change.cls, declared)  # This updates the class's description in `declared`.
        warning = reports.manual_change_warning(declared, change, outcome)
        if not warning:
            return []
        if change.what != "undefine":
            # The operator may have replaced a secret, which no discovery would show, so it is sent again.
            declared.forget_secrets(outcome.id)
            reconciler.wake.set()
        return [warning]

    # --- assignments ---

    async def _on_registry_change(self, is_first: bool) -> None:
        """Act on new declarations, or on a step of the rollout. `is_first` marks the listing at the start."""
        if self.mirror.declarations:  # They select nodes by name, and without any the name is not needed.
            with suppress(CoveyError):  # The next status, plan or apply tries again.
                await self._refresh_node_name()
        self._distribute(is_first)

    async def _refresh_node_name(self) -> bool:
        """Fetch this node's name, since a rename does not restart its components. Return whether it has changed."""
        if self._identity.controller:
            return False  # An actor is named after its controller.
        previous = self._node_name
        self._node_name = (await self._context.refresh()).node_name
        return self._node_name != previous

    def _distribute(self, is_first: bool = False) -> None:
        """Pass this node's present assignment to the controllers and to the reconcilers.

        `is_first` marks the first assignment after the start.
        """
        # A changed declaration is compared only with a discovery that begins at `since` or later.
        since = now() + CLOCK_TICK_SECONDS
        if is_first and not self.view.too_early:
            # The discoveries of a join are recent enough, since no controller had to make one without the declarations.
            since = -math.inf
        assignment = self.mirror.assignment(self._node_name)
        self._labels = self.mirror.labels
        self._prerequisites = self.mirror.prerequisites
        if not self._identity.controller:
            self._forget_cluster_classes()
            revision = self.mirror.revision(DECLARATIONS_GUARD_KEY)
            withheld = [*self.mirror.withheld(self._node_name), *self.mirror.undecodable]
            self._backlog_basis = BacklogBasis(revision, self.mirror.service_owners, withheld)
        if self.mirror.held:  # The time of a turn must not run while nothing may be changed.
            assignment = assignment._replace(turn=None)
        if self.mirror.has_lost_removals:
            # A restore may have deleted the pending removals. Their loss must not bring removed resources back.
            self._convergence.settle_removals()
        if is_first and self._journal.is_lost:
            undecided = [step for step in self.mirror.applied.halted if assignment.verdicts.get(step.id) != "keep"]
            scope = CLUSTER_SCOPE if self._identity.controller else self._identity.number
            self._journal.recall_halted(now(), scope, undecided)
        # The registry remembers what an earlier run has applied, which `drift: report` must not set again.
        applied = self.mirror.applied.digests if is_first else {}
        self._convergence.assign(now(), self._node_name, assignment, since, applied)
        self._update_view()
        self._update_readings()
        self._wake_reconcilers()
        self._progressed.set()

    def _update_readings(self) -> None:
        """Note the values that other nodes need. Each write of `Applied` stores them."""
        stored = self.mirror.applied.readings_of(self._identity.definition_id)
        known = stored | self.mirror.readings
        self.mirror.readings = self._convergence.sources.list_readings(known, self._convergence.on_trial)

    def _update_view(self) -> None:
        """Tell the controllers the declarations, with the values that their references have now."""
        self.view.update(self.workload.assignment.declarations | self.mirror.tombstones)

    def _forget_cluster_classes(self) -> None:
        """Drop this node's records from before a class was cluster-scoped. Its actor decides from now on.

        `mirror.actors` has an entry for each cluster-scoped class.
        """
        for cls in self.mirror.actors.keys() & self._journal.records.keys():
            self._journal.records[cls].clear()

    def _wake_reconcilers(self) -> None:
        """Have each class planned, and start a reconciler for each new one."""
        for cls, declared in self.workload.classes.items():
            if cls not in self._reconcilers:
                sender = ChangeSender(cls, declared, self._surroundings, self._corrected)
                on_idle = partial(self.mirror.save_applied, self._applied)
                reconciler = ClassReconciler(cls, declared, self._convergence, self._surroundings, sender, on_idle)
                self._reconcilers[cls] = reconciler
                self._tasks.create_task(reconciler.run())
            self._reconcilers[cls].wake.set()
        if self._reconcilers:  # A node that has never had a class in use has nothing to announce.
            self._on_new_classes()

    def on_class_observed(self, cls: str) -> None:
        """React to a discovery, a report or a change of a controller's state."""
        self._status.observed.notify()
        if cls in self._reconcilers:
            self._reconcilers[cls].wake.set()

    # --- actions, checks and outcomes ---

    async def _follow_up(self) -> None:
        """Start the actions and checks that are due, and report how a turn went, until cancelled.

        Each round also wakes the reconcilers and the other tasks that have work. It saves the journal before it starts
        or reports anything. While the cluster is held, it starts and reports nothing.
        """
        while True:
            self._progressed.clear()
            if self._convergence.follow_sources(now()):
                self._update_view()
            step = Step() if self.mirror.held else self._convergence.step(now())
            self._update_readings()  # The step may end a turn, whose report must follow its readings.
            for reconciler in self._reconcilers.values():
                if reconciler.declared.needs_plan:
                    reconciler.wake.set()
            await self._journal.save()
            for is_due, wake in self._writers:
                if is_due():
                    wake.set()
            if step.report:
                self.mirror.report(step.report)
            for job in step.jobs:
                task = self._tasks.create_task(self._run_job(job))
                is_check = job.trigger is None
                if is_check:
                    self._checks.append((job, task))
            self._cancel_outdated_checks()
            await wait_for_event(self._progressed, until=step.next_at if step.next_at < math.inf else None)

    def _cancel_outdated_checks(self) -> None:
        """End the checks whose results no record needs any more. An action is never interrupted."""
        self._checks = [(job, task) for job, task in self._checks if not task.done()]
        for job, task in self._checks:
            if not job.current:  # All its records have moved on to another step.
                task.cancel()
                self._convergence.jobs.finish(now(), job, error="")  # This frees its slot, and passes no record.

    async def _run_job(self, job: ActionOrCheck) -> None:
        """Run an action or one try of a check, and note its result."""
        local = self._context.local
        node = Node(local.node, local.node_name, local.cluster_name, local.state_dir)
        try:
            error = await run_job(job, self._surroundings, node)
        except Postponed:  # The action's controller is starting or stopping, which is no failure.
            self._convergence.jobs.postpone(now(), job)
        else:
            for record in job.current:
                # Only the first failure of a step is logged, so that retries do not flood the log.
                if error and not record.attempts.failures:
                    log.warning("resources/%s: %s failed: %s", record.name, job.trigger or "a try of the check", error)
            self._convergence.jobs.finish(now(), job, error)
        self._progressed.set()

    # --- what the node stores in the registry ---

    def _start_writer(self, work: Callable[[], Awaitable[None]], is_due: Callable[[], object] = lambda: True) -> None:
        """Have a task write to the registry whenever `_follow_up` has saved the journal and finds that this is due."""
        wake = asyncio.Event()
        self._writers.append((is_due, wake))
        report = partial(log.info, "cannot store the state of the declared resources yet: %s")

        async def serve() -> None:
            while await wake.wait():
                wake.clear()
                await RetryDelay(*RETRY_SECONDS).until_success(work, report)

        self._tasks.create_task(serve())

    async def _store_finished_removals(self) -> None:
        """Take this node out of the stored removals that it has finished. Raises CoveyError."""
        finished = set(self._convergence.finished_removals())

        def is_over(removal: Removal, node: int) -> bool:
            return node == self._identity.number and removal.tombstone_name in finished

        await drop_removals(self._context.bus, is_over)

    async def _store_news(self) -> None:
        """Store halted steps, that data are being copied, and readings, without waiting for an idle reconciler."""
        if self._labels is None:
            return  # The node has no assignment yet.
        stored = self.mirror.applied
        has_other_steps = (stored.halted, stored.is_copying) != (self._list_halted(), self._is_copying())
        is_own = not stored.readings or stored.definition_id == self._identity.definition_id
        if has_other_steps or not is_own or stored.readings != self.mirror.readings:
            await self.mirror.save_applied(self._applied)

    def _list_halted(self) -> list[HaltedStep]:
        return reports.list_halted(self.workload.classes)[:MAX_STORED_HALTS]

    def _is_copying(self) -> bool:
        return any(declared.copying for declared in self.workload.classes.values())

    async def _store_caught_up(self) -> None:
        """Tell failover how far this node has caught up."""
        retry = RetryDelay(*RETRY_SECONDS)
        while caught_up := self._unstored_caught_up():
            try:
                await self.mirror.save_caught_up(caught_up)
            except CoveyError as error:
                await retry.wait_after(error, log, "store how far this node has caught up")
                continue
            retry.reset()
            await asyncio.sleep(CAUGHT_UP_INTERVAL_SECONDS)

    def _unstored_caught_up(self) -> CaughtUp | None:
        """Return how far this node has caught up, unless the registry says so already."""
        if self._labels is None:
            return None
        stored = self.mirror.caught_up
        present = update_caught_up(stored, self._labels, self._prerequisites, self.workload)
        present = replace(present, backlog=find_backlog(self._backlog_basis, self.workload))
        return None if present == stored else present

    async def _ask_for_turns(self) -> None:
        """Have rollouts started until no changed secret waits for a turn.

        A declaration with `rollout:` gets the new contents of its secret files only in a turn, so that a bad secret
        does not reach all nodes at once.
        """
        while self._convergence.awaiting_turn():
            await asyncio.sleep(SECRET_DELAY_SECONDS)
            try:
                await self.rollouts.continue_rollout()
            except CoveyError as error:
                log.info("cannot start a rollout of the changed secrets yet: %s", error)

    def _applied(self) -> Applied:
        """Return what the cluster must know about this node's work outside its turns.

        That is what it has applied with `drift: report`, has given up, keeps retrying, or needs a turn for. While the
        node is offline, `given_up_digests` shows the others whether the values that it has given up are still declared.
        """
        digests: dict[str, str] = {}
        normal_forms: dict[str, dict[str, str]] = {}
        for declared in self.workload.classes.values():
            digests |= declared.applied_digests()
            normal_forms.update(declared.digest_normal_forms())
        reasons = self._convergence.given_up()
        assigned = self._convergence.sources.assignment.declarations
        # Every given-up declaration is listed, but the registry keeps the reasons of only the first few.
        given_up = dict.fromkeys(reasons, "see `covey cluster drift`") | _shorten(reasons)
        return Applied(
            digests=digests,
            normal_forms=normal_forms,
            given_up=given_up,
            given_up_digests={name: assigned[name].digest for name in reasons.keys() & assigned.keys()},
            failing=_shorten(self._convergence.failing(now())),
            awaiting=self._convergence.awaiting_turn(),
            selected=list_selected(self.workload, self.mirror.applied.selected),
            halted=self._list_halted(),
            is_copying=self._is_copying(),
            readings=self.mirror.readings,
            definition_id=self._identity.definition_id if self.mirror.readings else "",
        )


def _shorten(reasons: Mapping[str, str]) -> dict[str, str]:
    """Return the first few reasons, each cut to the length that the registry keeps."""
    return {name: reasons[name][:MAX_MESSAGE_LENGTH] for name in sorted(reasons)[:MAX_EXPLAINED]}
