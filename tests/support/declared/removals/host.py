"""A host with modelled controllers, under the real planner, previews and sender."""

import math
from enum import Enum
from types import SimpleNamespace
from typing import NamedTuple

from covey.components.declared.node import previews, sender
from covey.components.declared.node.changes import PlannedChange
from covey.components.declared.node.comparison import assess
from covey.components.declared.node.convergence import Convergence
from covey.components.declared.node.declared_class import DeclaredClass
from covey.components.declared.node.entries import Observation
from covey.components.declared.node.journal import decode_records, encode_records
from covey.components.declared.node.labels import list_selected
from covey.components.declared.rollouts.state import Node, Report
from covey.components.resources.local.absences import Absences
from covey.errors import Failed, Retry, Timeout
from msgspec.structs import replace

from support.declared import hosts

SETTLE_SECONDS = 5.0
LATE_SECONDS = 12.0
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
    """How the call of a removal or of a restoration goes wrong."""

    NO_EFFECT = "it returns without effect"
    LATE = "it times out, keeps running, and takes effect later"
    HALFWAY = "a removal fails after it has taken effect, and a restoration before it has written the data"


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

    monkeypatch.setattr(sender, "now", clock)
    monkeypatch.setattr(sender, "audit", return_zero)
    monkeypatch.setattr(sender, "revision_of", return_zero)
    monkeypatch.setattr(sender, "note_declined", return_zero)
    monkeypatch.setattr(sender.ChangeSender, "_is_spared", return_zero)  # No removal here comes from 0.6.0.
    monkeypatch.setattr(sender, "call_controller", lambda host, **_: host)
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
    mirror = SimpleNamespace(failover_items={})

    def __init__(self, number, name, labels, clock, resources, on_change):
        self.number = number
        self.name = name
        self.labels = labels
        self.resources = resources
        self.is_online = True
        self.selected = []
        self.report = None
        self.has_had_fault = False
        self.bus = self.runner = self
        self._clock = clock
        self._on_change = on_change
        self._copies = {}
        self._deleted = {}
        """By class, the deleted resource whose data only the copy has."""
        self.on_lost_copy = lambda *_: None
        self._faults = {}
        self._late_calls = {}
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
        return Node(
            self.name if self.is_actor else f"id{self.number}", self.name, self.is_online, {}, labels=self.labels
        )

    # --- the node ---

    def _start(self, records):
        self.convergence = Convergence(records, self._new_class, self.observe)
        self._assignment = None
        self._plan_at = {}
        self.wake_at = math.inf

    def restart(self):
        self._start(decode_records(encode_records(self.convergence.workload.records)))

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

    async def run(self):
        """Plan each class that is due, and take one step of the turn."""
        self._finish_late_calls()
        for cls in filter(self._absences.is_in_doubt, self.resources):
            self._discover(cls)
        classes = self.convergence.workload.classes
        for cls, declared in classes.items():
            while declared.needs_plan or self._plan_at.get(cls, -math.inf) <= self._clock():
                await self._reconcile(cls, declared)
        step = self.convergence.step(self._clock())
        if step.report:
            turn, outcome = step.report
            self.report = Report(turn.id, outcome.failed, outcome.message, outcome.is_final, tuple(outcome.absent))
        self.selected = list_selected(self.convergence.workload, self.selected)
        look_at = self._absences.next_look_at(self._clock()) or math.inf
        self.wake_at = min(step.next_at, look_at, *self._plan_at.values(), *(at for at, _ in self._late_calls.values()))
        if any(declared.needs_plan for declared in classes.values()):
            self.wake_at = -math.inf

    async def _reconcile(self, cls, declared):
        observation = await self.observe_with_secrets(cls, declared)
        work = self.convergence.plan(self._clock(), cls, observation)
        calls = sender.ChangeSender(cls, declared, self, [])
        if work.undos:
            await calls.undo(*work.undos)
        elif work.due:
            (name,) = work.due
            change = PlannedChange(declared, name, assess(declared, declared.entries[name], observation))
            await calls.save([change], observation)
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
        )

    def observe_for(self, cls, declared):
        declared.describe(CLASSES[cls])
        return self.observe(cls)

    async def observe_with_secrets(self, cls, declared):
        return self.observe_for(cls, declared)

    # --- the controllers ---

    async def can_undefine(self, cls):
        return True

    async def save(self, cls, items, point):
        if point == "removal" and (lost := self._deleted.pop(cls, None)):
            self.on_lost_copy(self, cls, lost)
        self._copies[cls, point] = self.resources[cls]
        return [""]

    def break_next_call(self, cls, fault):
        """Have the next call that a `Fault` concerns go wrong."""
        self._faults[cls] = fault

    async def request(self, request):
        cls = request.cls
        if cls in self._late_calls:
            raise Retry("an earlier call is still running")
        fault = self._take_fault(request)
        result = self._carry_out(request, self.resources[cls])
        if fault:
            self.has_had_fault = True
            self._hidden_until[cls] = -math.inf  # An empty listing would confirm a removal.
        if fault is Fault.LATE:
            self._late_calls[cls] = (self._clock() + LATE_SECONDS, result)
            raise Timeout("timed out")
        if fault is Fault.HALFWAY:
            self._store(cls, result._replace(data=PARTIAL) if result and not self.resources[cls] else result)
            self._absences.forget(cls)
            self._listed[cls] = self.resources[cls]
            raise Failed("failed halfway")
        self._listed[cls] = result
        self._absences.forget(cls)
        if fault is None:
            self._store(cls, result)
        return SimpleNamespace(attributes=self._attributes(cls), age_s=0.0 if result else None)

    def _take_fault(self, request):
        entry = self.convergence.workload.classes[request.cls].entry_of(request.id)
        is_removal = entry is not None and entry.action == "undefine"
        is_restoration = entry is not None and entry.action == "define" and request.what == "restore"
        if is_restoration and self._faults.get(request.cls) is Fault.NO_EFFECT:
            return None  # The model's `set`, which follows, cannot fail for a missing resource.
        return self._faults.pop(request.cls, None) if is_removal or is_restoration else None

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
        if cls == "File" and after is None:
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
        values = request.values
        return Stored(values.get("Content", stored.content), values.get("Mode", stored.mode), stored.data)
