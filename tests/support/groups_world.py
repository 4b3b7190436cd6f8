"""A simulated cluster of groups state machines, with members that use them and checks of what the members receive.

The registry log and liveness are small fakes, so that a test can force what a real log rarely does: commit an append
long after its coordinator died, or never respond.
"""

from collections.abc import Callable
from random import Random
from typing import Any

import msgspec
from covey.bus.machine import Address, Effect, Message, Publish, Received, Send
from covey.bus.sim.simulation import Birth, Link, Occurrence, Operation, World
from covey.components.groups.machine import SYNCED, GroupsMachine
from covey.components.groups.messages import (
    Announce,
    ClientGone,
    Decision,
    Event,
    FetchResponse,
    Member,
    SlotEntry,
    VoteRules,
)
from covey.components.groups.requests import AwaitVote, Broadcast, CastVote, Expel, JoinGroup, Poll, ProposeVote
from covey.components.interfaces.groups import Default, PolledEvent, PollResult, Vote, VoteCall
from covey.components.liveness.messages import Member as LivenessMember
from covey.components.liveness.messages import ViewChanged
from covey.components.registry.messages import (
    AppendSystem,
    Leading,
    ReadSystem,
    SystemAppended,
    SystemRead,
    SystemRefused,
)
from covey.errors import CoordinatorChanged, Rejected

GROUP = "db"
DEPARTURE_KINDS = ("left", "failed", "expelled")
LOSSY_LINK = Link(loss=0.1, duplicate=0.1, reorder=0.1, late=0.3)


class PublishRequest(msgspec.Struct, frozen=True):
    """Makes a fake service publish a message."""

    message: Message


class FakeLog:
    """The state of a quorum of registry servers: one log, and one epoch at a time."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.epoch = 0
        self.primary = 0
        self.max_latency = 0.003  # The longest duration of a request in seconds.
        self.response_loss = 0.0  # The probability that a response is lost.
        self.index = 0
        self.slots: dict[str, list[tuple[str, int, int, bytes]]] = {}
        self.indexes: dict[str, int] = {}
        self.decisions: set[tuple[str, int, bytes]] = set()

    def append(self, message: AppendSystem) -> int:
        """Apply an entry once; return its index."""
        if message.id not in self.indexes:
            self.index += 1
            self.indexes[message.id] = self.index
            entries = self.slots.setdefault(message.slot, [])
            entries.append((message.slot, self.index, message.epoch, message.body))
            del entries[: -message.keep]
            if not message.keep:
                del self.slots[message.slot]
            elif not message.slot.startswith("/"):
                decision = msgspec.msgpack.decode(message.body, type=SlotEntry).decision
                self.decisions.add(key_of(decision))
        return self.indexes[message.id]


def key_of(decision: Decision) -> tuple[str, int, bytes]:
    return decision.group, decision.version, msgspec.msgpack.encode(decision)


class FakeRegistry:
    """Commits appends after a delay and in any order, unless the epoch has ended. Publishes the primary."""

    def __init__(self, node: int, log: FakeLog) -> None:
        self.node, self.log = node, log
        self.pending: list[tuple[float, Address, Message]] = []

    @property
    def deadline(self) -> float | None:
        return min((at for at, _, _ in self.pending), default=None)

    def step(self, now: float, input: Any = None) -> list[Effect]:
        if isinstance(input, PublishRequest):
            return [Publish("registry.leading", input.message)]
        if isinstance(input, Received) and isinstance(input.message, AppendSystem | ReadSystem):
            self.pending.append((now + self.log.random.uniform(0, self.log.max_latency), input.source, input.message))
        effects: list[Effect] = []
        for item in [item for item in self.pending if item[0] <= now]:
            self.pending.remove(item)
            response = self.respond(item[2])
            if self.log.random.random() >= self.log.response_loss:
                effects.append(Send(item[1], response))
        return effects

    def respond(self, message: Message) -> Message:
        assert isinstance(message, AppendSystem | ReadSystem)
        epoch = self.log.epoch
        if self.log.primary != self.node or (isinstance(message, AppendSystem) and message.epoch != epoch):
            return SystemRefused(message.id, epoch, "the epoch has ended")
        if isinstance(message, ReadSystem):
            return SystemRead(message.id, tuple(e for entries in self.log.slots.values() for e in entries), epoch)
        return SystemAppended(message.id, self.log.append(message), message.epoch)

    def check_invariants(self) -> None:
        pass


class FakeLiveness:
    """Publishes the views it is given."""

    deadline = None

    def step(self, now: float, input: Any = None) -> list[Effect]:
        return [Publish("liveness.view", input.message)] if isinstance(input, PublishRequest) else []

    def check_invariants(self) -> None:
        pass


def to_event(polled: PolledEvent) -> Event:
    """Return a received event in the form of the log, without the fields that clients do not get."""
    who = tuple(Member(member.node, member.boot_id, member.member, member.joined) for member in polled.who)
    return Event(polled.kind, polled.sequence, polled.view, who, bytes(polled.body or b""), fast=polled.fast)


class SimulatedMember:
    """A client that joins a group, polls it, sends to it, and records the events that it receives."""

    def __init__(self, cluster: Cluster, node: int, name: str, group: str = GROUP) -> None:
        self.cluster, self.node, self.name, self.group = cluster, node, name, group
        self.events: list[Event] = []
        self.joined: int | None = None
        self.cursor = 0
        self.fast: tuple[int, int, int] | None = None
        # The views in which this member was told that it missed fast messages.
        self.views_with_losses: set[int] = set()
        self.view = 0
        self.streams: dict[int, list[str]] = {}
        self.frozen = False
        self.alive = True
        self.vote_function: Callable[[VoteCall], Vote | None] | None = None
        self.vote_poll: Operation | None = None
        self.casts: dict[tuple[int, int], Vote | None] = {}
        self.proposals: list[tuple[str, Operation]] = []
        self.broadcasts: list[tuple[str, Operation]] = []
        self.join_request = self.ask(JoinGroup(group, name))
        self.event_poll: Operation | None = None
        self.poll_loop()

    def ask(self, request: Any) -> Operation:
        return self.cluster.world.ask(self.node, "groups", request)

    def broadcast(self, text: str) -> Operation:
        self.broadcasts.append((text, self.ask(Broadcast(self.group, self.name, text.encode()))))
        return self.broadcasts[-1][1]

    def send_fast(self, text: str) -> Operation:
        """Send a fast message."""
        return self.ask(Broadcast(self.group, self.name, text.encode(), fast=True))

    def propose(self, text: str, phases: int = 1, default: Default = "reject", deadline: float = 1.0) -> Operation:
        rules = VoteRules(phases, default, deadline)
        self.proposals.append((text, self.ask(ProposeVote(self.group, self.name, text.encode(), rules))))
        return self.proposals[-1][1]

    def vote(self) -> None:
        """Wait for a proposal and vote on it."""
        if (
            self.vote_poll is not None
            and self.vote_poll.done
            and not self.vote_poll.error
            and self.vote_poll.result.vote
        ):
            call = self.vote_poll.result.vote
            round_id = (call.protocol, call.phase)
            if self.vote_function is not None and round_id not in self.casts:
                self.casts[round_id] = self.vote_function(call)
            if self.vote_function is not None:
                self.ask(CastVote(self.group, self.name, *round_id, self.casts[round_id], "a reason"))
        if self.vote_poll is None or self.vote_poll.done or self.vote_poll.unknown:
            self.vote_poll = self.ask(AwaitVote(self.group, self.name, 2.0))

    def poll_loop(self) -> None:
        """Check for responses every 10 ms, and repeat the requests that were lost in a crash."""
        if not self.alive:
            return
        if self.vote_function is not None and self.joined is not None:
            self.vote()
        if self.joined is None:
            if self.join_request.done and not self.join_request.error:
                self.joined = self.join_request.result.joined
                self.cursor = self.joined - 1
                self.fast = self.join_request.result.fast
            elif self.join_request.done or self.join_request.unknown:
                self.join_request = self.ask(JoinGroup(self.group, self.name))
        elif self.event_poll is None or self.event_poll.unknown:
            self.event_poll = self.ask(Poll(self.group, self.cursor, 2.0, self.frozen, self.fast))
        elif self.event_poll.done:
            self.handle_poll_result(self.event_poll.result)
            self.event_poll = self.ask(Poll(self.group, self.cursor, 2.0, self.frozen, self.fast))
        self.cluster.world.after(0.01, self.poll_loop)

    def handle_poll_result(self, result: PollResult) -> None:
        if result.missed:  # Only fast messages can be missed; the sequence of the others is checked below.
            assert self.fast is not None
            self.views_with_losses.update(range(self.fast[0], result.fast[0] + 1))
        self.frozen, self.fast = result.frozen, result.fast
        for event in map(to_event, result.events):
            if event.kind in ("frozen", "thawed"):
                self.events.append(event)
                continue
            if event.fast:
                stream = self.streams.setdefault(event.view, [])
                after = len(stream)
                assert event.sequence == after + 1 or event.view in self.views_with_losses, (
                    f"{self.name}: {event} after {after}"
                )
                stream.append(event.body.decode())
                continue
            if event.view > self.view:
                is_own_departure = event.kind in DEPARTURE_KINDS and (self.node, self.name) in [
                    (affected.node, affected.client) for affected in event.who
                ]
                for view in range(self.view or event.view, event.view) if not is_own_departure else ():
                    self.cluster.check_virtual_synchrony(self, view)
                self.view = event.view
            assert event.sequence == self.cursor + 1, f"{self.name}: {event.sequence} after {self.cursor}"
            self.cursor = event.sequence
            self.events.append(event)
            self.cluster.check_event(self.group, event)

    @property
    def texts(self) -> list[str]:
        return [event.body.decode() for event in self.events if event.kind == "message"]

    def kinds(self) -> list[str]:
        return [event.kind for event in self.events]


class Cluster:
    """Nodes with one groups state machine each, sharing one log and one sequence of membership views."""

    def __init__(self, seed: int, size: int = 3, link: Link | None = None, machine_class: Any = GroupsMachine) -> None:
        self.world = World(seed, link=link)
        self.log = FakeLog(Random(f"core {seed}"))
        self.agreed_events: dict[tuple[str, int], Event] = {}
        self.announced: dict[tuple[str, int], Decision] = {}
        self.streams: dict[tuple[str, int], list[str]] = {}
        self.members: list[SimulatedMember] = []
        self.sessions = 0
        self.view = ViewChanged((0, 0), ())
        self.connected: set[int] = set()
        self.machine_class = machine_class
        for number in range(1, size + 1):
            self.world.add(
                number,
                {
                    "registry": lambda birth: FakeRegistry(birth.node, self.log),
                    "liveness": lambda birth: FakeLiveness(),
                    "groups": self.machine,
                },
            )
            self.connected.add(number)
        self.world.on_step.append(self.check_announcements)
        self.world.on_notify.append(self.on_notify)
        self.elect(1)
        self.install_view(*range(1, size + 1))

    def machine(self, birth: Birth) -> Any:
        self.sessions += 1
        return self.machine_class(birth.node, birth.boot_id, self.sessions)

    # --- invariants -------------------------------------------------------------------------------------------------

    def check_announcements(self, node: int, service: str, input: Any, effects: list[Effect]) -> None:
        """INV-24: only decisions that are in the log are announced."""
        for effect in effects:
            decisions: list[Decision] = []
            if isinstance(effect, Send) and isinstance(effect.message, Announce):
                decisions = [effect.message.decision]
            elif isinstance(effect, Send) and isinstance(effect.message, FetchResponse):
                decisions = [
                    *effect.message.decisions,
                    *(decision for snapshot in effect.message.snapshots for decision in snapshot.recent),
                ]
            for decision in decisions:
                assert key_of(decision) in self.log.decisions, f"INV-24 announced before commit: {decision}"
                first = self.announced.setdefault((decision.group, decision.version), decision)
                if first is decision and decision.tally is not None:
                    self.check_tally(decision)
                assert first == decision, f"two decisions: {first} and {decision}"

    def check_virtual_synchrony(self, member: SimulatedMember, view: int) -> None:
        """INV-25: members that pass to the next view have received the same fast messages."""
        if view in member.views_with_losses:
            return
        own = member.streams.get(view, [])
        agreed = self.streams.setdefault((member.group, view), own)
        assert agreed == own, f"INV-25 virtual synchrony: {member.name} has {own} in view {view}, others {agreed}"

    def check_tally(self, decision: Decision) -> None:
        """Check that the outcome follows from the votes, and that each member's vote is recorded once, as cast."""
        tally = decision.tally
        assert tally is not None and tally.protocol == decision.version
        last = tally.rounds[-1] if tally.rounds else ()
        against = any(cast.vote == "reject" for cast in last)
        assert all(cast.vote != "reject" for votes in tally.rounds[:-1] for cast in votes), (
            f"a reject ends the vote: {tally}"
        )
        assert tally.outcome == "withdrawn" or (tally.outcome == "rejected") == against, tally
        assert len(tally.rounds) <= tally.rules.phases, tally
        casts = {(member.node, member.name): member.casts for member in self.members if member.group == decision.group}
        for phase, votes in enumerate(tally.rounds, 1):
            assert len({(cast.node, cast.client) for cast in votes}) == len(votes), f"two votes of one member: {votes}"
            for cast in votes:
                if cast.origin == "voted":
                    own = casts[cast.node, cast.client].get((tally.protocol, phase))
                    assert own == cast.vote, f"votes are recorded as cast: {cast}, not {own}"
                else:
                    assert cast.vote == tally.rules.default, f"a missing vote counts as the default: {cast}"

    def check_event(self, group: str, event: Event) -> None:
        """INV-23: all members receive the same event under each sequence number."""
        agreed = self.agreed_events.setdefault((group, event.sequence), event)
        assert agreed == event, f"two events at {event.sequence}: {agreed} and {event}"

    # --- actions and faults -----------------------------------------------------------------------------------------

    def add_member(self, node: int, name: str, group: str = GROUP) -> SimulatedMember:
        self.members.append(SimulatedMember(self, node, name, group))
        return self.members[-1]

    def publish_state(self, node: int) -> None:
        """Have a node's registry and liveness publish the current primary and view."""
        primary = self.log.primary if node in self.connected else 0
        if self.world.nodes[node].running:
            self.world.feed(node, "registry", PublishRequest(Leading(self.log.epoch, primary, "writes", True)))
            view = msgspec.structs.replace(self.view, quorate=node in self.connected)
            if node in self.connected:
                self.world.feed(node, "liveness", PublishRequest(view))

    def elect(self, node: int) -> None:
        self.log.epoch += 1
        self.log.primary = node
        for number in sorted(self.world.nodes):
            self.publish_state(number)

    def install_view(self, *numbers: int) -> None:
        peers = tuple(LivenessMember(n, self.world.nodes[n].boot_id, "online") for n in numbers)
        self.view = ViewChanged((self.log.epoch, self.view.id[1] + 1), peers)
        for number in sorted(self.world.nodes):
            self.publish_state(number)

    def restart_groups(self, node: int) -> None:
        """Crash and restart a node's groups process. Its clients keep running."""
        if "groups" not in self.world.nodes[node].machines:
            return
        self.world.crash_service(node, "groups")
        self.world.start_service(node, "groups")
        self.publish_state(node)

    def on_notify(self, occurrence: Occurrence) -> None:
        """Like the service, report the members that disconnected during a restart."""
        node = occurrence.node
        if occurrence.what == SYNCED and "groups" in self.world.nodes[node].machines:
            alive = {member.name for member in self.members if member.node == node and member.alive}
            for name in sorted(self.world.machine(node, "groups").local_members() - alive):
                self.world.feed(node, "groups", ClientGone(name))

    def kill(self, member: SimulatedMember) -> None:
        member.alive = False
        self.world.feed(member.node, "groups", ClientGone(member.name))

    def crash_node(self, node: int) -> None:
        self.world.crash(node)
        for member in self.members:
            if member.node == node:
                member.alive = False

    def return_node(self, node: int) -> None:
        """Bring a removed node back into the view under a new boot id."""
        if self.world.nodes[node].running:
            self.world.crash(node)  # The DCM restarts all components.
        self.world.start(node)
        self.world.heal()
        self.connected.add(node)
        self.install_view(*sorted({peer.number for peer in self.view.members} | {node}))

    def remove_node(self, node: int) -> None:
        """Remove a node from the view, which fails its members whether or not it knows."""
        for member in self.members:
            if member.node == node:
                member.alive = False
        self.install_view(*sorted({peer.number for peer in self.view.members} - {node}))

    def isolate(self, node: int) -> None:
        self.connected.discard(node)
        self.world.partition([node], [n for n in self.world.nodes if n != node])
        self.publish_state(node)

    def rejoin(self) -> None:
        self.world.heal()
        for node in sorted(set(self.world.nodes) - self.connected):
            self.connected.add(node)
            self.publish_state(node)

    def converge(self, within: float = 30.0) -> None:
        """INV-31: wait until all live members have joined and caught up."""
        living = [member for member in self.members if member.alive]
        self.world.eventually(
            lambda: all(member.joined is not None for member in living), within, "INV-31 joins complete"
        )
        for member in living:
            member.broadcast(f"final message of {member.name} at {self.world.now}")

        def caught_up() -> bool:
            if not all(member.broadcasts[-1][1].done for member in living):
                return False
            up = [n for n in sorted(self.connected) if "groups" in self.world.nodes[n].machines]
            replicas = [self.world.machine(n, "groups").replica for n in up]
            return all(
                member.cursor == max(replica.get(member.group).sequence for replica in replicas) for member in living
            )

        self.world.eventually(caught_up, within, "INV-31 members catch up")

    def check_outcomes(self) -> None:
        """Check that acknowledged messages were delivered once, and refused ones not at all."""
        decided = {
            (decision.group, e.sequence): e for decision in self.announced.values() for e in decision.events
        } | self.agreed_events
        delivered = [e.body.decode() for _, e in sorted(decided.items()) if e.kind == "message"]
        assert len(delivered) == len(set(delivered)), "exactly-once delivery"
        for member in self.members:
            for text, operation in member.broadcasts:
                if operation.done and operation.error is None:
                    assert text in delivered, f"{text!r} was acknowledged and lost"
                if isinstance(operation.error, CoordinatorChanged):
                    assert text not in delivered, f"a refused message is not delivered: {text!r}"
        self.check_votes([(e.kind, e.body.decode()) for _, e in sorted(decided.items())])

    def check_votes(self, events: list[tuple[str, str]]) -> None:
        """Check that each vote was decided at most once, and that its proposer got the same outcome."""
        votes = [event for event in events if event[0] == "decided"]
        assert len(votes) == len(set(votes)), "a proposal was decided twice"
        for member in self.members:
            for text, operation in member.proposals:
                if operation.done and operation.error is None:
                    assert ("decided", text) in events, f"{text!r} was reported as decided"
                if isinstance(operation.error, Rejected | CoordinatorChanged):
                    assert ("decided", text) not in events, f"{text!r} was reported as having no effect"
                if isinstance(operation.error, Rejected):
                    assert ("rejected", text) in events, f"no member received the rejection of {text!r}"


def formed_cluster(seed: int, size: int = 3, link: Link | None = None, machine_class: Any = GroupsMachine) -> Cluster:
    """Return a cluster with one member `p1`, `p2`, … on each node."""
    cluster = Cluster(seed, size, link, machine_class)
    for number in range(1, size + 1):
        cluster.add_member(number, f"p{number}")
    cluster.converge()
    return cluster


def storm(seed: int, machine_class: Any = GroupsMachine, seconds: float = 40.0) -> Cluster:
    """Members join, send and fail while messages are lost and coordinators change. Then all faults are healed."""
    random = Random(f"storm {seed}")
    size = random.choice([3, 4, 5])
    cluster = Cluster(seed, size, Link(), machine_class)

    def random_vote_function() -> Callable[[Any], Vote | None] | None:
        votes: list[Vote | None] = ["approve"] * 6 + ["continue"] * 4 + ["reject", None]
        return None if random.random() < 0.2 else lambda call: random.choice(votes)

    world = cluster.world
    for number in range(1, size + 1):
        cluster.add_member(number, f"p{number}", random.choice([GROUP, GROUP, "other"]))
        cluster.members[-1].vote_function = random_vote_function()
    world.run(1.0)
    world.default_link = LOSSY_LINK if random.random() < 0.7 else Link(loss=0.3, duplicate=0.3, reorder=0.3, late=1.0)
    member_count, fast_count = size, 0

    def random_member() -> SimulatedMember | None:
        living = [member for member in cluster.members if member.alive and member.joined is not None]
        return random.choice(living) if living else None

    def broadcast() -> None:
        member = random_member()
        if member and world.nodes[member.node].running:
            member.broadcast(f"{member.name} message {len(member.broadcasts)}")

    def send_fast() -> None:
        nonlocal fast_count
        member = random_member()
        if member and world.nodes[member.node].running:
            fast_count += 1
            member.send_fast(f"{member.name} fast message {fast_count}")

    def propose() -> None:
        member = random_member()
        if member and world.nodes[member.node].running:
            default: Default = random.choice(["approve", "reject"])
            text = f"{member.name} proposes {len(member.proposals)}"
            member.propose(text, random.randint(1, 3), default, random.choice([0.3, 1.0, 3.0]))

    def expel() -> None:
        member, other = random_member(), random_member()
        if member and other and member.group == other.group and member is not other:
            member.ask(Expel(member.group, member.name, f"{other.name}@{other.node}"))
            cluster.kill(other)  # The member departs by either the expulsion or the failure.

    def join() -> None:
        nonlocal member_count
        member_count += 1
        if member_count < 20:
            cluster.add_member(
                random.choice(sorted(cluster.connected)), f"p{member_count}", random.choice([GROUP, "other"])
            )
            cluster.members[-1].vote_function = random_vote_function()

    def kill() -> None:
        member = random_member()
        if member:
            cluster.kill(member)

    def restart() -> None:
        cluster.restart_groups(random.choice([cluster.log.primary, random.randint(1, size)]))

    def elect() -> None:
        cluster.elect(random.choice(sorted(cluster.connected)))

    failed_node = 0

    def fail_node() -> None:
        """Isolate or kill a node. A killed node is always removed from the view, an isolated one sometimes."""
        nonlocal failed_node
        if failed_node:
            restore_node()
            return
        failed_node = random.randint(1, size)
        fault = random.choice(["cut off", "cut off and removed", "killed"])
        if fault == "killed":
            cluster.crash_node(failed_node)
            cluster.connected.discard(failed_node)
        else:
            cluster.isolate(failed_node)
        if cluster.log.primary == failed_node:
            cluster.elect(random.choice(sorted(cluster.connected)))
        if fault != "cut off":
            world.run(random.expovariate(1.0))
            cluster.remove_node(failed_node)

    def restore_node() -> None:
        nonlocal failed_node
        if failed_node in {peer.number for peer in cluster.view.members}:
            cluster.rejoin()
        else:
            cluster.return_node(failed_node)
        failed_node = 0

    def degrade_log() -> None:
        cluster.log.max_latency = random.choice([0.003, 0.003, 0.3, 2.0])
        cluster.log.response_loss = random.choice([0.0, 0.0, 0.3])

    actions: list[Callable[[], None]] = [broadcast] * 40 + [send_fast] * 30 + [propose] * 8 + [join] * 6 + [kill] * 2
    actions += [expel] + [restart] * 4
    actions += [elect] * 3 + [fail_node] * 3 + [degrade_log] * 4
    end = world.now + seconds
    while world.now < end:
        random.choice(actions)()
        world.run(random.expovariate(4.0))
    cluster.log.max_latency, cluster.log.response_loss = 0.003, 0.0
    world.default_link = Link()
    if failed_node:
        restore_node()
    cluster.add_member(cluster.log.primary, "last", GROUP)
    cluster.converge()
    cluster.check_outcomes()
    return cluster
