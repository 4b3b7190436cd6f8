"""The replica: decisions apply once and in order, and a lagging node gets exactly what it lacks."""

import msgspec
import pytest
from covey.components.groups.log_recovery import recover_log
from covey.components.groups.messages import (
    TAKEOVER_SLOT,
    Decision,
    Event,
    GroupsMessage,
    GroupState,
    Kind,
    Member,
    Proposal,
    Propose,
    Settled,
    SlotEntry,
    Snapshot,
    Takeover,
)
from covey.components.groups.replica import Replica
from covey.components.groups.settings import NAME, Settings
from msgspec.structs import replace

A = Member(1, "b1", "a", 1)
B = Member(2, "b2", "b", 2)


def decision(version: int, kind: Kind, *who: Member, body: bytes = b"", group: str = "db") -> Decision:
    """Return decision number `version`, which holds one event and settles one proposal of node 1."""
    return Decision(group, version, version, (Event(kind, version, version, who, body),), (Settled(1, 7, version),))


def filled(count: int, settings: Settings | None = None) -> Replica:
    replica = Replica(settings or Settings())
    assert replica.apply(decision(1, "joined", A)) == "applied"
    for version in range(2, count + 1):
        assert replica.apply(decision(version, "message", A, body=b"%d" % version)) == "applied"
    return replica


def test_a_decision_is_applied_only_as_the_next_of_its_group() -> None:
    replica = filled(2)
    assert replica.apply(decision(2, "message", A)) == "known"
    assert replica.apply(decision(4, "message", A)) == "gap"
    assert replica.apply(decision(3, "joined", B)) == "applied"
    assert replica.apply(decision(4, "left", A)) == "applied"
    group = replica.get("db")
    assert list(group.members.values()) == [B]
    assert (group.version, group.sequence, group.view) == (4, 4, 4)
    assert group.frontiers[1].number == 4


def test_looking_up_an_unknown_group_does_not_create_it() -> None:
    replica = Replica(Settings())
    assert replica.get("x").version == 0
    assert replica.versions() == {}


def test_the_state_value_is_cleared_when_the_last_member_departs() -> None:
    replica = filled(1)
    replica.apply(decision(2, "state", A, body=b"v"))
    assert replica.get("db").state == b"v"
    replica.apply(decision(3, "failed", A))
    assert replica.get("db").state == b""


def test_a_replica_restored_from_a_snapshot_continues_like_the_original() -> None:
    replica, other = filled(5), Replica(Settings())
    state = msgspec.msgpack.decode(msgspec.msgpack.encode(replica.get("db").snapshot()), type=GroupState)
    other.restore(Snapshot(state))
    for item in (replica, other):
        item.apply(decision(6, "joined", B))
    assert other.get("db").snapshot() == replica.get("db").snapshot()


def test_events_since_returns_the_retained_events_and_counts_the_missed() -> None:
    group = filled(10, Settings(max_recent_decisions=4)).get("db")
    missed, events = group.events_since(8)
    assert (missed, [event.sequence for event in events]) == (0, [9, 10])
    missed, events = group.events_since(3)
    assert (missed, [event.sequence for event in events]) == (3, [7, 8, 9, 10])
    assert group.events_since(10) == (0, [])
    assert group.events_since(99) == (0, [])


def test_recent_decisions_are_bounded_by_count_and_by_bytes() -> None:
    assert len(filled(50, Settings(max_recent_decisions=10)).get("db").recent) == 10
    replica = filled(1, Settings(max_recent_bytes=5000))
    for version in range(2, 30):
        replica.apply(decision(version, "message", A, body=b"x" * 1000))
    assert len(replica.get("db").recent) == 3


def test_a_lagging_node_gets_decisions_and_one_that_lags_too_far_a_snapshot() -> None:
    replica = filled(10, Settings(max_recent_decisions=4))
    decisions, snapshots, complete = replica.catch_up_batch({"db": (8, 0)})
    assert ([item.version for item in decisions], snapshots, complete) == ([9, 10], [], True)
    assert replica.catch_up_batch({"db": (10, 0)}) == ([], [], True)
    decisions, snapshots, complete = replica.catch_up_batch({})
    assert (decisions, snapshots[0].state.version, complete) == ([], 10, True)
    assert [item.version for item in snapshots[0].recent] == [7, 8, 9, 10]
    assert snapshots[0].replaces_version == 0


@pytest.mark.parametrize("position", [(12, 3), (10, 3), (9, 3)], ids=["higher", "the same", "lower"])
def test_a_node_whose_version_was_rolled_back_gets_a_snapshot(position: tuple[int, int]) -> None:
    """The registry was restored to version 8 of term 3, and the coordinator of term 70 continued from there."""
    replica, survivor = filled(7), filled(7)
    for item in (replica, survivor):
        assert item.apply(replace(decision(8, "message", A), term=3)) == "applied"
    for version in (9, 10):
        after = 70 if version > 9 else 3
        assert replica.apply(replace(decision(version, "message", A), term=70, previous_term=after)) == "applied"
    for version in range(9, position[0] + 1):
        assert survivor.apply(replace(decision(version, "message", A), term=3, previous_term=3)) == "applied"
    assert survivor.versions() == {"db": position}
    eleventh = replace(decision(position[0] + 1, "message", A), term=70, previous_term=70)
    assert survivor.apply(eleventh) == "gap", "it follows a different decision"
    decisions, snapshots, _ = replica.catch_up_batch(survivor.versions())
    assert (decisions, snapshots[0].replaces_version) == ([], position[0])
    survivor.restore(snapshots[0])
    assert survivor.get("db").snapshot() == replica.get("db").snapshot()
    assert replica.catch_up_batch(survivor.versions()) == replica.catch_up_batch({"db": (10, 70)}) == ([], [], True)


def test_a_group_that_a_restored_registry_lacks_is_deleted() -> None:
    survivor = filled(3)
    _, snapshots, complete = Replica(Settings()).catch_up_batch(survivor.versions())
    assert complete and snapshots[0].replaces_version == 3
    survivor.restore(snapshots[0])
    assert survivor.versions() == {}


def test_a_lagging_node_catches_up_in_bounded_batches() -> None:
    settings = Settings(max_batch_bytes=3000)
    replica, other = Replica(settings), Replica(settings)
    for name in ("g1", "g2", "g3"):
        replica.apply(decision(1, "joined", A, group=name))
        for version in range(2, 12):
            replica.apply(decision(version, "message", A, body=b"x" * 300, group=name))
    rounds, complete = 0, False
    while not complete:
        decisions, snapshots, complete = replica.catch_up_batch(other.versions())
        for item in decisions:
            assert other.apply(item) == "applied"
        for snapshot in snapshots:
            other.restore(snapshot)
        rounds += 1
    assert rounds > 3
    assert other.versions() == replica.versions() == {"g1": (11, 0), "g2": (11, 0), "g3": (11, 0)}


def entry(term: int, version: int) -> bytes:
    return msgspec.msgpack.encode(SlotEntry(term, GroupState("db", version), Decision("db", version, 1)))


def takeover(epoch: int, session: int, count: int = 1) -> bytes:
    return msgspec.msgpack.encode(Takeover(1, epoch, session, count))


def test_entries_of_a_dead_coordinator_are_void_after_the_next_takeover() -> None:
    recovered = recover_log(
        [
            (TAKEOVER_SLOT, 1, 1, takeover(1, 10)),
            ("db", 2, 1, entry(1, 1)),
            (TAKEOVER_SLOT, 3, 1, takeover(1, 11)),
            ("db", 4, 1, entry(1, 2)),  # A late append of term 1.
            ("db", 5, 1, entry(3, 2)),
            (TAKEOVER_SLOT, 6, 1, takeover(1, 10, 2)),  # A late takeover of the same failed process.
            ("db", 7, 1, entry(3, 3)),
            (TAKEOVER_SLOT, 8, 2, takeover(2, 1)),
        ]
    )
    assert recovered.takeovers == [1, 3, 8]
    assert [(item.term, item.decision.version) for item in recovered.groups["db"]] == [(1, 1), (3, 2), (3, 3)]


@pytest.mark.parametrize(
    ("name", "valid"),
    [("db", True), ("sys.a-b_1", True), ("Db", False), ("", False), ("a/b", False), ("x" * 65, False)],
)
def test_group_names_are_validated(name: str, valid: bool) -> None:
    assert bool(NAME.fullmatch(name)) is valid


def test_a_message_survives_encoding_and_decoding() -> None:
    message = Propose("db", "b1", 3, (Proposal(1, "join", "a", b"s"), Proposal(2, "void")))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=GroupsMessage) == message
