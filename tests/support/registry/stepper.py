"""Registry servers that a test steps by hand: one message, timer, sync or crash at a time, with all invariants checked.

Each server has its own clock, and a message stays in `network` until the schedule delivers or drops it. A step that is
impossible raises `ScheduleError`, which is not an assertion: a mutant must be caught by what it does, and not by a
schedule that no longer applies.
"""

from random import Random
from typing import Any, NamedTuple

import msgspec
from covey.bus.machine import Address, Asked, Effect, Notify, Persist, Received, Reply, Send
from covey.components.registry import messages
from covey.components.registry.machine import RegistryMachine
from covey.components.registry.raft import membership, peer_messages
from covey.components.registry.raft.replay import recover
from covey.components.registry.raft.states import State
from covey.components.registry.settings import Settings
from covey.components.registry.state import entries, records
from covey.errors import CoveyError, NotPrimary

from support.registry.cluster import initial_snapshot
from support.registry.invariants import InvariantChecker
from support.registry.reference_model import ReferenceModel
from support.registry.results import to_plain
from support.registry.simulated_disk import CORRUPT_LOG, ReplicaDisk

SERVICE = "registry"
SETTINGS = Settings(
    spare_batch_seconds=0.0,
    append_bytes=1,
    snapshot_interval_bytes=1 << 30,
    snapshot_chunk_bytes=1 << 20,
    max_promotion_lag=4,
)
MAX_MESSAGES_TO_SETTLE = 3000


class ScheduleError(LookupError):
    """The schedule cannot be run: a message is not in flight, or a server is not in the required state."""


class InFlight(NamedTuple):
    """A message in flight."""

    source: int
    to: int
    message: Any


class ScriptedRandom:
    """Always draws the longest timeout, so that only the schedule decides, until `randomize` is set."""

    def __init__(self) -> None:
        self.randomize = False
        self._random = Random(1)
        self._draws = 0

    def uniform(self, a: float, b: float) -> float:
        """Return a number in a range."""
        return self._random.uniform(a, b) if self.randomize else b

    def getrandbits(self, k: int) -> int:
        """Return a number that was not returned before."""
        self._draws += 1
        return 1000 + self._draws


class Stepper:
    """Servers 1, 2 and so on, followed by spare servers without replicas. All are running, and none leads yet."""

    def __init__(
        self,
        servers: int = 3,
        spares: int = 0,
        *,
        settings: Settings = SETTINGS,
        generation: int = 0,
        old: int = 0,
        group: bool = True,
    ) -> None:
        self.settings, self.group = settings, group
        self.voters = list(range(1, servers + 1))
        self.server_nodes = list(range(1, servers + spares + 1))
        snapshot = initial_snapshot(self.voters, self.server_nodes, generation)
        self.model = ReferenceModel(snapshot, settings.max_request_ids)
        self.requests: dict[int, Any] = {}
        self.responses: dict[int, Any] = {}
        self.checker = InvariantChecker(self.model, self.requests)
        self.network: list[InFlight] = []
        self.cuts: set[tuple[int, int]] = set()
        self.manual_sync: set[int] = set()  # The servers whose disks sync only when the schedule says so.
        self.machines: dict[int, Any] = {}
        self.disks: dict[int, ReplicaDisk] = {}
        self.clock: dict[int, float] = {}
        self.random = ScriptedRandom()
        self.snapshots: list[bytes] = []
        for number in self.server_nodes:
            disk = self.disks[number] = ReplicaDisk(Random(number))
            self.checker.add_disk(number, disk)
            self.clock[number] = 1000.0 * number
            if number in self.voters:
                initial = (
                    initial_snapshot(self.voters, self.server_nodes, generation - 1, "old")
                    if number == old
                    else snapshot
                )
                for record in (records.encode_hard_state(1), initial):
                    disk.make_durable(record)
            self.start(number)

    # --- servers ---

    def start(self, number: int) -> None:
        """Start a server from its disk. Its group forms at once, unless the stepper has `group=False`."""
        self.checker.on_start(number)
        recovered = recover(self.disks[number].load(), self.settings)
        self.machines[number] = RegistryMachine(number, recovered, self.settings, self.random)
        self.step(number)
        if self.group:
            self.step(number, messages.GroupFormed())

    def crash(self, number: int, surviving_records: int = 0) -> None:
        """Stop a server. Only the first `surviving_records` of its unsynced records become durable."""
        disk = self.disks[number]
        unsynced = [data for _, batch in disk.pending for data in batch]
        for data in unsynced[:surviving_records]:
            disk.make_durable(data)
        disk.pending = []
        del self.machines[number]

    def restart(self, number: int, surviving_records: int = 0) -> None:
        """Crash a server and start it again."""
        self.crash(number, surviving_records)
        self.start(number)

    def damage(self, number: int) -> None:
        """Crash a server, corrupt its replica and start it again."""
        self.crash(number)
        self.disks[number].corrupt(CORRUPT_LOG)
        self.start(number)

    def raft(self, number: int) -> Any:
        """Return a server's `Raft` object."""
        return self.machines[number].raft

    def is_leader(self, number: int) -> bool:
        """Whether a server considers itself the leader."""
        return number in self.machines and self.raft(number).is_leader

    def commit_index(self, number: int) -> int:
        """Return a server's commit index."""
        index: int = self.raft(number).log.commit_index
        return index

    def last_index(self, number: int) -> int:
        """Return the index of the newest entry of a server's log in memory."""
        index: int = self.raft(number).log.last_index
        return index

    def durable_index(self, number: int) -> int:
        """Return the index of the newest entry on a server's disk."""
        return self.disks[number].replica.last_index

    # --- steps ---

    def step(self, number: int, event: Any = None) -> None:
        """Give a server one input. Its writes are synced at once, unless it is in `manual_sync`."""
        machine = self.machines[number]
        effects: list[Effect] = machine.step(self.clock[number], event)
        machine.check_invariants()
        self.checker.step(number, machine, event, effects)
        snapshots: list[bytes] = []
        for effect in effects:
            if isinstance(effect, Send):
                if (number, effect.to.node) not in self.cuts:
                    self.network.append(InFlight(number, effect.to.node, effect.message))
            elif isinstance(effect, Persist):
                self.disks[number].pending.append((effect.number, effect.data))
            elif isinstance(effect, Reply):
                assert effect.request not in self.responses, f"request {effect.request} was answered twice"
                self.responses[effect.request] = to_plain(effect.result)
            elif isinstance(effect, Notify) and effect.what == "snapshot":
                snapshots.append(bytes(effect.body))
        if number not in self.manual_sync:
            self.sync(number)
        for snapshot in snapshots:
            self.disks[number].write_local_snapshot(snapshot)
            self.snapshots.append(snapshot)
            self.step(number, messages.SnapshotWritten(records.index_of(snapshot)))

    def sync(self, number: int, count: int = 1 << 30) -> None:
        """Complete a server's next `count` writes, one at a time."""
        disk = self.disks[number]
        while disk.pending and count:
            count -= 1
            self.step(number, disk.sync(disk.pending[0][0]))

    # --- time ---

    def expire_election_timer(self, number: int) -> None:
        """Advance a server's clock to its election timeout."""
        self.clock[number] = max(self.clock[number], self.raft(number).election.deadline)
        self.step(number)

    def forget_leader_contact(self, number: int) -> None:
        """Advance a server's clock until it would vote for another candidate, without firing its own timer."""
        raft = self.raft(number)
        self.clock[number] = max(self.clock[number], raft.election.leader_seen_at + self.settings.min_election_seconds)

    def send_heartbeat(self, number: int) -> None:
        """Advance the leader's clock to its next heartbeat."""
        if not self.is_leader(number):
            raise ScheduleError(f"{number} does not lead")
        self.clock[number] = max(self.clock[number], self.raft(number).leadership._next_heartbeat_at)
        self.step(number)

    def wait(self, number: int, seconds: float) -> None:
        """Advance one server's clock and run its timers."""
        end = self.clock[number] + seconds
        while (deadline := self.machines[number].deadline) is not None and deadline <= end:
            self.clock[number] = max(self.clock[number], deadline)
            self.step(number)
        self.clock[number] = end

    # --- messages ---

    def in_flight(self, source: int = 0, to: int = 0, kind: Any = object) -> list[InFlight]:
        """Return the matching messages in flight, oldest first. Node 0 matches any."""
        return [
            item
            for item in self.network
            if source in (0, item.source) and to in (0, item.to) and isinstance(item.message, kind)
        ]

    def intercept(self, source: int, to: int, kind: Any = object, at: int = 0) -> InFlight:
        """Remove and return the oldest matching message, or with `at=-1` the newest."""
        matching = self.in_flight(source, to, kind)
        if not matching:
            raise ScheduleError(f"no {kind.__name__} is in flight from {source} to {to}")
        self.network.remove(matching[at])
        return matching[at]

    def inject(self, item: InFlight) -> None:
        """Deliver a message, whether or not it is still in flight."""
        if item.to in self.machines:
            message = msgspec.msgpack.decode(msgspec.msgpack.encode(item.message), type=peer_messages.PeerMessage)
            self.step(item.to, Received(Address(SERVICE, item.source), message))

    def deliver(self, source: int, to: int, kind: Any = object, at: int = 0) -> InFlight:
        """Remove a message from the network and deliver it."""
        item = self.intercept(source, to, kind, at)
        self.inject(item)
        return item

    def drop(self, source: int = 0, to: int = 0, kind: Any = object) -> None:
        """Lose all matching messages."""
        dropped = self.in_flight(source, to, kind)
        self.network = [item for item in self.network if item not in dropped]

    def deliver_all(self, *servers: int) -> None:
        """Deliver the messages between these servers in order, until there are none."""
        among = servers or tuple(self.server_nodes)
        for _ in range(MAX_MESSAGES_TO_SETTLE):
            item = next(
                (candidate for candidate in self.network if candidate.source in among and candidate.to in among), None
            )
            if item is None:
                return
            self.network.remove(item)
            self.inject(item)
        raise AssertionError(f"INV-32: more than {MAX_MESSAGES_TO_SETTLE} messages between {among}, without settling")

    # --- compound steps ---

    def elect(self, number: int, *voters: int) -> int:
        """Elect a server with these votes, unknown to the others, and return its term. A leader steps down first."""
        if self.is_leader(number):
            self.wait(number, 2 * self.settings.max_election_seconds)
            self.drop(number)
        self.drop(number, 0, peer_messages.PreVote | peer_messages.RequestVote)
        for _ in range(6):
            for voter in voters:
                self.forget_leader_contact(voter)
            self.expire_election_timer(number)
            for request_type, response_type in (
                (peer_messages.PreVote, peer_messages.PreVoteResponse),
                (peer_messages.RequestVote, peer_messages.RequestVoteResponse),
            ):
                for voter in voters:
                    if self.in_flight(number, voter, request_type):
                        self.deliver(number, voter, request_type, -1)
                        self.deliver(voter, number, response_type, -1)
            self.drop(number, 0, peer_messages.PreVote | peer_messages.RequestVote)
            if self.is_leader(number):
                term: int = self.raft(number).current_term
                return term
        raise ScheduleError(f"{number} is not elected by {voters}: {self.machines[number].state}")

    def try_elect(self, number: int, *voters: int) -> bool:
        """Try to get a server elected by these."""
        try:
            return bool(self.elect(number, *voters))
        except ScheduleError:
            return False

    def start_election(self, number: int, *voters: int) -> None:
        """Make a server a candidate with these pre-votes, and leave its vote requests in flight."""
        for voter in voters:
            self.forget_leader_contact(voter)
        self.expire_election_timer(number)
        for voter in voters:
            self.deliver(number, voter, peer_messages.PreVote, -1)
            self.deliver(voter, number, peer_messages.PreVoteResponse, -1)
        self.drop(number, 0, peer_messages.PreVote)
        if self.machines[number].state is not State.CANDIDATE:
            raise ScheduleError(f"{number} is not a candidate: {self.machines[number].state}")

    def establish_leader(self, number: int = 1) -> None:
        """Elect a server, enable writes and let all followers catch up."""
        self.elect(number, *(other for other in self.voters if other != number))
        self.deliver_all()
        self.send_heartbeat(number)
        self.deliver_all()
        if self.machines[number].state is not State.WRITABLE_LEADER:
            raise ScheduleError(f"{number} did not enable writes: {self.machines[number].state}")

    def submit(self, number: int, request: Any) -> int:
        """Send a request to a server, and return its number, which is its key in `responses`."""
        request_number = len(self.requests) + 1
        self.requests[request_number] = request
        self.step(number, Asked(request_number, request))
        if self.machines[number].deadline == 0.0:  # End the event loop iteration, which sends the batch.
            self.step(number)
        return request_number

    def put(self, number: int, value: Any, request_id: str = "", key: str = "/app/a", since: int = 0) -> int:
        """Submit a write and return its request number."""
        request_id = request_id or f"r{len(self.requests) + 1}"
        put = messages.Transact(request_id, (), (messages.Operation("put", key, value),), since=since)
        return self.submit(number, put)

    def read(self, number: int, key: str = "/app/a") -> int:
        """Submit a linearizable read and return its request number."""
        return self.submit(number, messages.Get(key))

    def change_servers(self, number: int, server: int, change: Any = "define") -> int:
        """Submit a membership change and return its request number."""
        request_id = f"c{len(self.requests) + 1}"
        return self.submit(number, messages.ChangeServers(request_id, change, server))

    def error_of(self, request: int) -> CoveyError:
        """Return the error of a request that must have failed."""
        response = self.responses.get(request)
        assert isinstance(response, CoveyError), f"not refused: {self.requests[request]} got {response}"
        return response

    def result_of(self, request: int) -> Any:
        """Return the result of a request that must have succeeded."""
        response = self.responses.get(request)
        assert response is not None, f"not answered: {self.requests[request]}"
        assert not isinstance(response, CoveyError), f"refused: {self.requests[request]} got {response}"
        return response

    def has_unknown_outcome(self, request: int) -> bool:
        """Whether a write was redirected to the next primary although it may have been applied."""
        response = self.responses.get(request)
        return isinstance(response, NotPrimary) and bool(response.details.get("in_doubt"))

    # --- running freely ---

    def run(self, seconds: float, step: float = 0.02, done: Any = None) -> float:
        """Run all clocks and deliver all messages, until `done()` if given. Return the elapsed time."""
        self.random.randomize = True
        for iteration in range(int(seconds / step)):
            if done is not None and done():
                return iteration * step
            for number in list(self.machines):
                self.clock[number] += step
                deadline = self.machines[number].deadline
                if deadline is not None and deadline <= self.clock[number]:
                    self.step(number)
            batch, self.network = self.network, []
            for item in batch:
                self.inject(item)
        return seconds

    def heal_and_settle(self, seconds: float = 30.0) -> float:
        """INV-31: remove all faults, and return the time until writes are enabled and all logs are equal."""
        self.cuts, self.manual_sync = set(), set()
        for number in self.server_nodes:
            if number not in self.machines:
                self.start(number)
            self.sync(number)
        elapsed = self.run(seconds, done=lambda: not self.unsettled_reason())
        assert not self.unsettled_reason(), f"INV-31: after {seconds:g} s without faults, {self.unsettled_reason()}"
        return elapsed

    def unsettled_reason(self) -> str:
        """Return why the servers have not converged, or an empty string."""
        leaders = [number for number in self.server_nodes if self.machines[number].state is State.WRITABLE_LEADER]
        if not leaders:
            return f"no server accepts writes: {[self.machines[number].state.value for number in self.server_nodes]}"
        log = max((self.raft(number) for number in leaders), key=lambda raft: raft.current_term).log
        if log.configuration_index > log.commit_index or log.configuration.learners:
            return "a change of the servers is in progress"
        for number in membership.all_servers(log.configuration):
            own_log = self.raft(number).log
            if self.machines[number].state is State.DAMAGED or (own_log.last_index, own_log.commit_index) != (
                log.last_index,
                log.last_index,
            ):
                state = self.machines[number].state.value
                return f"{number} is {state}, at {own_log.commit_index} of {own_log.last_index}"
            if self.machines[number].store.index < log.last_index:
                return f"{number} has a backlog"
        return ""

    def value(self, key: str = "/app/a") -> Any:
        """Return the committed value of a key."""
        return self.model.lookup(key)[0]

    def describe_log(self, number: int) -> list[str]:
        """Describe the entries of a server's log, for failure messages."""
        log = self.raft(number).log
        log_entries = (log.entry_at(index) for index in range(log.base.index + 1, log.last_index + 1))
        return [f"{entry.term}.{entry.index} {type(entry.body).__name__}" for entry in log_entries]

    def entry(self, number: int, index: int) -> entries.Entry | None:
        """Return an entry of a server's in-memory log, or None."""
        log = self.raft(number).log
        return log.entry_at(index) if log.base.index < index <= log.last_index else None
