"""Building a decision: membership changes first and together, each node's proposals in order, and none twice."""

from covey.components.groups.decision_builder import Draft, QueuedProposal, draft_decision
from covey.components.groups.messages import Decision, Event, Member, Proposal, Settled
from covey.components.groups.replica import Group, Replica
from covey.components.groups.settings import Settings
from covey.components.interfaces.groups import Op

NODES = {1: "b1", 2: "b2", 3: "b3"}
VIEW = (4, 9)
A, B = Member(1, "b1", "a", 1, (4, 1)), Member(2, "b2", "b", 1, (4, 1))


def group(*members: Member) -> Group:
    replica = Replica(Settings())
    if members:
        replica.apply(Decision("db", 1, 1, (Event("joined", 1, 1, members),), (Settled(1, 5, 3),)))
    return replica.get("db")


def queued(node: int, number: int, op: Op, client: str = "", body: bytes = b"", boot_id: str = "") -> QueuedProposal:
    return QueuedProposal(node, boot_id or NODES[node], 5, Proposal(number, op, client, body), f"cause {node}.{number}")


def expect_draft(
    state: Group,
    queue: list[QueuedProposal],
    failed: set[tuple[int, str, str]] | None = None,
    settings: Settings | None = None,
) -> Draft:
    result = draft_decision(state, queue, failed or set(), VIEW, NODES, settings or Settings())
    assert result is not None
    return result


def test_an_empty_queue_gives_no_decision() -> None:
    assert draft_decision(group(A), [], set(), VIEW, NODES, Settings()) is None


def test_the_first_join_makes_the_group_and_sets_its_value() -> None:
    result = expect_draft(group(), [queued(1, 1, "join", "a", b"v"), queued(2, 1, "join", "b", b"w")])
    joined, state = result.decision.events
    assert [member.client for member in joined.who] == ["a", "b"]
    assert all(member.joined == 1 and member.view == VIEW for member in joined.who)
    assert (state.kind, state.body, state.sequence) == ("state", b"v", 2)
    assert result.decision.settled == (Settled(1, 5, 1), Settled(2, 5, 1))
    assert result.cause == "cause 1.1"


def test_membership_changes_form_one_batch_ahead_of_other_nodes_messages() -> None:
    queue = [
        queued(1, 4, "message", "a", b"first"),
        queued(2, 1, "leave", "b"),
        queued(3, 1, "join", "c"),
        queued(1, 5, "join", "late"),  # Queued behind a message of its own node.
    ]
    result = expect_draft(group(A, B), queue)
    assert [(event.kind, [m.client for m in event.who]) for event in result.decision.events] == [
        ("left", ["b"]),
        ("joined", ["c"]),
    ]
    assert {event.view for event in result.decision.events} == {2} == {result.decision.view}
    assert [waiting.proposal.number for waiting in result.rest] == [4, 5]


def test_failed_members_depart_together_and_before_joins() -> None:
    result = expect_draft(group(A, B), [queued(3, 1, "join", "c")], failed={A.key, B.key})
    assert [event.kind for event in result.decision.events] == ["failed", "joined"]
    assert result.decision.events[0].who == (A, B)


def test_messages_are_numbered_consecutively_and_batches_are_bounded() -> None:
    queue = [queued(1, n, "message", "a", b"x" * 100) for n in range(4, 14)]
    result = expect_draft(group(A), queue, settings=Settings(window=3))
    assert [event.sequence for event in result.decision.events] == [2, 3, 4]
    assert [event.number for event in result.decision.events] == [4, 5, 6]
    assert result.decision.view == 1 and len(result.rest) == 7
    result = expect_draft(group(A), queue, settings=Settings(max_batch_bytes=250))
    assert len(result.decision.events) == 2
    result = expect_draft(group(A), [queued(1, 4, "message", "a", b"x" * 999)], settings=Settings(max_batch_bytes=250))
    assert len(result.decision.events) == 1, "one message is always taken"


def test_a_proposal_without_effect_is_settled_as_aborted() -> None:
    queue = [queued(3, 1, "message", "stranger"), queued(3, 2, "void"), queued(3, 3, "leave", "stranger")]
    result = expect_draft(group(A), queue)
    assert result.decision.events == ()
    assert result.decision.settled == (Settled(3, 5, 1, (1,)),), "a node's later proposals wait behind its message"
    result = expect_draft(group(A), result.rest)
    assert result.decision.settled == (Settled(3, 5, 3, (2, 3)),)


def test_a_second_join_is_settled_without_an_event() -> None:
    result = expect_draft(group(A), [queued(1, 4, "join", "a")])
    assert result.decision.events == () and result.decision.settled == (Settled(1, 5, 4),)


def test_a_member_changes_once_in_a_decision() -> None:
    result = expect_draft(group(A), [queued(1, 4, "leave", "a"), queued(1, 5, "join", "a")])
    assert [event.kind for event in result.decision.events] == ["left"]
    assert [waiting.proposal.number for waiting in result.rest] == [5]


def test_a_join_to_a_full_group_is_aborted() -> None:
    settings = Settings(max_members=2)
    result = expect_draft(group(A, B), [queued(3, 1, "join", "c")], settings=settings)
    assert result.decision.settled == (Settled(3, 5, 1, (1,)),)


def test_proposals_of_a_boot_outside_the_view_are_dropped() -> None:
    assert draft_decision(group(A), [queued(3, 1, "join", "c", boot_id="old")], set(), VIEW, NODES, Settings()) is None
