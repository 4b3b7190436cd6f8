"""A node under the real reconcilers, sender, journal, previews and status. A subclass models its controllers."""

import asyncio
import math
from contextlib import nullcontext
from types import SimpleNamespace

import msgspec
from covey.components.management.declared.node.class_decisions.reports import list_halted
from covey.components.management.declared.node.execution import change_sender, class_reconciler, journal
from covey.components.management.declared.node.execution.journal import Journal, decode_records, encode_records
from covey.components.management.declared.node.node_decisions.convergence import Convergence
from covey.components.management.declared.node.reporting import previews, status
from covey.components.management.declared.node.reporting.labels import list_selected
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.rollouts.state import Node
from covey.errors import CoveyError

from support.declared.removals.fates import PlannedFates

HORIZON_SECONDS = 86400.0
"""A node that has nothing to do for this long is settled."""
RETRY_SECONDS = 1.0
PAUSE_SECONDS = 8.0
IDLE_DELAYS_SECONDS = (0, 0, 2, 8, 600)
"""A node takes a step each second of its turn, even if that is stuck. Here they become rarer until it plans again."""
MAX_PLANS_AT_ONCE = 50


class Clock:
    """Each reading is later than the one before."""

    def __init__(self):
        self.time = 0.0

    def __call__(self):
        self.time += 1e-4
        return self.time


async def do_nothing(*_, **__):
    pass


def connect_nodes(monkeypatch, clock):
    """Send the calls that a node makes over the bus to its `ModelledNode`."""

    async def return_zero(*_):
        return 0

    async def return_no_items(*_):
        return []

    for module in (change_sender, class_reconciler, previews, status):
        monkeypatch.setattr(module, "now", clock)
    for module in (change_sender, previews):
        monkeypatch.setattr(module, "call_controller", lambda host, **_: host)
    for module in (previews, status):
        monkeypatch.setattr(module, "find_exempt", lambda *_: set())
    monkeypatch.setattr(change_sender, "audit", return_zero)
    monkeypatch.setattr(change_sender, "revision_of", return_zero)
    monkeypatch.setattr(change_sender, "note_declined", lambda host, name: host.note_declined(name))
    monkeypatch.setattr(change_sender.ChangeSender, "_is_spared", return_zero)  # No removal here comes from 0.6.0.
    for module in (change_sender, journal):
        monkeypatch.setattr(module.log, "disabled", True)
    monkeypatch.setattr(previews, "CLOCK_TICK_SECONDS", 0)
    monkeypatch.setattr(status.NodeStatus, "_list_orphans", return_no_items)


async def run_ready_tasks():
    """Return once every other task waits for something."""
    loop = asyncio.get_running_loop()
    while loop._ready:  # noqa: ASYNC110 (no event says that)
        await asyncio.sleep(0)


class _MemoryJournal(Journal):
    def __init__(self, node):
        super().__init__("the journal")
        self._node = node
        self._saved = node.saved_journal
        self.records = decode_records(node.saved_journal)

    async def _read(self):
        raise NotImplementedError

    async def _write(self, data):
        return await self._node.write_journal(data)


class ModelledNode:
    """It also stands in for the node's `Surroundings`.

    The actor of a cluster-scoped class is a node too, and its restart stands for a takeover.
    """

    check_change = None
    note_declined = do_nothing
    progressed = SimpleNamespace(set=lambda: None)
    contents = SimpleNamespace(prefetched=lambda _: nullcontext())

    def __init__(self, number, name, labels, clock):
        self.number = number
        self.name = name
        self.labels = labels
        self.is_online = True
        self.applied = {"selected": [], "halted": []}
        """What the node has stored in the registry."""
        self.report = None
        self.bus = self.runner = self
        self.mirror = SimpleNamespace(failover_items={}, removals={}, undecodable={}, held=False, catch_up=do_nothing)
        self.mirror.tombstones = {}
        self.saved_journal = encode_records({})
        self.has_crashed = False
        self.fates = PlannedFates(self)
        self._clock = clock
        self._tasks = {}
        """By class, the reconciliation that is running."""
        self._pauses = []
        """The time at which each pause ends, and its future."""
        self._start()

    @property
    def is_actor(self):
        return self.number < 0

    @property
    def id(self):
        return self.name if self.is_actor else f"id{self.number}"

    @property
    def node(self):
        given_up = self.convergence.given_up() if self.is_online else {}
        return Node(self.id, self.name, self.is_online, given_up, labels=self.labels)

    # --- what a subclass models ---

    def advance_backend(self):
        """Do what has become due outside the node's tasks."""

    def next_backend_event(self):
        return math.inf

    def perform(self, job):
        """Run a check or an action, and return its error."""
        raise NotImplementedError

    async def write_journal(self, data):
        self.saved_journal = data
        return ""

    # --- starts and interruptions ---

    def _start(self):
        self.journal = _MemoryJournal(self)
        self.convergence = Convergence(self.journal.records, self._new_class, self.observe)
        self._reconcilers = {}
        self._assignment = None
        self._plan_at = {}
        self._idle_steps = 0
        self.wake_at = math.inf

    def _new_class(self):
        return DeclaredClass(1, self.name, self.back_off)

    def back_off(self, failures):
        return failures * 2

    def restart(self, earlier_journal=None):
        """Start again with the journal as it was last written, or with an earlier one."""
        for task in self._tasks.values():
            task.cancel()
        self._tasks = {}
        self._pauses = []
        self.has_crashed = False
        self.saved_journal = earlier_journal or self.saved_journal
        if self.saved_journal != encode_records(self.journal.records):
            self.fates.forget()  # The node has lost facts from which the plan was made.
        self._start()

    async def crash(self):
        """Never return. The cluster restarts the node."""
        self.has_crashed = True
        await asyncio.get_running_loop().create_future()

    async def pause(self):
        """Take several seconds, in which the node goes on with everything but the caller's class."""
        future = asyncio.get_running_loop().create_future()
        self._pauses.append((self._clock() + PAUSE_SECONDS, future))
        await future

    def is_busy(self, cls):
        return cls in self._tasks

    # --- requests ---

    def assign(self, assignment):
        if assignment != self._assignment:
            self._assignment = assignment
            self.convergence.assign(self._clock(), self.name, assignment, self._clock(), {})
            self.wake()

    def wake(self, cls=None):
        """Have one class planned again, or all."""
        self._plan_at = {each: at for each, at in self._plan_at.items() if cls not in (None, each)}
        self.wake_at = -math.inf

    async def declared_start_over(self):
        self.convergence.start_over(self._clock())
        self.wake()

    async def declared_preview(self, before, after, actor=""):
        preview = previews.NodePreview(self, self.convergence.workload, self._new_class, self.name)
        return await preview.list_changes(before, after)

    async def list_drift(self):
        """Return what `covey cluster drift` shows for this node, by the last discoveries."""
        node_status = status.NodeStatus(self, self.convergence.workload, self.id)
        return [*await node_status.list_unenforced(), *(await node_status.compare(None, 0)).items]

    # --- the surroundings ---

    def settled_at(self, _description):
        return -math.inf

    def supervisor_of(self, _cls):
        return None

    async def observe_with_secrets(self, cls, declared, store_units=False):
        return self.observe_for(cls, declared)

    def observe_for(self, cls, declared):
        observation = self.observe(cls)
        declared.describe(observation.description)
        declared.options_digest = observation.options_digest
        return observation

    async def can_undefine(self, cls):
        return True

    # --- the node's tasks ---

    async def run(self):
        """Plan each class that is due, and take one step of the turn."""
        self.advance_backend()
        for pause in [each for each in self._pauses if each[0] <= self._clock.time]:
            self._pauses.remove(pause)
            pause[1].set_result(None)
            self._idle_steps = 0
        classes = self.convergence.workload.classes
        await self._collect_tasks()
        for cls in list(classes):
            if self._needs_plan(cls):
                await self._run_task(cls, self._reconcile(cls))
        await self._run_task("", self._follow_up())
        plan_at = [at for cls, at in self._plan_at.items() if cls not in self._tasks]
        self.wake_at = min(self.wake_at, self.next_backend_event(), *plan_at, *(at for at, _ in self._pauses))
        if any(map(self._needs_plan, classes)):
            self.wake_at = -math.inf

    async def _run_task(self, name, coroutine):
        if self.has_crashed:
            coroutine.close()
            return
        self._tasks[name] = asyncio.create_task(coroutine)
        await self._collect_tasks()

    async def _collect_tasks(self):
        await run_ready_tasks()
        for name in [name for name, task in self._tasks.items() if task.done()]:
            self._tasks.pop(name).result()

    def _needs_plan(self, cls):
        return cls not in self._tasks and self._is_due(cls)

    def _is_due(self, cls):
        return self.convergence.workload.classes[cls].needs_plan or self._plan_at.get(cls, -math.inf) <= self._clock()

    async def _reconcile(self, cls):
        """Plan and act until the class waits for something, as `ClassReconciler.run` does."""
        if cls not in self._reconcilers:
            declared = self.convergence.workload.classes[cls]
            calls = change_sender.ChangeSender(cls, declared, self, [])
            self._reconcilers[cls] = class_reconciler.ClassReconciler(
                cls, declared, self.convergence, self, calls, do_nothing
            )
        reconciler = self._reconcilers[cls]
        self._idle_steps = 0
        for _ in range(MAX_PLANS_AT_ONCE):
            self._plan_at[cls] = math.inf
            try:
                next_at = await reconciler._reconcile()
            except CoveyError:
                reconciler.declared.needs_plan = False
                self._plan_at[cls] = self._clock() + RETRY_SECONDS
                return
            if reconciler.wake.is_set():
                self._plan_at.pop(cls, None)
            elif cls in self._plan_at:
                self._plan_at[cls] = next_at or math.inf
            if not self._is_due(cls):
                return
        raise AssertionError(f"{self.name} plans its {cls} resources without end")

    async def _follow_up(self):
        step = self.convergence.step(self._clock())
        await self.journal.save()
        if step.report:
            self.report = step.report
        for job in step.jobs:
            self.convergence.jobs.finish(self._clock(), job, self.perform(job))
        workload = self.convergence.workload
        selected = list_selected(workload, self.applied["selected"])
        self.applied = {"selected": selected, "halted": msgspec.to_builtins(list_halted(workload.classes))}
        self._idle_steps = 0 if step.report or step.jobs else self._idle_steps + 1
        if step.jobs:
            self.wake_at = -math.inf
        elif self._idle_steps < len(IDLE_DELAYS_SECONDS):
            self.wake_at = step.next_at + IDLE_DELAYS_SECONDS[self._idle_steps]
        else:
            self.wake_at = math.inf
