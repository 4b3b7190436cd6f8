"""A bounded model checker for three Raft servers, a few terms and a few entries.

It explores real `Raft` objects breadth first, and skips states that it has seen. From each state, any message in flight
may arrive, and its response may arrive, stay in flight or be lost; any server may start an election; a leader may
accept a client's entry; and a limited number of times a server may crash, also after sending its messages and before
its writes are durable. When too many messages are in flight, the oldest are lost. Time is not modelled: pre-vote and
timeouts never prevent an election, which only adds behaviours.

Each state is checked for election safety, log matching, leader completeness and state machine safety. It is also
checked that no server that lacks a committed entry could win an election, which finds a bug some steps earlier.
"""

from collections import deque
from collections.abc import Iterator
from typing import Any, ClassVar, NamedTuple

from covey.bus.machine import Effect, Persist, Send
from covey.components.registry.raft import peer_messages
from covey.components.registry.raft.leader import Leadership
from covey.components.registry.raft.leader_election import Election
from covey.components.registry.raft.memory_log import Log, Position
from covey.components.registry.raft.node import Raft
from covey.components.registry.raft.replay import Recovered
from covey.components.registry.raft.states import State, Trigger
from covey.components.registry.raft.unsynced_writes import UnsyncedWrites
from covey.components.registry.settings import Settings
from covey.components.registry.state import entries, records
from covey.components.registry.state.entries import Configuration
from covey.components.registry.state.store import Store
from msgspec import structs

SERVERS = (1, 2, 3)
INITIAL_POSITION = Position(1, 1, b"the first entry.")
SETTINGS = Settings(spare_batch_seconds=0.0, append_bytes=1)


class InvariantViolation(AssertionError):
    """An invariant does not hold. The message lists the steps that lead to the state."""


class _FixedRandom:
    """Removes all randomness. Run ids need not differ, because no replica is damaged here."""

    def uniform(self, a: float, b: float) -> float:
        return a

    def getrandbits(self, k: int) -> int:
        return 7


class _NoStateMachine:
    """The model has no snapshots and no log time."""

    applied_index = 0

    def take_snapshot(self) -> Any:
        raise AssertionError("the model has no snapshots")

    def install_snapshot(self, store: Store, position: Position, size: int) -> None:
        raise AssertionError("the model has no snapshots")

    def log_time(self) -> int:
        return 0


_random, _state_machine, _empty_store = _FixedRandom(), _NoStateMachine(), Store()


class Disk(NamedTuple):
    """What is durable on one server."""

    current_term: int
    voted_for: int
    entries: tuple[bytes, ...]  # The entries after the initial one.

    def after_write(self, data: list[bytes]) -> Disk:
        """Return the disk with these records on it."""
        current_term, voted_for, log_records = self
        for item in data:
            kind = records.kind_of(item)
            if kind == records.HARD_STATE:
                hard_state = records.decode_trusted(item)
                current_term, voted_for = hard_state.term, records.decode_vote(hard_state)
            elif kind == records.TRUNCATION:
                log_records = log_records[: records.index_of(item) - INITIAL_POSITION.index]
            elif kind < records.SEGMENT:
                log_records = (*log_records, item)
        return Disk(current_term, voted_for, log_records)

    def start(self, node: int) -> Raft:
        """Return a server that starts from this disk, without knowing the commit index."""
        log = Log(INITIAL_POSITION, Configuration(SERVERS))
        for item in self.entries:
            log.append(item, records.decode_trusted(item))
        raft = Raft(node, Recovered(_empty_store, log, self.current_term, self.voted_for), SETTINGS, _random)
        raft.attach(str, _state_machine)
        return raft


class Server:
    """One server at one moment; its Raft object and disk never change once it is part of a state."""

    def __init__(self, raft: Raft, disk: Disk) -> None:
        self.raft, self.disk = raft, disk
        self.key = hash(self._key())
        self.results: dict[tuple[Packet, bool] | str, tuple[Server, list[Packet]]] = {}
        """For each input so far, the resulting server and its messages. Many states share one server."""

    def clone(self) -> Raft:
        """Return a copy of the `Raft` object that may be modified."""
        old = self.raft
        raft = object.__new__(Raft)
        raft.__dict__.update(old.__dict__)
        log, unsynced = object.__new__(Log), object.__new__(UnsyncedWrites)
        log.__dict__.update(old.log.__dict__)
        log._entries, log._configurations = list(log._entries), list(log._configurations)
        unsynced.__dict__.update(old.unsynced.__dict__)
        unsynced._writes = deque(unsynced._writes)
        raft.log, raft.unsynced, raft.effects = log, unsynced, []
        raft.election = object.__new__(Election)
        raft.election.__dict__.update(old.election.__dict__, _raft=raft, _votes=set(old.election._votes))
        if old.leadership:
            leadership = raft.leadership = object.__new__(Leadership)
            leadership.__dict__.update(old.leadership.__dict__)
            leadership._raft = raft
            leadership.followers = {
                number: structs.replace(item, inflight=list(item.inflight), window=structs.replace(item.window))
                for number, item in leadership.followers.items()
            }
        return raft

    def _key(self) -> tuple[Any, ...]:
        """Return the part of the state that affects future behaviour."""
        raft = self.raft
        leadership = raft.leadership and tuple(
            (item.next_index, item.match_index, item.probing, tuple(item.inflight))
            for item in raft.leadership.followers.values()
        )
        log = raft.log
        votes = frozenset(raft.election._votes) if raft.state is State.CANDIDATE else None
        return (
            raft.state,
            raft.current_term,
            raft.voted_for,
            log.last_position.digest,
            log.commit_index,
            votes,
            leadership,
            self.disk,
        )


class Packet:
    """A message in flight. Equal messages share one object."""

    interned: ClassVar[dict[tuple[int, int, Any], Packet]] = {}

    def __init__(self, source: int, to: int, message: Any) -> None:
        self.source, self.to, self.message = source, to, message
        self.order = (message.term, len(self.interned))

    @classmethod
    def intern(cls, source: int, to: int, message: Any) -> Packet:
        """Return the shared object for a message."""
        key = (source, to, message)
        packet = cls.interned.get(key)
        if packet is None:
            packet = cls.interned[key] = cls(source, to, message)
        return packet

    def __str__(self) -> str:
        message = self.message
        positions = [
            f"{item.term}.{item.index}" for item in map(records.decode_trusted, getattr(message, "entries", ()))
        ]
        suffix = f" with {', '.join(positions)}" if positions else ""
        return f"{type(message).__name__}{suffix} {self.source}->{self.to} of term {message.term}"


class World(NamedTuple):
    """One global state."""

    servers: tuple[Server, ...]
    in_flight: frozenset[Packet]
    crashes: int  # The crashes that may still happen.
    writes: int
    leaders: tuple[tuple[int, int], ...]  # Term and node.
    # From the initial entry on: each digest, and the term in which it was committed.
    committed: tuple[tuple[bytes, int], ...]

    def key(self) -> tuple[Any, ...]:
        """Two states with the same key have the same future."""
        rest = (
            frozenset(item.order for item in self.in_flight),
            self.crashes,
            self.writes,
            self.leaders,
            self.committed,
        )
        return (*(server.key for server in self.servers), *rest)


class Explorer:
    """Expands up to `max_states` states. The other `max_` arguments bound the states that are reachable.

    Without `late_responses`, a response arrives immediately or never.
    """

    def __init__(
        self,
        max_states: int,
        *,
        max_term: int = 4,
        max_index: int = 4,
        crashes: int = 1,
        max_in_flight: int = 5,
        late_responses: bool = True,
    ) -> None:
        Packet.interned.clear()  # The packets' numbers determine the order of the search.
        self.max_states, self.max_term, self.max_index, self.crashes = max_states, max_term, max_index, crashes
        self.max_in_flight, self.late_responses = max_in_flight, late_responses
        # For each state, its predecessor and the action between them.
        self.seen: dict[int, tuple[int, tuple[Any, str]]] = {}
        self.action: tuple[Any, str] = (0, "")
        self.expanded = 0
        self.depth = 0
        self.steps = 0
        self.is_complete = False  # Every state within the bounds was expanded.

    # --- the search ---

    def run(self) -> None:
        """Explore the states. Raises `InvariantViolation`."""
        first = self.initial_state()
        frontier = [(hash(first.key()), first)]
        self.seen[frontier[0][0]] = (0, (0, ""))
        while frontier:
            self.depth += 1
            next_frontier: list[tuple[int, World]] = []
            for state_key, world in frontier:
                self.expanded += 1
                if self.expanded > self.max_states:
                    return
                try:
                    for successor in self.successors(world):
                        key = hash(successor.key())
                        if key not in self.seen:
                            self._check_invariants(successor)
                            self.seen[key] = (state_key, self.action)
                            next_frontier.append((key, successor))
                except AssertionError as error:
                    raise InvariantViolation(
                        f"{error}\n  {self.format_path(state_key)}\n  {self.action[0]} {self.action[1]}"
                    ) from error
            frontier = next_frontier
        self.is_complete = True

    def initial_state(self) -> World:
        """Return the state in which server 1 has won term 2 and only its own disk has its first entry."""
        servers = tuple(Server(Disk(1, 0, ()).start(node), Disk(1, 0, ())) for node in SERVERS)
        world = World(servers, frozenset(), self.crashes, 1, (), ((INITIAL_POSITION.digest, 1),))
        world = self._start_election(world, 1)
        for other in (2, 3):
            world = self._round_trip(world, self._find_packet(world, 1, other, peer_messages.RequestVote))
        return world

    @staticmethod
    def _find_packet(world: World, source: int, to: int, kind: Any) -> Packet:
        return next(
            item
            for item in world.in_flight
            if (item.source, item.to) == (source, to) and isinstance(item.message, kind)
        )

    def format_path(self, state_key: int) -> str:
        """Return the actions that lead to a state."""
        lines: list[str] = []
        while state_key in self.seen and self.seen[state_key][0]:
            state_key, (subject, action) = self.seen[state_key]
            lines.append(f"{subject} {action}")
        return "\n  ".join(reversed(lines))

    # --- transitions ---

    def successors(self, world: World) -> Iterator[World]:
        """Yield the possible next states, and set `action` for each."""
        for packet in sorted(world.in_flight, key=lambda item: item.order):
            self.action = (packet, "arrives")
            successor, sent = self._arrive(world, packet)
            responses = [
                response for response in sent if response.to == packet.source and response in successor.in_flight
            ]
            if self.late_responses or not responses:
                yield successor
            for response in responses:
                self.action = (packet, "arrives, and so does its response")
                yield self._arrive(successor, response)[0]
            if world.crashes:
                self.action = (packet, f"arrives, {packet.to} crashes before its writes are durable")
                yield self._arrive(world, packet, crash=True)[0]
        for server in world.servers:
            node, raft = server.raft.node, server.raft
            if raft.current_term < self.max_term:
                self.action = (node, f"campaigns in term {raft.current_term + 1}")
                yield self._start_election(world, node)
            if raft.is_leader and world.writes and raft.log.last_index < self.max_index:
                self.action = (node, "takes a client's entry")
                yield self._write(world, node)
            if world.crashes:
                self.action = (node, "crashes")
                yield self._crash(world, node)

    def _arrive(self, world: World, packet: Packet, crash: bool = False) -> tuple[World, list[Packet]]:
        server = world.servers[packet.to - 1]
        if (packet, crash) not in server.results:
            raft = server.clone()
            raft.receive(0.0, packet.source, packet.message)
            server.results[packet, crash] = self._perform_effects(raft, server.disk, crash)
        successor, sent = server.results[packet, crash]
        world = world._replace(in_flight=world.in_flight - {packet}, crashes=0 if crash else world.crashes)
        return self._with_server(world, successor, sent), sent

    def _round_trip(self, world: World, packet: Packet) -> World:
        world, sent = self._arrive(world, packet)
        for response in sent:
            world = self._arrive(world, response)[0]
        return world

    def _start_election(self, world: World, node: int) -> World:
        server = world.servers[node - 1]
        if "campaign" not in server.results:
            server.results["campaign"] = self._campaign(server)
        return self._with_server(world, *server.results["campaign"])

    def _campaign(self, server: Server) -> tuple[Server, list[Packet]]:
        raft = server.clone()
        if raft.is_leader:
            raft.step_down(0.0)
        elif raft.state is State.CANDIDATE:
            raft.transition(Trigger.BECOME_FOLLOWER)
        raft.election.on_timeout(0.0)
        raft.effects = []  # Replace the pre-vote round with one granted response.
        if raft.state is State.PRE_CANDIDATE:
            pre_vote = peer_messages.PreVoteResponse(0, raft.current_term + 1, True)
            raft.receive(0.0, next(other for other in SERVERS if other != raft.node), pre_vote)
        return self._perform_effects(raft, server.disk)

    def _write(self, world: World, node: int) -> World:
        server = world.servers[node - 1]
        raft = server.clone()
        raft.propose(0.0, entries.SystemEntry(f"w{world.writes}", "kind", "", b"", 1))
        return self._with_server(world._replace(writes=world.writes - 1), *self._perform_effects(raft, server.disk))

    def _crash(self, world: World, node: int) -> World:
        disk = world.servers[node - 1].disk
        return self._with_server(world._replace(crashes=world.crashes - 1), Server(disk.start(node), disk), [])

    def _perform_effects(self, raft: Raft, disk: Disk, crash: bool = False) -> tuple[Server, list[Packet]]:
        """Perform a step's effects. Its writes complete immediately, or never if the server crashes."""
        sent: list[Packet] = []
        number = 0
        while True:
            if raft.is_leader and raft.log.last_position.term < raft.current_term:
                raft.propose(0.0, entries.TermStarted(raft.node))
            if raft.flush_due:
                raft.flush(0.0)
            writes: list[Effect] = []
            for effect in raft.effects:
                if isinstance(effect, Send):
                    sent.append(Packet.intern(raft.node, effect.to.node, effect.message))
                elif isinstance(effect, Persist):
                    writes.append(effect)
            raft.effects = []
            if crash:
                return Server(disk.start(raft.node), disk), sent
            if not writes:
                break
            for write in writes:
                assert isinstance(write, Persist)
                disk = disk.after_write(write.data)
                number = write.number
            raft.on_persisted(0.0, number)
        self.steps += 1
        if raft.leadership:
            for item in raft.leadership.followers.values():
                item.last_response_at = 0
        raft.election.leader_seen_at, raft.election.deadline = float("-inf"), 0.0
        return Server(raft, disk), sent

    def _with_server(self, world: World, server: Server, sent: list[Packet]) -> World:
        """Return the state with this server replaced and its messages in flight."""
        node = server.raft.node
        servers = (*world.servers[: node - 1], server, *world.servers[node:])
        in_flight = {item for item in world.in_flight if item.to != node or not _is_obsolete(item, server.raft)}
        in_flight |= {item for item in sent if not _is_obsolete(item, servers[item.to - 1].raft)}
        if len(in_flight) > self.max_in_flight:  # The oldest messages are lost.
            older = sorted(in_flight - set(sent), key=lambda item: item.order)
            in_flight = set(older[len(in_flight) - self.max_in_flight :]) | set(sent)
        leaders, committed = world.leaders, world.committed
        raft = server.raft
        if raft.is_leader and (raft.current_term, raft.node) not in leaders:
            leaders = tuple(sorted((*leaders, (raft.current_term, raft.node))))
            self._check_new_leader(world, raft)
        if raft.log.commit_index >= len(committed) + 1:
            log = raft.log
            newly_committed = []
            for index in range(len(committed) + 1, log.commit_index + 1):
                position = log.position_at(index)
                assert position is not None
                newly_committed.append((position.digest, raft.current_term))
            committed = (*committed, *newly_committed)
        return World(servers, frozenset(in_flight), world.crashes, world.writes, leaders, committed)

    # --- invariants ---

    @staticmethod
    def _check_new_leader(world: World, raft: Raft) -> None:
        assert raft.current_term not in dict(world.leaders), f"INV-1: two leaders in term {raft.current_term}"
        for index, (digest, term) in enumerate(world.committed, INITIAL_POSITION.index):
            position = raft.log.position_at(index)
            if term < raft.current_term:
                assert position and position.digest == digest, f"INV-4: {raft.node} leads and lacks entry {index}"

    @staticmethod
    def _check_invariants(world: World) -> None:
        rafts = [server.raft for server in world.servers]
        known: dict[tuple[int, int], bytes] = {}
        for raft in rafts:
            for index, stored in enumerate(raft.log._entries, INITIAL_POSITION.index + 1):
                first_digest = known.setdefault((stored.term, index), stored.digest)
                assert first_digest == stored.digest, f"INV-3: two entries {stored.term}.{index}"
            for index in range(INITIAL_POSITION.index, raft.log.commit_index + 1):
                position = raft.log.position_at(index)
                assert position and position.digest == world.committed[index - INITIAL_POSITION.index][0], (
                    f"INV-5: {raft.node} has committed another entry {index}"
                )
        last = len(world.committed) - 1 + INITIAL_POSITION.index
        digest = world.committed[-1][0]
        last_positions = [raft.log.last_position for raft in rafts]
        incomplete = [
            last_position
            for raft, last_position in zip(rafts, last_positions, strict=True)
            if _digest_at(raft, last) != digest
        ]
        for last_position in incomplete:
            voters = [
                other
                for other in last_positions
                if (last_position.term, last_position.index) >= (other.term, other.index)
            ]
            assert len(voters) < 2, f"INV-4: entry {last} is committed, and a server that lacks it could be elected"


def _digest_at(raft: Raft, index: int) -> bytes | None:
    position = raft.log.position_at(index)
    return position.digest if position else None


def _is_obsolete(packet: Packet, raft: Raft) -> bool:
    """Whether a message can no longer change anything."""
    message = packet.message
    if isinstance(message, peer_messages.RequestVoteResponse | peer_messages.AppendEntriesResponse):
        if message.term > raft.current_term:
            return False
        is_expected = (
            raft.state is State.CANDIDATE if isinstance(message, peer_messages.RequestVoteResponse) else raft.is_leader
        )
        return message.term < raft.current_term or not is_expected
    if isinstance(message, peer_messages.PreVoteResponse):
        return message.vote_granted or message.term <= raft.current_term
    return isinstance(message, peer_messages.PreVote)
