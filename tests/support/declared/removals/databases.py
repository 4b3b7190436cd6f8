"""A host with databases, their controller, and a client that writes to each one at every opportunity.

The host tells its `Ledger` what happens to the rows, and knows nothing of what covey may do.
"""

import itertools
import math
from dataclasses import dataclass, field
from enum import Enum, auto
from types import SimpleNamespace

from covey.components.management.declared.node.state.entries import Observation
from covey.components.resources.local.absences import Absences
from covey.components.resources.local.settling import RecentChanges
from covey.controllers.schema.classes import CLUSTER_SCOPE, resource_id
from covey.errors import Busy, Failed, ResourceStays, Retry, ServiceDied, Timeout

from support.declared.removals.node import HORIZON_SECONDS, ModelledNode

KEYS = ("a", "b")
LATE_SECONDS = 12.0
MAX_FAILURES = 6
DISCOVERY_SECONDS = 30.0
"""How long a change stays unlisted if nothing asks for a discovery."""

REJECTED = "rejected"
"""A content that the controller does not accept."""
UNHEALTHY = "unhealthy"
"""A content with which the check fails."""


class Fault(Enum):
    """How a deletion or a restoration goes wrong."""

    REFUSED = auto()
    HALFWAY = auto()
    """It fails after it has deleted or restored half of the rows."""
    FAILS_AT_END = auto()
    LATE = auto()
    """It times out, keeps running, and succeeds later."""
    LATE_HALFWAY = auto()
    TIMED_OUT = auto()
    """It times out, and is ended halfway."""
    DIED = auto()
    """The controller exits halfway."""
    NO_EFFECT = auto()
    RETRY = auto()
    RETRY_HALFWAY = auto()
    """A restoration creates the database, and then asks for a retry. Any other call does nothing before that."""
    DECLINED = auto()
    UNAVAILABLE = auto()
    """The controller is not running, so the call never begins."""
    SLOW = auto()


_ERRORS = {
    Fault.REFUSED: lambda: Failed("a client is connected"),
    Fault.HALFWAY: lambda: Failed("it has failed halfway"),
    Fault.FAILS_AT_END: lambda: Failed("it has failed at its end"),
    Fault.LATE: lambda: Timeout("it has timed out"),
    Fault.LATE_HALFWAY: lambda: Timeout("it has timed out"),
    Fault.TIMED_OUT: lambda: Timeout("it has timed out"),
    Fault.RETRY_HALFWAY: lambda: Retry("the connection is lost"),
    Fault.DIED: lambda: ServiceDied("the controller has exited"),
}
_ENDS_HALFWAY = (Fault.HALFWAY, Fault.LATE_HALFWAY, Fault.TIMED_OUT, Fault.DIED, Fault.RETRY_HALFWAY)


@dataclass
class Database:
    """No listing shows the `rows`, or that a restoration has left it incomplete."""

    content: str
    rows: set[int] = field(default_factory=set)
    is_incomplete: bool = False


class DatabaseHost(ModelledNode):
    """`databases` is by key, and `copies` by key and point. A copy of None says that there was no database."""

    def __init__(self, number, name, clock, description, ledger, found):
        super().__init__(number, name, {}, clock)
        self.description = description
        self.databases = {key: Database("found") for key in found}
        self.copies = {}
        self.faults = {"undefine": [], "restore": []}
        """What goes wrong with the next calls. With None, one succeeds."""
        self.failing_saves = 0
        self.failing_journal_writes = 0
        self._ledger = ledger
        self._row_numbers = itertools.count()
        self._interruption = None
        self._points_left = 0
        self._has_ignored_call = False
        self._late_calls = {}
        """By key, when the call that has timed out ends, and what is left to do."""
        self._keys = {resource_id(node, {"Path": key}): key for key in KEYS for node in (CLUSTER_SCOPE, 1)}
        self._hidden_until = -math.inf
        self._absences = Absences()
        self._recent = RecentChanges()
        self._listed = {}
        self._discover()
        self.write_rows()

    def back_off(self, failures):
        """Retries end after some time, so that the host settles although a content is rejected."""
        return super().back_off(failures) if failures < MAX_FAILURES else 2 * HORIZON_SECONDS

    def write_rows(self):
        for database in self.databases.values():
            database.rows.add(next(self._row_numbers))

    def restart(self, earlier_journal=None):
        """A call that has timed out ends with its controller."""
        self._ledger.note_restart(self)
        self._late_calls = {}
        self._recent = RecentChanges()
        super().restart(earlier_journal)
        self._hidden_until = -math.inf
        self._absences = Absences()
        self._listed = {}
        self._discover()

    # --- faults ---

    def interrupt(self, points, interruption):
        """Call `crash` or `pause` after some points: before and after each call, and each write of the journal."""
        self._points_left = points
        self._interruption = interruption

    def repair(self):
        self.faults = {"undefine": [], "restore": []}
        self.failing_saves = self.failing_journal_writes = 0
        self._interruption = None

    async def _pass_point(self, may_pause=True):
        self.write_rows()
        if self.has_crashed:
            await self.crash()
        if self._interruption is None or (self._interruption == self.pause and not may_pause):
            return
        self._points_left -= 1
        if self._points_left < 0:
            interruption, self._interruption = self._interruption, None
            await interruption()
            self.write_rows()

    async def write_journal(self, data):
        await self._pass_point(may_pause=False)
        if self.failing_journal_writes:
            self.failing_journal_writes -= 1
            return "No space left on device"
        self.saved_journal = data
        return ""

    # --- listings ---

    def hide(self, seconds):
        """Have the listings come back empty for less than the class's `settle` time, beginning with one now."""
        if self._has_ignored_call:
            return  # An empty listing would confirm a deletion that has had no effect.
        if self.description.settle and not any(map(self._absences.is_in_doubt, KEYS)):
            self._hidden_until = self._clock() + seconds
            self._discover()

    @property
    def is_hiding(self):
        return self._clock.time < self._hidden_until

    def discover(self, _cls, _since):
        self._discover()

    def _discover(self):
        now = self._listed_at = self._clock()
        self.wake()
        found = {} if now < self._hidden_until else self._list_databases()
        if self.description.settle:
            for key in self._recent.compare(now, found.get):
                found.pop(key, None)
                found |= {key: self._listed[key]} if key in self._listed else {}
            missing = self._listed.keys() - found.keys()
            self._absences.expect(dict.fromkeys(missing, self.description.settle))
            self._absences.compare(now, now, found, missing)
            found |= {key: self._listed[key] for key in missing if self._absences.is_in_doubt(key)}
        self._listed = found

    def _list_databases(self):
        return {key: {"Path": key, "Content": each.content} for key, each in self.databases.items()}

    def observe(self, _cls):
        return Observation(
            self.description,
            listed_at=self._listed_at,
            attributes=lambda each: self._listed.get(self._keys[each]),
            is_settling=lambda each: self._is_settling(self._keys[each]),
            is_in_doubt=lambda each: self._absences.is_in_doubt(self._keys[each]),
            is_outstanding=lambda each: self._keys[each] in self._late_calls,
        )

    def _is_settling(self, key):
        return self._recent.is_settling(key) or self._absences.is_in_doubt(key)

    def _expect(self, key, attributes):
        if self.description.settle:
            self._recent.expect(self._clock(), key, attributes, self.description.settle)

    def advance_backend(self):
        self.write_rows()
        is_due = self.next_backend_event() <= self._clock.time
        for key, (ends_at, finish) in list(self._late_calls.items()):
            if ends_at <= self._clock.time:
                del self._late_calls[key]
                finish()
        if is_due:
            self._discover()

    def next_backend_event(self):
        times = [ends_at for ends_at, _ in self._late_calls.values()]
        if self.description.settle:
            times += filter(None, (each.next_look_at(self._listed_at) for each in (self._absences, self._recent)))
        if self._listed != self._list_databases():
            times.append(self._listed_at + DISCOVERY_SECONDS)
        return min(times, default=math.inf)

    # --- the controller ---

    def perform(self, _job):
        declared = {entry["values"]["Path"] for entry in self.mirror.declarations.values()} & self.databases.keys()
        return "it is unhealthy" if any(self.databases[key].content == UNHEALTHY for key in declared) else ""

    async def has_removal_copy(self, cls, items):
        return [self.copies.get((item.key["Path"], "removal")) is not None for item in items]

    async def save(self, cls, items, point):
        permits = {item.key["Path"]: self._ledger.find_removal(self, item.key["Path"]) for item in items}
        return [await self._save(key, point, permit) for key, permit in permits.items()]

    async def _save(self, key, point, permit):
        await self._pass_point()
        if self.failing_saves:
            self.failing_saves -= 1
            return "the disk is full"
        database = self.databases.get(key)
        copy = database and Database(database.content, set(database.rows), database.is_incomplete)
        self._ledger.note_save(self, key, point, copy, permit)
        self.copies[key, point] = copy
        await self._pass_point()
        return ""

    async def request(self, request):
        key = request.values["Path"] if request.what == "define" else self._keys[request.id]
        self.fates.note_call(request, key)
        if key in self._late_calls:
            raise Retry("an earlier call is still running")
        if request.what in ("define", "set"):
            await self._configure(request, key)
        elif not await self._delete_or_restore(request, key):
            return self._respond(key, self.copies[key, request.action] if request.what == "restore" else None)
        return self._respond(key, self.databases.get(key))

    def _respond(self, key, database):
        attributes = database and {"Path": key, "Content": database.content}
        self._absences.forget(key)
        self._listed.pop(key, None)
        self._listed |= {key: attributes} if attributes else {}
        self._expect(key, attributes)
        return SimpleNamespace(attributes=attributes or {"Path": key}, age_s=0.0 if attributes else None)

    async def _configure(self, request, key):
        await self._pass_point()
        content = request.values["Content"]
        if content == REJECTED:
            raise Failed("the content is not valid")
        if (request.what == "define") == (key in self.databases):
            raise Failed("it exists" if key in self.databases else "it does not exist")
        self._ledger.note_configuration(self, key)
        self.databases.setdefault(key, Database(content)).content = content
        await self._pass_point()

    async def _delete_or_restore(self, request, key):
        """Return whether the call has had its effect."""
        if self.has_crashed:
            await self.crash()
        copy = self.copies[key, request.action] if request.what == "restore" else None
        faults = self.faults["restore" if copy else "undefine"]
        fault = faults.pop(0) if faults else None
        if fault is Fault.RETRY or (fault is Fault.RETRY_HALFWAY and (not copy or key in self.databases)):
            raise Retry("the server is starting", after=2.0)
        if fault is Fault.UNAVAILABLE:
            raise Busy("the controller is not running", unavailable=True)
        if fault is Fault.DECLINED:
            self._ledger.note_declined(self, key)
            raise ResourceStays("it is not covey's to change")
        attempt = self._ledger.begin_attempt(self, key, request.action if request.what == "restore" else "", copy)
        self._hidden_until = -math.inf  # An empty listing would confirm a removal.
        await self._pass_point()
        if fault is Fault.SLOW:
            await self.pause()
        if fault is Fault.NO_EFFECT and (copy is None or key not in self.databases):  # Nothing could notice another.
            self._has_ignored_call = True
            return False
        if fault in (Fault.LATE, Fault.LATE_HALFWAY):
            self._late_calls[key] = (self._clock() + LATE_SECONDS, lambda: self._act(attempt, key, copy, fault))
        elif fault is not Fault.REFUSED:
            self._do_first_half(attempt, key, copy)
            await self._pass_point()
            if fault not in _ENDS_HALFWAY:
                self._do_second_half(attempt, key, copy)
        await self._pass_point()
        if fault is Fault.RETRY_HALFWAY:
            self._ledger.note_retry(attempt)
        if fault in _ERRORS:
            if request.what == "undefine":
                self._expect(key, None)
            raise _ERRORS[fault]()
        self._ledger.note_success(attempt)
        return True

    def _act(self, attempt, key, copy, fault):
        self._do_first_half(attempt, key, copy)
        self.write_rows()
        if fault not in _ENDS_HALFWAY:
            self._do_second_half(attempt, key, copy)

    def _do_first_half(self, attempt, key, copy):
        """Delete half of the rows, or replace the database by one with half of the copy's."""
        if database := self.databases.get(key):
            rows = set(database.rows if copy else sorted(database.rows)[::2])
            self._ledger.note_destruction(attempt, rows)
            database.rows -= rows
        if copy:
            self.databases[key] = Database(copy.content, set(sorted(copy.rows)[1::2]), is_incomplete=True)

    def _do_second_half(self, attempt, key, copy):
        if copy:
            self.databases[key].rows |= copy.rows
            self.databases[key].is_incomplete = False
        elif database := self.databases.pop(key, None):
            self._ledger.note_destruction(attempt, database.rows)
