"""A host with modelled controllers, under the real planner, previews and sender."""

import asyncio
import math
from enum import Enum
from types import SimpleNamespace
from typing import NamedTuple

from covey.components.management.declared.model.removal_table import FORGOTTEN_ATTEMPT
from covey.components.management.declared.node.class_decisions.change_requests import PlannedChange
from covey.components.management.declared.node.class_decisions.comparison import assess
from covey.components.management.declared.node.execution import change_sender
from covey.components.management.declared.node.execution.journal import decode_records, encode_records
from covey.components.management.declared.node.node_decisions.convergence import Convergence
from covey.components.management.declared.node.reporting import previews
from covey.components.management.declared.node.reporting.labels import list_selected
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import Observation
from covey.components.management.declared.rollouts.state import Node, Report
from covey.components.resources.local.absences import Absences
from covey.errors import Failed, Retry, Timeout
from msgspec.structs import replace

from support.declared import hosts

SETTLE_SECONDS = 5.0
LATE_SECONDS = 12.0
SLOW_SECONDS = 8.0
PARTIAL = "partial"

_PAGE = replace(hosts.CLASSES["Page"], settle=SETTLE_SECONDS)
_FILE = hosts.CLASSES["File"]
CLASSES = {
    "File": replace(_FILE, attributes=(*_FILE.attributes, _PAGE.attribute("Mode"))),
    "Page": _PAGE,
    "Bucket": replace(_PAGE, name="Bucket", is_restorable=False),
    "Zone": replace(_PAGE, name="Zone", controller="dns", is_restorable=False, cluster_scoped=True),
}
"""Each class has at most one resource on a host, whose key is `KEY`."""

KEY = "one"


class Stored(NamedTuple):
    """A resource as its host has it. No declaration can recreate the `data` of any but a file."""

    content: str
    mode: str
    data: str


FOUND = Stored("found", "640", "found")


class Fault(Enum):
    """How a call that changes a resource goes wrong."""

    NO_EFFECT = "it returns without effect"
    LATE = "it times out, keeps running, and takes effect later"
    HALFWAY = "it fails after a part of its work: see `_do_half`"
    SLOW = "it takes several seconds, in which the node goes on with everything but its class"


class SlowCall(NamedTuple):
    """The reconciliation `task` waits in a call until `has_returned` is set."""

    returns_at: float
    has_returned: asyncio.Event
    task: asyncio.Task


def _look_alike(first, second):
    """Return whether no listing can tell two resources apart. Nothing could notice that such a call has no effect."""
    return first and second and (first.content, first.mode) == (second.content, second.mode)


class Clock:
    """Each reading is later than the one before."""

    def __init__(self):
        self.time = 0.0

    def __call__(self):
        self.time += 1e-4
        return self.time


def connect_hosts(monkeypatch, clock):
    """Send the calls that a node makes over the bus to its `Host`."""

    async def return_zero(*_):
        return 0

    monkeypatch.setattr(change_sender, "now", clock)
    monkeypatch.setattr(change_sender, "audit", return_zero)
    monkeypatch.setattr(change_sender, "revision_of", return_zero)
    monkeypatch.setattr(change_sender, "note_declined", Host.note_declined)
    monkeypatch.setattr(change_sender.ChangeSender, "_is_spared", return_zero)  # No removal here comes from 0.6.0.
    monkeypatch.setattr(change_sender, "call_controller", lambda host, **_: host)
    monkeypatch.setattr(previews, "now", clock)
    monkeypatch.setattr(previews, "CLOCK_TICK_SECONDS", 0)
    monkeypatch.setattr(previews, "call_controller", lambda host, **_: host)
    monkeypatch.setattr(previews, "find_exempt", lambda *_: set())


class Host:
    """It also stands in for the node's `Surroundings`. `resources` is by class. `on_change` follows each request.

    The actor of a cluster-scoped class is a host too, and its restart stands for a takeover.
    """

    check_change = None
    progressed = SimpleNamespace(set=lambda: None)

    def __init__(self, number, name, labels, clock, resources, on_change):
        self.number = number
        self.name = name
        self.labels = labels
        self.resources = resources
        self.is_online = True
        self.selected = []
        self.report = None
        self.has_had_fault = False
        self.uncertain_origins = set()
        """The classes whose resources count as adopted, because of a failed `define` or of other options."""
        self.bus = self.runner = self
        self.mirror = SimpleNamespace(failover_items={}, removals={})
        self.damages_next_deletion = False
        self.journal_during_save = None
        self._clock = clock
        self._on_change = on_change
        self._copies = {}
        self._deleted = {}
        """By class, the deleted resource whose data only the copy has."""
        self.on_lost_copy = lambda *_: None
        self.on_skipped_deletion = lambda *_: None
        self._saved_removals = set()
        """The tombstones that were pending when the page's last copy was saved."""
        self._interrupted_removals = set()
        """What `_saved_removals` was at the last restart."""
        self._faults = {}
        self._late_calls = {}
        self._slow_calls = {}
        self._task = None
        self._slow_call_begun = None
        self._options = dict.fromkeys(CLASSES, "first")
        self._removed_file = None
        self._listed = dict(resources)
        self._listed_at = dict.fromkeys(CLASSES, clock())
        self._hidden_until = dict.fromkeys(CLASSES, -math.inf)
        self._absences = Absences()
        self._start({})

    @property
    def is_actor(self):
        return self.number < 0

    @property
    def node(self):
        node_id = self.name if self.is_actor else f"id{self.number}"
        given_up = self.convergence.given_up() if self.is_online else {}
        return Node(node_id, self.name, self.is_online, given_up, labels=self.labels)

    # --- the node ---

    def _start(self, records):
        self.convergence = Convergence(records, self._new_class, self.observe)
        self._assignment = None
        self._plan_at = {}
        self.wake_at = math.inf

    @property
    def saved_journal(self):
        return encode_records(self.convergence.workload.records)

    def restart(self, journal=None):
        """Start again with the present journal, or with an earlier one. The controllers keep their copies."""
        self.cancel_slow_calls()
        self._interrupted_removals = self._saved_removals
        self._start(decode_records(journal or self.saved_journal))

    def _new_class(self):
        return DeclaredClass(1, self.name, lambda failures: failures * 2)

    def assign(self, assignment):
        if assignment != self._assignment:
            self._assignment = assignment
            self._plan_at = {}
            self.wake_at = -math.inf
            self.convergence.assign(self._clock(), self.name, assignment, self._clock(), {})

    async def declared_preview(self, before, after, actor=""):
        preview = previews.NodePreview(self, self.convergence.workload, self._new_class, self.name)
        return await preview.list_changes(before, after)

    async def note_declined(self, name):
        """Pass on that a deletion is skipped because of a restart. The real function makes `--wait` fail."""
        notes = [record.note for record in self.convergence.workload.records.get("Page", {}).values()]
        if name in self._interrupted_removals and f"stays: {FORGOTTEN_ATTEMPT.explanation}" in notes:
            self.on_skipped_deletion(self, "Page")

    async def run(self):
        """Plan each class that is due, and take one step of the turn."""
        self._finish_late_calls()
        await self._finish_slow_calls()
        for cls in filter(self._absences.is_in_doubt, self.resources):
            self._discover(cls)
        classes = self.convergence.workload.classes
        for cls, declared in classes.items():
            while self._needs_plan(cls):
                await self._reconcile_until_slow_call(cls, declared)
        step = self.convergence.step(self._clock())
        if step.report:
            turn, outcome = step.report
            self.report = Report(turn.id, outcome.failed, outcome.message, outcome.is_final, tuple(outcome.absent))
        self.selected = list_selected(self.convergence.workload, self.selected)
        look_at = self._absences.next_look_at(self._clock()) or math.inf
        plan_at = [at for cls, at in self._plan_at.items() if cls not in self._slow_calls]
        returns_at = [call[0] for call in (*self._late_calls.values(), *self._slow_calls.values())]
        self.wake_at = min(step.next_at, look_at, *plan_at, *returns_at)
        if any(map(self._needs_plan, classes)):
            self.wake_at = -math.inf

    def _needs_plan(self, cls):
        is_due = self.convergence.workload.classes[cls].needs_plan or self._plan_at.get(cls, -math.inf) <= self._clock()
        return is_due and cls not in self._slow_calls

    async def _reconcile_until_slow_call(self, cls, declared):
        if Fault.SLOW not in self._faults.get(cls, ()):
            await self._reconcile(cls, declared)
            return
        self._task = asyncio.create_task(self._reconcile(cls, declared))
        await self._await_end_or_slow_call()

    async def _await_end_or_slow_call(self):
        self._slow_call_begun = asyncio.get_running_loop().create_future()
        await asyncio.wait([self._task, self._slow_call_begun], return_when=asyncio.FIRST_COMPLETED)
        if self._task.done():
            self._task.result()

    async def _reconcile(self, cls, declared):
        observation = await self.observe_with_secrets(cls, declared)
        work = self.convergence.plan(self._clock(), cls, observation)
        calls = change_sender.ChangeSender(cls, declared, self, [])
        if work.undos:
            await calls.undo(*work.undos)
        elif work.due:
            (name,) = work.due
            change = PlannedChange(declared, name, assess(declared, declared.entries[name], observation))
            if await calls.save([change], observation):
                change.begin(self._clock(), observation)
                await calls.send([change], observation, "")
        self._plan_at[cls] = -math.inf if work.undos or work.due else work.next_at or math.inf
        if work.discover_since is not None:
            self._discover(cls)

    # --- listings ---

    def hide(self, cls, seconds):
        """Have the listings of a class come back empty for less than its `settle` time, beginning with one now."""
        if CLASSES[cls].settle and not self._absences.is_in_doubt(cls):
            self._hidden_until[cls] = self._clock() + seconds
            self._discover(cls)
            self.wake_at = -math.inf

    def use(self, cls):
        """Add data to a resource, which no listing shows."""
        self.resources[cls] = self.resources[cls]._replace(data=f"used at {self._clock():.4f}")

    def write(self, cls, stored):
        """Replace a resource behind covey's back. The next listing shows it."""
        self.resources[cls] = stored
        self._hidden_until[cls] = -math.inf
        self._discover(cls)
        self.wake_at = -math.inf

    def switch_backend(self, cls, stored):
        """Restart a controller with options that select another backend, which has `stored`. The copies stay."""
        if cls in self._slow_calls:
            return False  # A reload waits for a running call.
        self._late_calls.pop(cls, None)
        self.has_had_fault = True
        self.uncertain_origins.add(cls)
        self._options[cls] = f"from {self._clock():.4f}"
        self._absences.forget(cls)
        self._listed[cls] = None
        self.write(cls, stored)
        return True

    def discover(self, cls, _since):
        """Discover for a plan."""
        if cls in self.resources:
            self._discover(cls)
            self.wake_at = -math.inf
        else:
            self._listed_at[cls] = self._clock()

    def _discover(self, cls):
        now = self._listed_at[cls] = self._clock()
        self._plan_at.pop(cls, None)
        found = None if now < self._hidden_until[cls] else self.resources[cls]
        if found:
            self._absences.compare(now, now, listed=[cls], missing=[])
        elif self._listed[cls]:
            self._absences.expect({cls: SETTLE_SECONDS})
            self._absences.compare(now, now, listed=[], missing=[cls])
        if not self._absences.is_in_doubt(cls):
            self._listed[cls] = found

    def _attributes(self, cls):
        listed = self._listed[cls]
        return listed and {"Path": KEY, "Content": listed.content, "Mode": listed.mode}

    def is_partly_restored(self, cls):
        declared = self.convergence.workload.classes.get(cls)
        return declared is not None and any(map(declared.is_partly_restored, declared.entries.values()))

    def is_original(self, cls, stored):
        """Return whether the controller has saved `stored`, which may be None, as the original."""
        return self._copies.get((cls, "original"), "none saved") == stored

    def accept_damaged_copies(self, cls):
        """Where a copy has only partial data, let those count as the resource's data."""
        remains = f"remains at {self._clock():.4f}"
        for place, copy in self._copies.items():
            if place[0] == cls and copy and copy.data == PARTIAL:
                self._copies[place] = copy._replace(data=remains)

    def is_outstanding(self, cls):
        return cls in self._late_calls

    def observe(self, cls):
        return Observation(
            CLASSES.get(cls),
            listed_at=self._listed_at.get(cls, -math.inf),
            attributes=lambda _: self._attributes(cls),
            is_settling=lambda _: self._absences.is_in_doubt(cls),
            is_in_doubt=lambda _: self._absences.is_in_doubt(cls),
            is_outstanding=lambda _: self.is_outstanding(cls),
            options_digest=self._options.get(cls, ""),
        )

    def observe_for(self, cls, declared):
        declared.describe(CLASSES[cls])
        declared.options_digest = self._options[cls]
        return self.observe(cls)

    async def observe_with_secrets(self, cls, declared):
        return self.observe_for(cls, declared)

    # --- the controllers ---

    async def can_undefine(self, cls):
        return True

    async def has_removal_copy(self, cls, items):
        return [self._copies.get((cls, "removal")) is not None]

    async def save(self, cls, items, point):
        if point == "removal" and (lost := self._deleted.pop(cls, None)):
            self.on_lost_copy(self, cls, lost)
        self._copies[cls, point] = self.resources[cls]
        if (cls, point) == ("Page", "removal"):
            self._saved_removals = set(self.mirror.removals)
        self.journal_during_save = self.saved_journal
        return [""]

    def break_next_calls(self, cls, faults):
        """Give each of the next calls of a class one of the `faults`. With None, it succeeds."""
        self._faults[cls] = list(faults)

    async def request(self, request):
        cls = request.cls
        if cls in self._late_calls:
            raise Retry("an earlier call is still running")
        if request.what == "undefine" and self.damages_next_deletion:
            self.damages_next_deletion = False
            self.has_had_fault = True
            self._deleted[cls] = self.resources[cls]
            self.resources[cls] = self.resources[cls]._replace(data=PARTIAL)
            raise Failed("failed halfway")
        fault = self._faults[cls].pop(0) if self._faults.get(cls) else None
        if fault is Fault.SLOW:
            await self._be_slow(cls)
        elif fault:
            self.has_had_fault = True
            self._hidden_until[cls] = -math.inf  # An empty listing would confirm a removal.
        result = self._carry_out(request, self.resources[cls])
        if fault in (Fault.LATE, Fault.HALFWAY) and request.what == "define":
            self.uncertain_origins.add(cls)
        if fault is Fault.LATE:
            self._late_calls[cls] = (self._clock() + LATE_SECONDS, result)
            raise Timeout("timed out")
        self._absences.forget(cls)
        if fault is Fault.HALFWAY:
            self._store(cls, self._do_half(request, result))
            self._listed[cls] = self.resources[cls]
            raise Failed("failed halfway")
        self._listed[cls] = result
        if fault is not Fault.NO_EFFECT or _look_alike(result, self.resources[cls]):
            self._store(cls, result)
        return SimpleNamespace(attributes=self._attributes(cls), age_s=0.0 if result else None)

    def _do_half(self, request, result):
        """Return the resource after a call that should have made it `result`. A removal has its whole effect."""
        before = self.resources[request.cls]
        if request.what in ("define", "set"):
            return result._replace(content=PARTIAL)
        # The controller of files restores a file in one step.
        lacks_data = result and not before and request.cls != "File"
        return result._replace(data=PARTIAL) if lacks_data else result

    async def _be_slow(self, cls):
        self._slow_calls[cls] = SlowCall(self._clock() + SLOW_SECONDS, asyncio.Event(), self._task)
        self._slow_call_begun.set_result(None)
        await self._slow_calls[cls].has_returned.wait()

    async def _finish_slow_calls(self):
        for cls, call in list(self._slow_calls.items()):
            if call.returns_at <= self._clock():
                del self._slow_calls[cls]
                call.has_returned.set()
                self._task = call.task
                await self._await_end_or_slow_call()

    def cancel_slow_calls(self):
        """End the running calls before they have taken effect."""
        for call in self._slow_calls.values():
            call.task.cancel()
        self._slow_calls = {}

    def _finish_late_calls(self):
        for cls, (returns_at, result) in list(self._late_calls.items()):
            if returns_at <= self._clock():
                del self._late_calls[cls]
                self._store(cls, result)
                self._hidden_until[cls] = -math.inf
                self._discover(cls)

    def _store(self, cls, after):
        before = self.resources[cls]
        self.resources[cls] = after
        if cls == "File" and before and after is None:
            self._removed_file = before
        copy = self._copies.get((cls, "removal"))
        if cls == "Page" and copy and before and before.data == copy.data and after is None:
            self._deleted[cls] = copy
        elif copy and after and after.data == copy.data:
            self._deleted.pop(cls, None)
        self._on_change(self, cls, before, after)

    def _carry_out(self, request, stored):
        if request.what == "undefine":
            return None
        if request.what == "restore":
            return self._copies[request.cls, request.action]
        if request.what == "define" and request.cls == "File":
            stored = self._removed_file or Stored("", "644", "")  # A file returns with the mode that it had.
        elif request.what == "define":
            stored = Stored("", "644", f"written at {self._clock():.4f}")  # This resets an existing resource.
        elif stored is None:
            raise Failed("it does not exist")
        values = request.values
        return Stored(values.get("Content", stored.content), values.get("Mode", stored.mode), stored.data)
