"""One groups state machine stepped through scripted inputs, with the test standing in for the registry."""

import asyncio
from typing import Any

import msgspec
import pytest
from covey.bus.machine import Address, Asked, Effect, Message, Notify, Publish, Received, Reply, Send
from covey.bus.rpc.driver import Background
from covey.bus.virtual_clock import VirtualClockLoop
from covey.components.groups.machine import CONTACT_TOPIC, GroupsMachine
from covey.components.groups.messages import (
    Announce,
    ClientGone,
    Decision,
    Event,
    Fetch,
    FetchResponse,
    Frontier,
    GroupState,
    Heartbeat,
    Member,
    Outdated,
    Proposal,
    Propose,
    Settled,
    Snapshot,
)
from covey.components.groups.requests import Broadcast, JoinGroup, LeaveGroup, ListGroups, Poll, SetState, Show
from covey.components.groups.send_window import SendWindow
from covey.components.groups.settings import Settings
from covey.components.interfaces.groups import GroupMember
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
from covey.errors import (
    CoordinatorChanged,
    CoveyError,
    Denied,
    Frozen,
    NotFound,
    NotMember,
    Overloaded,
    Timeout,
    TooLarge,
    UsageError,
)

REGISTRY = Address("registry", 1)


class NodeStepper:
    """The state machine of node 1 in a cluster of two, with its clock and its recorded effects."""

    def __init__(self, settings: Settings | None = None) -> None:
        self.now = 1000.0
        self.machine = GroupsMachine(1, "b1", 50, settings)
        self.effects: list[Effect] = []
        self.replies: dict[int, Any] = {}
        self.number = 0
        self.index = 10
        self.entries: list[tuple[str, int, int, bytes]] = []
        self.step()

    def step(self, input: Any = None, after: float = 0.0) -> list[Effect]:
        self.now += after
        effects = self.machine.step(self.now, input)
        self.machine.check_invariants()
        self.effects += effects
        self.replies |= {effect.request: effect.result for effect in effects if isinstance(effect, Reply)}
        return effects

    def receive(self, message: Message, service: str = "groups", node: int = 2) -> list[Effect]:
        return self.step(Received(Address(service, node), message, "heard"))

    def install_view(self, *numbers: int, quorate: bool = True) -> None:
        peers = tuple(LivenessMember(number, f"b{number}", "online") for number in numbers)
        self.receive(ViewChanged((1, self.number), peers, quorate=quorate), "liveness", 1)

    def set_primary(self, epoch: int, primary: int) -> None:
        self.receive(Leading(epoch, primary, "writes", True), "registry", 1)

    def request(self, operation: Any) -> int:
        self.number += 1
        self.step(Asked(self.number, operation, f"ask {self.number}"))
        return self.number

    def advance(self, seconds: float) -> None:
        """Advance the clock, stepping the state machine at each of its deadlines."""
        end = self.now + seconds
        while (deadline := self.machine.deadline) is not None and deadline <= end:
            self.now = max(self.now, deadline)
            self.step()
        self.now = end
        self.step()

    def sent[M: Message](self, kind: type[M]) -> list[M]:
        """Remove and return the recorded messages of a type."""
        messages = [e.message for e in self.effects if isinstance(e, Send) and isinstance(e.message, kind)]
        self.effects = [e for e in self.effects if not (isinstance(e, Send) and isinstance(e.message, kind))]
        return messages

    def serve_log(self) -> None:
        """Respond to log requests and deliver the node's messages to itself, until there are none left."""
        while True:
            for append in self.sent(AppendSystem):
                self.index += 1
                self.entries.append((append.slot, self.index, append.epoch, append.body))
                self.receive(SystemAppended(append.id, self.index, append.epoch), "registry", 1)
            for read in self.sent(ReadSystem):
                self.receive(SystemRead(read.id, tuple(self.entries)), "registry", 1)
            own = [e for e in self.effects if isinstance(e, Send) and e.to == Address("groups", 1)]
            self.effects = [e for e in self.effects if e not in own]
            for effect in own:
                self.receive(effect.message, node=1)
            if not own and not any(
                isinstance(e, Send) and isinstance(e.message, AppendSystem | ReadSystem) for e in self.effects
            ):
                return


def coordinator(settings: Settings | None = None) -> NodeStepper:
    """Return node 1 as the coordinator of a view with nodes 1 and 2."""
    node = NodeStepper(settings)
    node.install_view(1, 2)
    node.set_primary(3, 1)
    node.serve_log()
    return node


def follower() -> NodeStepper:
    """Return node 1 after it has caught up with the coordinator on node 2."""
    node = NodeStepper()
    node.install_view(1, 2)
    node.set_primary(3, 2)
    assert node.sent(Fetch) == [Fetch(50, {}, floor=0)], "it fetches at once, without waiting for a heartbeat"
    node.receive(Heartbeat(7, 0))
    node.receive(FetchResponse(50, 7, 7, 0, True))
    node.effects.clear()
    return node


ME = Member(1, "b1", "me", 1)


def joined(version: int = 1, number: int = 1, who: Member = ME, session: int = 50) -> Decision:
    events = (Event("joined", version, version, (who,)),)
    return Decision("db", version, version, events, (Settled(who.node, session, number),))


# --- coordinating ----------------------------------------------------------------------------------------------------


def test_a_takeover_appends_an_entry_reads_the_log_and_sends_a_heartbeat() -> None:
    node = NodeStepper()
    node.install_view(1, 2)
    node.set_primary(3, 1)
    (takeover,) = node.sent(AppendSystem)
    assert (takeover.epoch, takeover.kind, takeover.slot) == (3, "group", "/coordinator")
    assert not node.sent(ReadSystem) and not node.machine.synced
    node.receive(SystemAppended(takeover.id, 20, 3), "registry", 1)
    (read,) = node.sent(ReadSystem)
    node.receive(SystemRead(read.id, (("/coordinator", 20, 3, takeover.body),)), "registry", 1)
    assert node.sent(Heartbeat) == [Heartbeat(20, 0)]
    assert [e.what for e in node.effects if isinstance(e, Notify)] == ["synced"]


def test_a_system_group_does_not_wait_for_the_large_appends_of_users_groups() -> None:
    node = coordinator()
    names = [*(f"app{number}" for number in range(70)), "sys.resources"]
    for name in names:
        node.receive(Propose(name, "b2", 1, (Proposal(1, "join", "me"),)))
    node.serve_log()
    for name in names:
        node.receive(Propose(name, "b2", 1, (Proposal(2, "message", "me", body=bytes(65_536)),)))
    assert [append.slot for append in node.sent(AppendSystem)] == [*names[:4], "sys.resources"]
    node.advance(0.5)
    node.serve_log()
    assert {node.machine.replica.get(name).version for name in names} == {2}


def test_large_proposals_are_retried_less_often() -> None:
    node = follower()
    node.request(JoinGroup("db", "me"))
    node.receive(Announce(7, 1, joined()))
    node.effects.clear()
    for _ in range(4):
        node.request(Broadcast("db", "me", bytes(65_000)))
    node.advance(4.0)
    assert [len(message.proposals) for message in node.sent(Propose)] == [1, 1, 1, 1, 4]


def test_a_takeover_is_retried_until_a_newer_epoch_refuses_it() -> None:
    node = NodeStepper()
    node.install_view(1, 2)
    node.set_primary(3, 1)
    node.advance(1.1)
    assert len({append.id for append in node.sent(AppendSystem)}) == 1
    node.receive(SystemRefused("groups/3/1/50/takeover-1", 0, "not yet"), "registry", 1)
    node.advance(0.6)
    assert node.sent(AppendSystem)
    node.receive(SystemRefused("groups/3/1/50/takeover-1", 4, "the epoch has ended"), "registry", 1)
    node.advance(2.0)
    assert not node.sent(AppendSystem)


def test_a_decision_is_announced_only_after_its_commit() -> None:
    """INV-24."""
    node = coordinator()
    request = node.request(JoinGroup("db", "me"))
    (propose,) = node.sent(Propose)
    node.receive(propose, node=1)
    (append,) = node.sent(AppendSystem)
    assert append.slot == "db" and append.keep == 64
    assert not node.sent(Announce) and request not in node.replies
    node.receive(SystemAppended(append.id, 99, 3), "registry", 1)
    (announce,) = node.sent(Announce)
    assert announce.number == 1 and announce.decision.events[0].kind == "joined"
    assert node.replies[request].members[0] == GroupMember(1, "b1", "me", joined=1)


def test_a_takeover_that_is_void_after_a_clock_step_is_repeated_with_a_higher_session() -> None:
    former = coordinator()
    node = NodeStepper()
    node.entries, node.index = former.entries, former.index
    node.machine.coordinator._session = 1
    node.install_view(1, 2)
    node.set_primary(3, 1)
    node.serve_log()
    assert node.machine.coordinator.state == "leading"
    assert node.machine.coordinator._session > 50


def test_proposals_of_unknown_boots_old_sessions_and_beyond_the_queue_limit_are_dropped() -> None:
    node = coordinator(Settings(max_queued_proposals=5))
    join = (Proposal(1, "join", "p"),)
    node.receive(Propose("db", "other boot", 9, join))
    node.receive(Propose("db", "b9", 9, join), node=9)
    assert not node.sent(AppendSystem)
    node.receive(Propose("db", "b2", 9, join))
    node.serve_log()
    node.receive(Propose("db", "b2", 8, join))
    assert node.sent(Outdated) == [Outdated("db", 9)]
    node.sent(AppendSystem)
    flood = tuple(Proposal(n, "message", "p", b"x") for n in range(2, 40))
    node.receive(Propose("db", "b2", 9, flood))
    assert len(node.machine.coordinator._queues["db"].proposals) <= 5


def test_concurrent_appends_are_bounded() -> None:
    """INV-32."""
    node = coordinator(Settings(max_appends=3))
    for number in range(10):
        node.receive(Propose(f"g{number}", "b2", 9, (Proposal(1, "join", "p"),)))
    appends = node.sent(AppendSystem)
    assert len(appends) == 3
    node.effects += [Send(REGISTRY, append) for append in appends]
    node.serve_log()
    assert len(node.machine.replica.groups) == 10


# --- following -------------------------------------------------------------------------------------------------------


def test_a_gap_is_fetched_and_a_duplicate_dropped() -> None:
    node = follower()
    node.receive(Announce(7, 1, joined()))
    node.receive(Announce(7, 1, joined()))
    assert node.machine.replica.get("db").version == 1 and not node.sent(Fetch)
    node.receive(Announce(7, 3, joined(3, 3, who=Member(2, "b2", "x", 3))))
    assert node.sent(Fetch) == [Fetch(50, {"db": (1, 0)}, 7, floor=0)]
    node.advance(0.6)
    assert node.sent(Fetch), "repeated until answered"
    second = joined(2, 2, who=Member(2, "b2", "y", 2))
    node.receive(FetchResponse(50, 7, 7, 3, True, (second, joined(3, 3, who=Member(2, "b2", "x", 3)))))
    assert node.machine.replica.get("db").version == 3
    node.advance(2.0)
    assert not node.sent(Fetch)


def test_after_a_registry_restore_a_node_loads_the_snapshot_and_renumbers() -> None:
    """The restored registry has the join but not the two messages, so it would wait for proposal 2 forever."""
    node = follower()
    node.request(JoinGroup("db", "me"))
    node.receive(Announce(7, 1, joined()))
    for version in (2, 3):
        request = node.request(Broadcast("db", "me", b"lost"))
        event = Event("message", version, 1, (ME,), b"lost")
        node.receive(Announce(7, version, Decision("db", version, 1, (event,), (Settled(1, 50, version),))))
        assert request in node.replies
    node.sent(Propose)
    poll = node.request(Poll("db", since=3, wait=60.0))
    state = GroupState("db", 1, 1, 1, (ME,), frontiers=((1, Frontier(50, 1)),))
    node.receive(FetchResponse(50, 7, 7, 3, True, snapshots=(Snapshot(state, (joined(),), replaces_version=3),)))
    assert node.machine.replica.get("db").version == 1
    assert (node.replies[poll].missed, node.replies[poll].to) == (1, 1)
    node.request(Broadcast("db", "me", b"heard"))
    (propose,) = node.sent(Propose)
    assert (propose.session, [item.number for item in propose.proposals]) == (51, [1])


def test_events_that_a_snapshot_skips_are_reported_to_the_member_and_the_log() -> None:
    node = follower()
    node.request(JoinGroup("db", "me"))
    node.receive(Announce(7, 1, joined()))
    poll = node.request(Poll("db", since=1, wait=60.0))
    state = GroupState("db", 9, 1, 9, (ME,), frontiers=((1, Frontier(50, 1)),))
    last = Decision("db", 9, 1, (Event("message", 9, 1, (ME,)),))
    node.receive(FetchResponse(50, 7, 7, 9, True, snapshots=(Snapshot(state, (last,)),)))
    assert node.replies[poll].missed == 7
    assert Notify("missed", ("db", 7)) in node.effects


def test_a_restarted_node_thaws_its_members_only_after_the_catch_up() -> None:
    node = NodeStepper()
    poll = node.request(Poll("db", since=1, wait=60.0, frozen=True))
    node.receive(Heartbeat(7, 1))
    assert poll not in node.replies
    node.receive(FetchResponse(50, 7, 7, 1, True, decisions=(joined(),)))
    assert [event.kind for event in node.replies[poll].events] == ["thawed"]


def test_a_member_behind_a_slow_line_gets_more_broadcasts_than_a_node_retains() -> None:
    node = follower()
    node.request(JoinGroup("db", "me"))
    node.receive(Announce(7, 1, joined()))
    seen = [1]

    def deliver(effect: Send) -> None:
        node.receive(effect.message)
        poll = node.request(Poll("db", since=seen[-1], wait=0.0))
        seen.extend(event.sequence for event in node.replies[poll].events)

    async def broadcast() -> None:
        window = SendWindow(deliver, lambda: asyncio.sleep(1), Background())
        for number in range(2, 152):
            decision = Decision(
                "db", number, 1, (Event("message", number, 1, (ME,), msgspec.msgpack.encode(bytes(50_000))),)
            )
            window.put(Send(Address("groups", 1), Announce(7, number, decision)))
        await asyncio.sleep(60)

    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        runner.run(broadcast())
    assert seen == list(range(1, 152))


def test_a_catch_up_for_an_earlier_session_is_ignored() -> None:
    node = follower()
    node.receive(Heartbeat(7, 5))
    node.receive(FetchResponse(49, 7, 7, 5, True))
    node.advance(0.6)
    assert len(node.sent(Fetch)) == 2


def test_the_heartbeat_reveals_a_lost_last_announcement() -> None:
    node = follower()
    node.receive(Heartbeat(7, 1))
    assert node.sent(Fetch)


def test_a_decision_from_an_older_term_is_still_applied() -> None:
    node = follower()
    node.receive(Heartbeat(9, 0))
    node.receive(Announce(7, 1, joined()))
    assert node.machine.replica.get("db").version == 1


def test_proposals_are_resent_to_a_new_coordinator_with_the_same_numbers() -> None:
    node = follower()
    request = node.request(JoinGroup("db", "me"))
    first = node.sent(Propose)
    node.set_primary(4, 3)
    assert node.sent(Propose) == first
    node.receive(Announce(9, 1, joined()), node=3)
    assert node.replies[request].joined == 1


def test_proposals_of_an_outdated_session_are_renumbered_once() -> None:
    node = follower()
    node.request(JoinGroup("db", "me"))
    node.request(Broadcast("db", "me", b"x"))
    node.sent(Propose)
    node.receive(Outdated("db", 50))
    assert not node.sent(Propose), "that response was meant for an earlier session"
    node.receive(Outdated("db", 80))
    (again,) = node.sent(Propose)
    assert (again.session, [proposal.number for proposal in again.proposals]) == (81, [1, 2])
    node.receive(Outdated("db", 80))
    assert not node.sent(Propose)


def test_overdue_proposals_are_withdrawn_and_their_real_outcome_is_reported() -> None:
    node = follower()
    node.receive(Announce(7, 1, joined(session=40)))  # The member joined in an earlier session.
    void, late, lost = (node.request(Broadcast("db", "me", body)) for body in (b"x", b"y", b"z"))
    for _ in range(13):
        node.receive(Heartbeat(7, 1))
        node.advance(0.5)
    assert not node.replies
    assert [proposal.op for proposal in node.sent(Propose)[-1].proposals] == ["void"] * 3
    message = Event("message", 2, 1, (ME,), b"y", 2)
    node.receive(Announce(7, 2, Decision("db", 2, 1, (message,), (Settled(1, 50, 2, (1,)),))))
    assert isinstance(node.replies[void], CoordinatorChanged)
    assert node.replies[late].sequence == 2, "it was decided before it could be withdrawn"
    node.receive(Heartbeat(7, 2))
    node.advance(3.0)
    assert isinstance(node.replies[lost], Timeout)


def test_a_disconnected_clients_failure_is_proposed_after_its_pending_join() -> None:
    node = follower()
    node.request(JoinGroup("db", "me"))
    node.step(ClientGone("me"))
    node.step(ClientGone("nobody"))
    proposals = [proposal for message in node.sent(Propose) for proposal in message.proposals]
    assert [(proposal.number, proposal.op) for proposal in proposals] == [(1, "join"), (2, "failed")]


# --- frozen ----------------------------------------------------------------------------------------------------------


def test_silence_freezes_the_groups_once_and_a_heartbeat_thaws_them() -> None:
    node = follower()
    node.receive(Announce(7, 1, joined(session=40)))
    waiting = node.request(Broadcast("db", "me", b"x"))
    poll = node.request(Poll("db", 1, 60.0, False))
    node.advance(5.1)
    assert isinstance(node.replies[waiting], Frozen)
    result = node.replies[poll]
    assert result.frozen and [event.kind for event in result.events] == ["frozen"] and result.to == 1
    assert [e.body for e in node.effects if isinstance(e, Publish)] == [{"frozen": True}]
    assert all(e.topic == CONTACT_TOPIC for e in node.effects if isinstance(e, Publish))
    assert isinstance(node.replies[node.request(Broadcast("db", "me", b"y"))], Frozen)
    again = node.request(Poll("db", 1, 60.0, True))
    plain = node.request(Poll("db", 1, 60.0))
    assert again not in node.replies and plain not in node.replies
    node.receive(Heartbeat(7, 1))
    assert [event.kind for event in node.replies[again].events] == ["thawed"]
    assert [event.kind for event in node.replies[plain].events] == ["thawed"]
    node.advance(0.6)
    assert [proposal.op for proposal in node.sent(Propose)[-1].proposals] == ["void"], (
        "a proposal that failed as frozen is withdrawn"
    )


def test_a_view_without_quorum_freezes_at_once() -> None:
    node = follower()
    node.install_view(1, 2, quorate=False)
    assert node.machine.frozen
    node.receive(Heartbeat(7, 0))
    assert node.machine.frozen, "the beat may be from a coordinator that is cut off itself"
    node.install_view(1, 2)
    assert not node.machine.frozen


# --- polls and refused requests --------------------------------------------------------------------------------------


def test_polls_wait_for_events_and_their_number_is_bounded() -> None:
    node = coordinator(Settings(max_polls=2))
    node.request(JoinGroup("db", "me"))
    node.serve_log()
    first = node.request(Poll("db", 0, 5.0))
    assert [event.kind for event in node.replies[first].events] == ["joined"]
    now = node.request(Poll("db", None, 0.0))
    assert (node.replies[now].events, node.replies[now].to) == ([], 1)
    waiting = node.request(Poll("db", 1, 5.0))
    other = node.request(Poll("elsewhere", 0, 1.0))
    refused = node.request(Poll("db", 1, 5.0))
    assert isinstance(node.replies[refused], Overloaded)
    node.advance(1.1)
    assert node.replies[other].events == [] and waiting not in node.replies
    node.request(Broadcast("db", "me", b"x"))
    node.serve_log()
    assert bytes(node.replies[waiting].events[0].body) == b"x"
    assert node.machine.pollers.deadline is None


def test_a_poller_that_lags_too_far_is_told_how_much_it_missed() -> None:
    node = coordinator(Settings(max_recent_decisions=2))
    node.request(JoinGroup("db", "me"))
    for number in range(5):
        node.request(Broadcast("db", "me", b"%d" % number))
        node.serve_log()
    result = node.replies[node.request(Poll("db", 0, 5.0))]
    assert result.missed == 6 - len(result.events) > 0
    assert result.to == 6 and [member.member for member in result.members] == ["me"]


@pytest.mark.parametrize(
    ("operation", "error"),
    [
        (JoinGroup("No Name", "p"), UsageError),
        (JoinGroup("sys.mine", "p"), Denied),
        (JoinGroup("db", "p", b"x" * 70_000), TooLarge),
        (LeaveGroup("db", "p"), NotMember),
        (Broadcast("db", "p", b""), NotMember),
        (Broadcast("db", "me", b"x" * 70_000), TooLarge),
        (SetState("db", "p", b""), NotMember),
        (Show("nothing"), NotFound),
        (Show("No Name"), UsageError),
    ],
)
def test_an_invalid_request_is_refused_locally(operation: Any, error: type[CoveyError]) -> None:
    node = coordinator()
    node.request(JoinGroup("db", "me"))
    node.serve_log()
    assert isinstance(node.replies[node.request(operation)], error)


def test_a_component_can_join_a_system_group_and_all_groups_are_listed() -> None:
    node = coordinator()
    node.request(JoinGroup("sys.registry", "registry", component=True))
    node.request(JoinGroup("db", "me"))
    node.serve_log()
    assert [(item.name, item.members) for item in node.replies[node.request(ListGroups())]] == [
        ("db", 1),
        ("sys.registry", 1),
    ]
    status = node.replies[node.request(Show("sys.registry"))]
    assert (status.members[0].member, status.phase) == ("registry", "idle")
    again = node.request(JoinGroup("db", "me"))
    assert node.replies[again].joined == 1 and not node.sent(AppendSystem), "a second join is answered at once"


def test_a_nodes_pending_proposals_are_bounded() -> None:
    node = coordinator(Settings(max_queued_proposals=3))
    node.request(JoinGroup("db", "me"))
    node.serve_log()
    requests = [node.request(Broadcast("db", "me", b"x")) for _ in range(5)]
    assert [isinstance(node.replies.get(request), Overloaded) for request in requests] == [False] * 3 + [True] * 2


@pytest.mark.slow
def test_joins_are_batched_and_a_node_failure_empties_many_groups() -> None:
    node = coordinator()
    for number in range(300):
        node.receive(Propose(f"g{number}", "b2", 9, (Proposal(1, "join", "p"),)))
        node.serve_log()
    crowd = [Proposal(n, "join", f"p{n}") for n in range(1, 1001)]
    for start in range(0, 1000, 64):
        node.receive(Propose("big", "b2", 9, tuple(crowd[start : start + 64])))
    node.serve_log()
    group = node.machine.replica.get("big")
    assert len(group.members) == 1000 and group.version == 2, "the joins are batched into two decisions"
    node.install_view(1)
    node.serve_log()
    assert not any(group.members for group in node.machine.replica.groups.values())
    assert msgspec.msgpack.encode(group.snapshot())
