"""A host with one resource of each class, whose modelled controllers have faults."""

import math
from enum import Enum
from types import SimpleNamespace
from typing import NamedTuple

from covey.components.management.declared.node.state.entries import Observation
from covey.components.resources.local.absences import Absences
from covey.errors import Failed, Retry, Timeout
from msgspec.structs import replace

from support.declared import hosts
from support.declared.removals.node import ModelledNode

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
    """How a call that changes a resource goes wrong."""

    NO_EFFECT = "it returns without effect"
    LATE = "it times out, keeps running, and takes effect later"
    HALFWAY = "it fails after a part of its work: see `_do_half`"
    SLOW = "it takes several seconds, in which the node goes on with everything but its class"


def _look_alike(first, second):
    """Return whether no listing can tell two resources apart. Nothing could notice that such a call has no effect."""
    return first and second and (first.content, first.mode) == (second.content, second.mode)


class Host(ModelledNode):
    """`resources` is by class. `on_change` follows each request."""

    def __init__(self, number, name, labels, clock, resources, on_change):
        super().__init__(number, name, labels, clock)
        self.resources = resources
        self.has_had_fault = False
        self.switched = set()
        """The classes whose controllers have had other options."""
        self.uncertain_origins = set()
        """The classes whose resources count as adopted, because of a failed `define` or of other options."""
        self.damages_next_deletion = False
        self.journal_during_save = None
        self._on_change = on_change
        self._copies = {}
        self._deleted = {}
        """By class, the deleted resource whose data only the copy has."""
        self.on_lost_copy = lambda *_: None
        self._faults = {}
        self._late_calls = {}
        self._options = dict.fromkeys(CLASSES, "first")
        self._removed_file = None
        self._listed = dict(resources)
        self._listed_at = dict.fromkeys(CLASSES, clock())
        self._hidden_until = dict.fromkeys(CLASSES, -math.inf)
        self._absences = Absences()

    def advance_backend(self):
        self._finish_late_calls()
        for cls in filter(self._absences.is_in_doubt, self.resources):
            self._discover(cls)

    def next_backend_event(self):
        look_at = self._absences.next_look_at(self._clock()) or math.inf
        return min([look_at, *(returns_at for returns_at, _ in self._late_calls.values())])

    # --- listings ---

    def hide(self, cls, seconds):
        """Have the listings of a class come back empty for less than its `settle` time, beginning with one now."""
        if CLASSES[cls].settle and not self._absences.is_in_doubt(cls):
            self._hidden_until[cls] = self._clock() + seconds
            self._discover(cls)

    def use(self, cls):
        """Add data to a resource, which no listing shows."""
        self.resources[cls] = self.resources[cls]._replace(data=f"used at {self._clock():.4f}")

    def write(self, cls, stored):
        """Replace a resource behind covey's back. The next listing shows it."""
        self.fates.forget()
        self.resources[cls] = stored
        self._hidden_until[cls] = -math.inf
        self._discover(cls)

    def switch_backend(self, cls, stored):
        """Restart a controller with options that select another backend, which has `stored`. The copies stay."""
        if self.is_busy(cls):
            return False  # A reload waits for a running call.
        self._late_calls.pop(cls, None)
        self.has_had_fault = True
        self.switched.add(cls)
        self.uncertain_origins.add(cls)
        self._options[cls] = f"from {self._clock():.4f}"
        self._absences.forget(cls)
        self._listed[cls] = None
        self.write(cls, stored)
        return True

    def discover(self, cls, _since):
        if cls in self.resources:
            self._discover(cls)
        else:
            self._listed_at[cls] = self._clock()

    def _discover(self, cls):
        now = self._listed_at[cls] = self._clock()
        self.wake(cls)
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

    def is_original(self, cls, stored):
        """Return whether the controller has saved `stored`, which may be None, as the original."""
        return self._copies.get((cls, "original"), "none saved") == stored

    def accept_damage(self, cls):
        """If a resource has only partial data, let those count as its data."""
        if (stored := self.resources[cls]) and stored.data == PARTIAL:
            self.resources[cls] = stored._replace(data=f"remains at {self._clock():.4f}")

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

    # --- the controllers ---

    async def has_removal_copy(self, cls, items):
        return [self._copies.get((cls, "removal")) is not None]

    async def save(self, cls, items, point):
        if point == "removal" and (lost := self._deleted.pop(cls, None)):
            self.on_lost_copy(self, cls, lost)
        self._copies[cls, point] = self.resources[cls]
        self.journal_during_save = self.saved_journal
        return [""]

    def break_next_calls(self, cls, faults):
        """Give each of the next calls of a class one of the `faults`. With None, it succeeds."""
        self._faults[cls] = list(faults)

    async def request(self, request):
        cls = request.cls
        self.fates.note_call(request, KEY)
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
            await self.pause()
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
