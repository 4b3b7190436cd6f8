"""Every order of events of a small registry: three servers, a few epochs and entries, looked at state by state.

Explores real `Raft` objects (no store: what is committed is decided there) breadth first, and forgets states that it
has seen. From a state the next are: any message in flight arrives, and its answer stays in flight, arrives too, or is
lost; any server misses its primary (or, as a primary, its majority) and stands for election; a primary takes a client's
entry; once, a server crashes, or crashes in the middle of a step, so that what it said is said and nothing that it
ordered is on its disk. A message that never arrives is a lost one; of too many in flight the oldest are lost. Time is
not explored: nobody is ever content with its primary, so PreVote and time-outs hinder no election; that makes more
possible, not less.

What is checked in each state: one primary an epoch; the same epoch and index are the same entry, and the same before
it; what is committed stays, is the same everywhere, and is in the log of every later primary; and, since that shows a
mistake some steps earlier, that nobody who lacks a committed entry could win an election now.
"""

from __future__ import annotations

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
FOUNDED = Position(1, 1, b"the founding one")
SETTINGS = Settings(spare_batch_seconds=0.0, append_bytes=1)


class Found(AssertionError):
    """A state in which something that must always hold does not; the text tells how to come there."""


class _Chance:
    """Nothing is left to chance: lives are not told apart, for no copy is damaged here."""

    def uniform(self, a: float, b: float) -> float:
        return a

    def getrandbits(self, k: int) -> int:
        return 7


class _Keeper:
    """There are no snapshots, and no time."""

    def snapshot(self) -> bytes:
        raise AssertionError("no copy is filled here")

    def install(self, record: bytes) -> Position | None:
        raise AssertionError("no copy is filled here")

    def log_time(self) -> int:
        return 0


_chance, _keeper, _nothing = _Chance(), _Keeper(), Store()


class Disk(NamedTuple):
    """What is durable on one server."""

    promised: int
    voted_for: int
    rows: tuple[bytes, ...]  # entries behind the founding one

    def wrote(self, data: list[bytes]) -> Disk:
        """Return the disk with these records on it."""
        promised, voted_for, rows = self
        for one in data:
            kind = records.kind_of(one)
            if kind == records.HARD_STATE:
                hard = records.decode_trusted(one)
                promised, voted_for = hard.term, records.decode_vote(hard)
            elif kind == records.TRUNCATION:
                rows = rows[: records.index_of(one) - FOUNDED.index]
            elif kind < records.SEGMENT:
                rows = (*rows, one)
        return Disk(promised, voted_for, rows)

    def start(self, node: int) -> Raft:
        """Return a server that starts on this disk. What was committed it may have to hear again."""
        log = Log(FOUNDED, Configuration(SERVERS))
        for one in self.rows:
            log.append(one, records.decode_trusted(one))
        raft = Raft(node, Recovered(_nothing, log, self.promised, self.voted_for), SETTINGS, _chance)
        raft.attach(str, _keeper)
        return raft


class Server:
    """One server at one moment; never changed once it is part of a state."""

    def __init__(self, raft: Raft, disk: Disk) -> None:
        self.raft, self.disk = raft, disk
        self.key = hash(self._key())

    def clone(self) -> Raft:
        """Return its core log, to be changed."""
        old = self.raft
        raft = object.__new__(Raft)
        raft.__dict__.update(old.__dict__)
        log, journal = object.__new__(Log), object.__new__(UnsyncedWrites)
        log.__dict__.update(old.log.__dict__)
        log._entries, log._configurations = list(log._entries), list(log._configurations)
        journal.__dict__.update(old.unsynced.__dict__)
        journal._writes = deque(journal._writes)
        raft.log, raft.unsynced, raft.effects = log, journal, []
        raft.election = object.__new__(Election)
        raft.election.__dict__.update(old.election.__dict__, _raft=raft, _votes=set(old.election._votes))
        if old.leadership:
            leadership = raft.leadership = object.__new__(Leadership)
            leadership.__dict__.update(old.leadership.__dict__)
            leadership._raft = raft
            leadership.followers = {number: structs.replace(one) for number, one in leadership.followers.items()}
        return raft

    def _key(self) -> tuple[Any, ...]:
        """Return all of it that makes a difference."""
        raft = self.raft
        leadership = raft.leadership and tuple(
            (one.next_index, one.match_index, one.probing, one.inflight) for one in raft.leadership.followers.values()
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


class Letter:
    """A message in flight; the same one is the same object."""

    known: ClassVar[dict[tuple[int, int, Any], Letter]] = {}

    def __init__(self, source: int, to: int, message: Any) -> None:
        self.source, self.to, self.message = source, to, message
        self.order = (message.term, len(self.known))

    @classmethod
    def of(cls, source: int, to: int, message: Any) -> Letter:
        """Return the letter, made once."""
        key = (source, to, message)
        found = cls.known.get(key)
        if found is None:
            found = cls.known[key] = cls(source, to, message)
        return found

    def __str__(self) -> str:
        message = self.message
        held = [f"{one.term}.{one.index}" for one in map(records.decode_trusted, getattr(message, "entries", ()))]
        more = f" with {', '.join(held)}" if held else ""
        return f"{type(message).__name__}{more} {self.source}->{self.to} of epoch {message.term}"


class World(NamedTuple):
    """One state of all."""

    servers: tuple[Server, ...]
    flight: frozenset[Letter]
    crashes: int  # that may still happen
    writes: int
    leaders: tuple[tuple[int, int], ...]  # epoch, node
    committed: tuple[tuple[bytes, int], ...]  # from the founding one on: digest, epoch of the commit

    def key(self) -> tuple[Any, ...]:
        """Two states with the same key have the same future."""
        rest = (frozenset(one.order for one in self.flight), self.crashes, self.writes, self.leaders, self.committed)
        return (*(server.key for server in self.servers), *rest)


class Explorer:
    """Looks at what comes after up to `most` states; `epochs` and `entries` bound epochs and indexes, `flight` the
    messages under way. Not `late`: an answer comes at once, or at another message's time never."""

    def __init__(
        self, most: int, *, epochs: int = 4, entries: int = 4, crashes: int = 1, flight: int = 5, late: bool = True
    ) -> None:
        Letter.known.clear()  # their numbers decide the order in which states are looked at
        self.most, self.epochs, self.entries, self.crashes = most, epochs, entries, crashes
        self.flight, self.late = flight, late
        self.seen: dict[int, tuple[int, tuple[Any, str]]] = {}  # state -> state before, what was done
        self.doing: tuple[Any, str] = (0, "")
        self.looked_at = 0
        self.depth = 0
        self.steps = 0
        self.whole = False  # all within the bounds was looked at

    # --- the search ---

    def run(self) -> None:
        """Explore; raises `Found`."""
        first = self.first()
        row = [(hash(first.key()), first)]
        self.seen[row[0][0]] = (0, (0, ""))
        while row:
            self.depth += 1
            after: list[tuple[int, World]] = []
            for at, world in row:
                self.looked_at += 1
                if self.looked_at > self.most:
                    return
                try:
                    for then in self.after(world):
                        key = hash(then.key())
                        if key not in self.seen:
                            self._holds(then)
                            self.seen[key] = (at, self.doing)
                            after.append((key, then))
                except AssertionError as error:
                    raise Found(f"{error}\n  {self.story(at)}\n  {self.doing[0]} {self.doing[1]}") from error
            row = after
        self.whole = True

    def first(self) -> World:
        """Return the beginning: 1 has the votes of all for epoch 2, and its first entry on its own disk only."""
        servers = tuple(Server(Disk(1, 0, ()).start(node), Disk(1, 0, ())) for node in SERVERS)
        world = World(servers, frozenset(), self.crashes, 1, (), ((FOUNDED.digest, 1),))
        world = self._stand(world, 1)
        for other in (2, 3):
            world = self._answered(world, self._letter(world, 1, other, peer_messages.RequestVote))
        return world

    @staticmethod
    def _letter(world: World, source: int, to: int, kind: Any) -> Letter:
        return next(
            one for one in world.flight if (one.source, one.to) == (source, to) and isinstance(one.message, kind)
        )

    def story(self, at: int) -> str:
        """Return how a state was come to."""
        lines: list[str] = []
        while at in self.seen and self.seen[at][0]:
            at, (who, what) = self.seen[at]
            lines.append(f"{who} {what}")
        return "\n  ".join(reversed(lines))

    # --- what may come next ---

    def after(self, world: World) -> Iterator[World]:
        """Yield the states that may come next; `doing` says how."""
        for letter in sorted(world.flight, key=lambda one: one.order):
            self.doing = (letter, "arrives")
            then, said = self._arrive(world, letter)
            answers = [answer for answer in said if answer.to == letter.source and answer in then.flight]
            if self.late or not answers:
                yield then
            for answer in answers:
                self.doing = (letter, "arrives, and its answer")
                yield self._arrive(then, answer)[0]
            if world.crashes:
                self.doing = (letter, f"arrives, {letter.to} crashes before its disk is done")
                yield self._arrive(world, letter, crash=True)[0]
        for server in world.servers:
            node, raft = server.raft.node, server.raft
            if raft.current_term < self.epochs:
                self.doing = (node, f"stands in epoch {raft.current_term + 1}")
                yield self._stand(world, node)
            if raft.is_leader and world.writes and raft.log.last_index < self.entries:
                self.doing = (node, "takes a client's entry")
                yield self._write(world, node)
            if world.crashes:
                self.doing = (node, "crashes")
                yield self._crashed(world, node)

    def _arrive(self, world: World, letter: Letter, crash: bool = False) -> tuple[World, list[Letter]]:
        world = world._replace(flight=world.flight - {letter})
        server = world.servers[letter.to - 1]
        raft = server.clone()
        raft.receive(0.0, letter.source, letter.message)
        return self._done(world, raft, server.disk, crash)

    def _answered(self, world: World, letter: Letter) -> World:
        world, said = self._arrive(world, letter)
        for answer in said:
            world = self._arrive(world, answer)[0]
        return world

    def _stand(self, world: World, node: int) -> World:
        server = world.servers[node - 1]
        raft = server.clone()
        if raft.is_leader:
            raft.step_down(0.0)
        elif raft.state is State.CANDIDATE:
            raft.transition(Trigger.BECOME_FOLLOWER)
        raft.election.on_timeout(0.0)
        raft.effects = []  # who would vote is asked, and one other answers
        if raft.state is State.PRE_CANDIDATE:
            promise = peer_messages.PreVoteResponse(0, raft.current_term + 1, True)
            raft.receive(0.0, next(other for other in SERVERS if other != node), promise)
        return self._done(world, raft, server.disk)[0]

    def _write(self, world: World, node: int) -> World:
        server = world.servers[node - 1]
        raft = server.clone()
        raft.propose(0.0, entries.SystemEntry(f"w{world.writes}", "kind", "", b"", 1))
        return self._done(world._replace(writes=world.writes - 1), raft, server.disk)[0]

    def _crashed(self, world: World, node: int) -> World:
        disk = world.servers[node - 1].disk
        return self._put(world._replace(crashes=world.crashes - 1), Server(disk.start(node), disk), [])

    def _done(self, world: World, raft: Raft, disk: Disk, crash: bool = False) -> tuple[World, list[Letter]]:
        """Do what a step ordered: the disk is done at once, or never."""
        said: list[Letter] = []
        number = 0
        while True:
            if raft.is_leader and raft.log.last_position.term < raft.current_term:
                raft.propose(0.0, entries.TermStarted(raft.node))
            if raft.flush_due:
                raft.flush(0.0)
            orders: list[Effect] = []
            for effect in raft.effects:
                if isinstance(effect, Send):
                    said.append(Letter.of(raft.node, effect.to.node, effect.message))
                elif isinstance(effect, Persist):
                    orders.append(effect)
            raft.effects = []
            if crash:
                return self._put(world._replace(crashes=0), Server(disk.start(raft.node), disk), said), said
            if not orders:
                break
            for order in orders:
                assert isinstance(order, Persist)
                disk = disk.wrote(order.data)
                number = order.number
            raft.on_persisted(0.0, number)
        self.steps += 1
        if raft.leadership:
            for one in raft.leadership.followers.values():
                one.last_response_at = one.idle_heartbeats = 0
        raft.election.leader_seen_at, raft.election.deadline, raft.election._own_vote_write_number = (
            float("-inf"),
            0.0,
            0,
        )
        return self._put(world, Server(raft, disk), said), said

    def _put(self, world: World, server: Server, said: list[Letter]) -> World:
        """Return the world with this server changed, and what it said in flight."""
        servers = tuple(server if one.raft.node == server.raft.node else one for one in world.servers)
        node = server.raft.node
        flight = {one for one in world.flight if one.to != node or not _idle(one, server.raft)}
        flight |= {one for one in said if not _idle(one, servers[one.to - 1].raft)}
        if len(flight) > self.flight:  # the oldest are lost
            rest = sorted(flight - set(said), key=lambda one: one.order)
            flight = set(rest[len(flight) - self.flight :]) | set(said)
        leaders, committed = world.leaders, world.committed
        raft = server.raft
        if raft.is_leader and (raft.current_term, raft.node) not in leaders:
            leaders = tuple(sorted((*leaders, (raft.current_term, raft.node))))
            self._leads(world, raft)
        if raft.log.commit_index >= len(committed) + 1:
            log = raft.log
            more = []
            for index in range(len(committed) + 1, log.commit_index + 1):
                place = log.position_at(index)
                assert place is not None
                more.append((place.digest, raft.current_term))
            committed = (*committed, *more)
        return world._replace(servers=servers, flight=frozenset(flight), leaders=leaders, committed=committed)

    # --- what must hold ---

    @staticmethod
    def _leads(world: World, raft: Raft) -> None:
        assert raft.current_term not in dict(world.leaders), f"INV-1: two primaries in epoch {raft.current_term}"
        for index, (chain, epoch) in enumerate(world.committed, FOUNDED.index):
            place = raft.log.position_at(index)
            if epoch < raft.current_term:
                assert place and place.digest == chain, f"INV-4: {raft.node} leads and lacks entry {index}"

    @staticmethod
    def _holds(world: World) -> None:
        rafts = [server.raft for server in world.servers]
        known: dict[tuple[int, int], bytes] = {}
        for raft in rafts:
            for index, kept in enumerate(raft.log._entries, FOUNDED.index + 1):
                same = known.setdefault((kept.term, index), kept.digest)
                assert same == kept.digest, f"INV-3: two entries {kept.term}.{index}"
            for index in range(FOUNDED.index, raft.log.commit_index + 1):
                place = raft.log.position_at(index)
                assert place and place.digest == world.committed[index - FOUNDED.index][0], (
                    f"INV-5: {raft.node} has committed another entry {index}"
                )
        last = len(world.committed) - 1 + FOUNDED.index
        chain = world.committed[-1][0]
        ends = [raft.log.last_position for raft in rafts]
        lacking = [end for raft, end in zip(rafts, ends, strict=True) if _chain(raft, last) != chain]
        for end in lacking:
            voters = [other for other in ends if (end.term, end.index) >= (other.term, other.index)]
            assert len(voters) < 2, f"INV-4: entry {last} is committed, and one who lacks it could be elected"


def _chain(raft: Raft, index: int) -> bytes | None:
    place = raft.log.position_at(index)
    return place.digest if place else None


def _idle(letter: Letter, raft: Raft) -> bool:
    """Is this a message that can change nothing any more, now or later?"""
    message = letter.message
    if isinstance(message, peer_messages.RequestVoteResponse | peer_messages.AppendEntriesResponse):
        if message.term > raft.current_term:
            return False
        wanted = (
            raft.state is State.CANDIDATE if isinstance(message, peer_messages.RequestVoteResponse) else raft.is_leader
        )
        return message.term < raft.current_term or not wanted
    if isinstance(message, peer_messages.PreVoteResponse):
        return message.vote_granted or message.term <= raft.current_term
    return isinstance(message, peer_messages.PreVote)
