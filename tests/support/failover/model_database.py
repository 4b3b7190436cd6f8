"""A model of a database that does what `covey.Replicable` requires, and the judge of the writes that it acknowledges.

A log is a list of unique numbers, so two logs that have the same number at one offset are equal up to it.
"""

import copy
import itertools
from collections.abc import Callable, Generator, Iterable
from dataclasses import dataclass, field
from random import Random
from types import coroutine
from typing import Any, NamedTuple

import covey
from covey.controllers.api.replication import TIMEOUT_SECONDS


class Write(NamedTuple):
    offset: int
    row: int


@dataclass
class Data:
    """What is on a host's disk."""

    data_id: str = ""
    origin: str = ""
    term: int = 0
    timeline: int = 1
    log: list[int] = field(default_factory=list)
    shutdown: tuple[int, int] | None = None
    promoted_by_hand: bool = False

    def has(self, write: Write) -> bool:
        return len(self.log) >= write.offset and self.log[write.offset - 1] == write.row

    def leads_to(self, other: Data) -> bool:
        return not self.log or other.has(Write(len(self.log), self.log[-1]))

    def fork(self, other: Data) -> int:
        """Return the length of the part that two logs share."""
        return sum(ours == theirs for ours, theirs in zip(self.log, other.log, strict=False))


@coroutine
def sleep(seconds: float) -> Generator[float]:
    """Suspend a coroutine that the simulation runs."""
    yield seconds


class Databases:
    """All instances. With `timelines`, a promotion writes a record and begins a timeline, as in PostgreSQL."""

    def __init__(self, nodes: Iterable[str], random: Random, timelines: bool, log: Callable[[str], None]) -> None:
        self.random, self.timelines, self.log = random, timelines, log
        self.numbers = itertools.count(1)
        self.instances = {node: Database(node, self) for node in nodes}
        self.acknowledged: list[Write] = []
        self.violations: list[str] = []
        self._acknowledging_term = 0

    def new_id(self) -> str:
        return f"d{next(self.numbers)}"

    @property
    def primaries(self) -> list[Database]:
        return [each for each in self.instances.values() if each.role == "primary"]

    def acknowledge(self, primary: Database, write: Write) -> None:
        data = primary.data
        if data.term < self._acknowledging_term:
            self.violations.append(f"{primary.node} acknowledges a write after its successor has")
        elif self.acknowledged and not data.has(self.acknowledged[-1]):
            self.violations.append(f"{primary.node} serves without {len(self.missing_from(data))} acknowledged writes")
        self._acknowledging_term = max(self._acknowledging_term, data.term)
        self.acknowledged.append(write)

    def missing_from(self, data: Data) -> list[Write]:
        return [write for write in self.acknowledged if not data.has(write)]

    def give_up_all_but(self, copies: list[Data]) -> None:
        self.acknowledged = [write for write in self.acknowledged if any(data.has(write) for data in copies)]
        self._acknowledging_term = 0


class Database:
    """One instance. Its stream is `cut` by a partition; if it is `stalled`, it stays connected but stores nothing.

    One that is `hung` does nothing until it is stopped. With a `full` disk, it can only be stopped and read. A
    `slow` one does not finish a promotion, and one whose replay is `held_at` an offset stores more than it applies.
    """

    def __init__(self, node: str, databases: Databases) -> None:
        self.node, self._all = node, databases
        self.data = Data()
        self.backup = Data()
        self.description = {"replication": "synchronous"}
        self.cut = self.stalled = self.full = self.slow = False
        self.starts_as_primary = 0
        self.crash()

    # --- faults and clients ---

    def crash(self) -> None:
        self.role: Any = "stopped"
        self.hung = False
        self.recovering = ""
        self.held_at: int | None = None
        self.upstream = ""
        self.wait_for: tuple[str, ...] = ()
        self._commits: list[Write] = []

    def back_up(self) -> None:
        self.backup = copy.deepcopy(self.data)

    def replace_data(self, data: Data) -> None:
        self.crash()
        self.data = copy.deepcopy(data)
        self.data.data_id = self._all.new_id() if data.data_id else ""

    def revert(self) -> None:
        """Go back to the snapshot of the disk, whose data id is still valid."""
        self.crash()
        self.data = copy.deepcopy(self.backup)

    def promote_by_hand(self) -> None:
        self.role, self.upstream, self.wait_for = "primary", "", ("nobody",)
        self.data.promoted_by_hand = True
        self.data.timeline += 1
        self._append()

    def write(self) -> None:
        if not (self.hung or self.full or self.recovering):
            self._commits.append(self._append())

    def _append(self) -> Write:
        self.data.log.append(next(self._all.numbers))
        return Write(len(self.data.log), self.data.log[-1])

    def send(self) -> None:
        """Send the log to the replicas, and acknowledge the commits that they have confirmed."""
        if self.hung:
            return
        for replica in self._replicas:
            if not (replica.stalled or replica.hung or replica.full):
                replica.data.log += self.data.log[len(replica.data.log) :]
                replica.data.timeline = self.data.timeline
        streams = self._streams
        confirmed = min((streams.get(data_id, 0) for data_id in self.wait_for), default=len(self.data.log))
        while self._commits and self._commits[0].offset <= confirmed:
            self._all.acknowledge(self, self._commits.pop(0))

    def _reaches(self, source: Database) -> bool:
        return (
            source.role == "primary" and not (self.cut or source.cut) and self.data.origin in ("", source.data.origin)
        )

    @property
    def streaming(self) -> bool:
        """A replica connects again by itself, to whatever primary runs at the address that it was given."""
        source = self._all.instances.get(self.upstream)
        return source is not None and self._reaches(source) and self.data.leads_to(source.data)

    @property
    def _replicas(self) -> list[Database]:
        return [each for each in self._all.instances.values() if each.upstream == self.node and each.streaming]

    @property
    def _streams(self) -> dict[str, int]:
        return {replica.data.data_id: len(replica.data.log) for replica in self._replicas}

    # --- what the worker calls, as on a `covey.StandaloneResource` ---

    async def _take_time(self) -> None:
        await sleep(self._all.random.choice((0, 0, 0, 0.05, 0.15)))

    async def _require_response(self) -> None:
        if self.hung:
            await sleep(TIMEOUT_SECONDS["instance_status"])
            raise covey.Failed("it does not respond")

    async def instance_status(self) -> covey.InstanceStatus:
        await self._require_response()
        data = self.data
        status = covey.InstanceStatus(
            role=self.role,
            data_id=data.data_id,
            origin=data.origin,
            term=data.term,
            position=None if self.role == "stopped" else (data.timeline, len(data.log)),
            streaming=self.streaming,
            streams=self._streams,
            wait_for=self.wait_for,
            replayed=(self.held_at or len(data.log)) if self.role == "replica" else None,
            shutdown=data.shutdown,
            promoted_by_hand=data.promoted_by_hand,
            recovering=self.recovering,
        )
        await self._take_time()
        return status

    async def replicate(self, method: str, *arguments: Any, cancel: Any) -> None:
        """A call that has been cancelled may still take effect."""
        data = self.data
        await self._take_time()
        if method != "stop_instance":
            await self._require_response()
            if self.full:
                raise covey.Failed("the disk is full")
        if self.data is not data or (cancel.is_set() and self._all.random.random() < 0.5):
            raise covey.Failed("it was interrupted")
        while method == "promote" and self.slow:
            await sleep(0.1)
            if cancel.is_set():
                raise covey.Cancelled("it was cancelled")
        self._all.log(f"{self.node} {method} {arguments}")
        await getattr(self, f"_{method}")(*arguments)
        await self._take_time()

    def _require(self, role: str) -> None:
        if self.role != role:
            raise covey.Failed(f"it is {self.role}")

    def _source(self, primary: covey.Primary) -> Data:
        source = self._all.instances[primary.node]
        if source.hung or not self._reaches(source):
            raise covey.Failed("the primary does not respond")
        return source.data

    async def _start_instance(self) -> None:
        if not self.data.data_id:
            raise covey.Failed("it has no data")
        if self.role == "stopped":
            self.role, self.data.shutdown = "replica", None

    async def _restart_primary(self, settings: covey.PrimarySettings) -> None:
        self._require("stopped")
        self.role, self.data.shutdown = "primary", None
        self.starts_as_primary += 1
        await self._configure_primary(settings)

    async def _stop_instance(self) -> None:
        if self.role == "primary":
            self.send()
            self.data.shutdown = None if self.hung or self.recovering else (self.data.timeline, len(self.data.log))
        self.crash()

    async def _follow(self, primary: covey.Primary) -> None:
        self._require("replica")
        source = self._source(primary)
        if not self.data.leads_to(source):
            raise covey.Diverged("it has other rows", fork=self.data.fork(source))
        self.data.term, self.upstream = max(self.data.term, primary.term), primary.node

    async def _rejoin(self, primary: covey.Primary) -> None:
        self._require("stopped")
        self._source(primary)
        self.data = Data()
        await sleep(self._all.random.uniform(0, 1))
        self.replace_data(self._source(primary))
        self.data.term = primary.term

    async def _promote(self, settings: covey.PrimarySettings) -> None:
        self._require("replica")
        self.role, self.upstream, self.held_at = "primary", "", None
        await self._configure_primary(settings)
        if self._all.timelines:
            self.data.timeline += 1
            self._append()

    async def _configure_primary(self, settings: covey.PrimarySettings) -> None:
        self._require("primary")
        self.data.term, self.wait_for = max(self.data.term, settings.term), settings.wait_for
        self.data.promoted_by_hand = False
