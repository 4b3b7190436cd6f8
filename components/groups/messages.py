"""Messages and log entries of Group Services. Any component may import this module.

A *proposal* is one client operation, numbered by its node. A *decision* settles a batch of proposals and takes effect
once it is durable in the registry log. A group's `version` counts decisions and its `sequence` counts events. A
coordinator's *term* is the log index of its takeover entry. Bodies are opaque bytes, which the service encodes.

A *session* is one run of a node's groups process, and is higher at each start; proposals are numbered within it. A
`view` of type int numbers one group's member lists, whereas a `ViewId` identifies the cluster's membership view from
liveness. A vote's `protocol` is its id, and a `phase` is one of its rounds. `tag` and `field(name=...)` give the names
on the wire, which must not change. `forgetting.py` defines *floor* and *base*.
"""

from typing import Literal

import msgspec
from covey.bus.machine import Message
from covey.components.interfaces.groups import Default, Op, Vote

SERVICE = "groups"
ENTRY_KIND = "group"  # The kind of the registry log entries. Each group's name is its slot.
VOTED_TOPIC = "groups.voted"  # Published on the coordinator's node when a vote ends.
TAKEOVER_SLOT = "/coordinator"  # This is not a valid group name.
FORGOTTEN_SLOT = "/forgotten"
UNNUMBERED = 0  # The announcement number of a `Fast`, or the number of a `Proposal`, that has not been given one.

ViewId = tuple[int, int]
MemberKey = tuple[int, str, str]  # Node number, boot id and client name.
FastReport = dict[str, tuple[tuple[int, int], ...]]  # Per group, pairs of a view and its number of known fast messages.
Kind = Literal["joined", "left", "failed", "expelled", "message", "state", "decided", "rejected", "frozen", "thawed"]
VoteOrigin = Literal["voted", "abstained", "silent", "gone"]
Outcome = Literal["decided", "rejected", "withdrawn"]

# --- group state ----------------------------------------------------------------------------------------------


class Member(msgspec.Struct, frozen=True, array_like=True):
    """A group member: one bus client (`client`) under one boot id of a node.

    `joined` is the sequence number of its join event, and `view` the membership view at that time. The node's absence
    from an older view does not mean that the member failed.
    """

    node: int
    boot_id: str
    client: str
    joined: int = 0
    view: ViewId = (0, 0)

    @property
    def key(self) -> MemberKey:
        """The member's identity: node, boot id and client name."""
        return (self.node, self.boot_id, self.client)


class Event(msgspec.Struct, frozen=True, array_like=True):
    """A group event. All members receive the same events in the same order.

    `who` lists the affected members, or the sender (with `joined` 0 if it is not a member). `body` is the message,
    value, proposal or expulsion reason, and `number` the sender's proposal number. `frozen` and `thawed` are local
    events that use no sequence number. If `fast` is set, `sequence` counts the view's fast messages.
    """

    kind: Kind
    sequence: int
    view: int
    who: tuple[Member, ...] = ()
    body: bytes = b""
    number: int = 0
    fast: bool = False


class Frontier(msgspec.Struct, frozen=True, array_like=True):
    """A node's deduplication state: all proposals of `session` up to `number` are settled.

    `aborted` lists recent ones that had no effect, for example because they were withdrawn.
    """

    session: int
    number: int
    aborted: tuple[int, ...] = ()


class Settled(msgspec.Struct, frozen=True, array_like=True):
    """A decision's update to one node's `Frontier`."""

    node: int
    session: int
    number: int
    aborted: tuple[int, ...] = ()


def display_name(op: Op) -> str:
    """Return an operation's display name: `join`, `expel`, `state` or `message`."""
    return "message" if op == "propose" else op


class VoteRules(msgspec.Struct, frozen=True, array_like=True):
    """Voting rules: up to `phases` rounds of `deadline` seconds. `default` applies to members that do not vote."""

    phases: int = 1
    default: Default = "reject"
    deadline: float = 5.0


class Cast(msgspec.Struct, frozen=True, array_like=True):
    """One member's vote in one round, its reason, and whether it was explicit or the default."""

    node: int
    client: str
    vote: Vote
    reason: str = ""
    origin: VoteOrigin = "voted"


class Tally(msgspec.Struct, frozen=True, array_like=True):
    """The record of a vote: proposal, proposer, votes per round and outcome.

    `protocol` is the version of the resulting decision. `(session, number)` identifies the proposal on its node.
    """

    protocol: int
    op: Op
    proposer: Member
    session: int
    number: int
    body: bytes
    target: Member | None
    rules: VoteRules
    outcome: Outcome
    rounds: tuple[tuple[Cast, ...], ...]


class Decision(msgspec.Struct, frozen=True, array_like=True):
    """A group's transition from `version - 1` to `version`, committed before it is announced.

    `view` is the group's view number afterwards, and `tally` the vote behind it. `voted`, set by the first member,
    lists the operations that need a vote. `fast_count` counts the preceding view's fast messages, or is -1 if not
    applicable. `term` and `previous_term` are the terms of this decision and the previous one; they distinguish
    versions that are reused after a registry restore.
    """

    group: str
    version: int
    view: int
    events: tuple[Event, ...] = ()
    settled: tuple[Settled, ...] = ()
    tally: Tally | None = None
    voted: tuple[Op, ...] | None = None
    fast_count: int = -1
    term: int = 0
    previous_term: int = 0
    base: int = 0

    @property
    def changes_view(self) -> bool:
        """Whether the membership changes."""
        return any(event.kind in ("joined", "left", "failed", "expelled") for event in self.events)


class GroupState(msgspec.Struct, frozen=True):
    """A group's complete state at `version`.

    Members are in join order. `fast` is set once the group uses fast messages, and `term` is that of the last decision.
    """

    name: str
    version: int = 0
    view: int = 0
    sequence: int = 0
    members: tuple[Member, ...] = ()
    state: bytes = b""
    frontiers: tuple[tuple[int, Frontier], ...] = ()  # Sorted by node number.
    voted: tuple[Op, ...] = ()
    fast: bool = False
    term: int = 0
    base: int = 0


class Census(msgspec.Struct, frozen=True):
    """The floor, and the base of every group that exists. It tells a node which of its groups are forgotten."""

    floor: int
    bases: dict[str, int]

    def is_forgotten(self, name: str, counter: int) -> bool:
        """Return whether `counter`, a version or view number, belongs to an earlier, deleted group of this name.

        An existing group's numbers are above its base, and a future group's will be above the floor.
        """
        return counter <= self.bases.get(name, self.floor)


class Snapshot(msgspec.Struct, frozen=True):
    """A group's state and recent decisions, for a node that lags too far.

    `replaces_version` is the node's current version if a registry restore invalidated it.
    """

    state: GroupState
    recent: tuple[Decision, ...] = ()
    replaces_version: int = msgspec.field(default=0, name="instead_of")


# --- log entries ----------------------------------------------------------------------------------------------


class Forgotten(msgspec.Struct, frozen=True):
    """A batch of forgotten groups, and the floor after it."""

    floor: int = 0
    names: tuple[str, ...] = ()


class SlotEntry(msgspec.Struct, frozen=True):
    """A log entry in the group's slot. The latest entry alone restores the group.

    It is void if a `Takeover` lies between index `term` and the entry. In the slot `/forgotten`, only `term` and
    `forgotten` have a meaning.
    """

    term: int
    state: GroupState
    decision: Decision
    forgotten: Forgotten | None = None


class Takeover(msgspec.Struct, frozen=True):
    """A log entry in slot `/coordinator`: `node` now coordinates, and later entries of lower terms are void.

    Valid only if `(epoch, session, count)` exceeds that of all earlier takeovers, since a stale one can commit late.
    """

    node: int
    epoch: int
    session: int
    count: int


# --- between nodes --------------------------------------------------------------------------------------------


class Proposal(msgspec.Struct, frozen=True, array_like=True):
    """One operation, numbered per node, group and session. `void` replaces a withdrawn one.

    `rules` requests a vote, `target` is the member to expel, and `outside` marks a non-member. In the first member's
    join, `voted` lists the operations that will need a vote.
    """

    number: int
    op: Op
    client: str = ""
    body: bytes = b""
    rules: VoteRules | None = None
    target: Member | None = None
    outside: bool = False
    voted: tuple[Op, ...] = ()


class Propose(Message, frozen=True):
    """Node to coordinator: consecutively numbered proposals.

    Retried from the lowest unsettled number. Each number is decided once, even across coordinators. `session` increases
    whenever the sender restarts. `floor` is the sender's, here and in other messages, and None counts as 0.
    """

    group: str
    boot_id: str
    session: int
    proposals: tuple[Proposal, ...]
    floor: int | None = None


class Outdated(Message, frozen=True):
    """Coordinator to node, for a `Propose` or `FastSend` with an old session: renumber in a session above `session`.

    Sessions come from the clock, so a new run starts below its predecessor if the clock was set back.
    """

    group: str
    session: int


class Announce(Message, frozen=True):
    """Coordinator to all nodes: a committed decision, as announcement `number` of this term.

    Sent once. A node detects a loss from the next announcement or `Heartbeat`, and sends `Fetch`.
    """

    term: int
    number: int
    decision: Decision


class Heartbeat(Message, frozen=True, tag="Beat"):
    """The coordinator's heartbeat, with its latest announcement `number`. Nodes treat it as contact with the quorum.

    It is also the response to proposals that are already settled.
    """

    term: int
    number: int


class Fetch(Message, frozen=True):
    """Node to coordinator: request everything after `versions`, the `(version, term)` that it has of each group.

    Sent in each new term and after a gap, and retried until a complete `FetchResponse` arrives for this `session`.
    `fast_counts` counts the node's fast messages per group and view. The node accepts no more from terms before `term`.
    """

    session: int
    versions: dict[str, tuple[int, int]] = msgspec.field(name="have")
    term: int = 0
    fast_counts: FastReport = msgspec.field(default_factory=dict, name="fast")
    floor: int | None = None


class FastMessage(msgspec.Struct, frozen=True, array_like=True):
    """A fast message, with its sender and the number that the sender's node assigned in `session`."""

    sender: Member
    session: int
    number: int
    body: bytes


class FastSend(Message, frozen=True):
    """Node to coordinator: sequence these `(number, client, body)` items, which follow number `after` (0 if none).

    Retried from the first unsequenced message. Each number is accepted once.
    """

    group: str
    boot_id: str
    session: int
    after: int
    messages: tuple[tuple[int, str, bytes], ...]
    floor: int | None = None


class FastRefused(Message, frozen=True):
    """Coordinator to node: the sender is not a member. If this is lost, the request times out."""

    group: str
    session: int
    number: int


class Fast(Message, frozen=True):
    """Coordinator to all nodes: a view's fast messages, numbered from `first`.

    `number` is an announcement number, or `UNNUMBERED` inside a `FetchResponse`. `end` is the view's final count, or -1
    if unknown.
    """

    term: int
    number: int
    group: str
    view: int
    first: int
    messages: tuple[FastMessage, ...]
    end: int = -1


class RecoverFast(Message, frozen=True, tag="Lend"):
    """New coordinator to a node that is ahead: send the fast messages beyond `after`. Retried until answered."""

    term: int
    group: str
    view: int
    after: int


class RecoverFastResponse(Message, frozen=True, tag="Lent"):
    """The response to `RecoverFast`: the node's buffered messages, numbered from `first`."""

    term: int
    group: str
    view: int
    first: int
    messages: tuple[FastMessage, ...]


class FetchResponse(Message, frozen=True, tag="Caught"):
    """The idempotent response to `Fetch`. If `complete`, the node is caught up to announcement `number`.

    Otherwise it fetches again. Only a `Fetch` whose `request_term` is current counts as a fast-message report.
    If the node had another floor, `floor` and `bases` form a `Census`.
    """

    session: int
    request_term: int = msgspec.field(name="asked")
    term: int
    number: int
    complete: bool
    decisions: tuple[Decision, ...] = ()
    snapshots: tuple[Snapshot, ...] = ()
    fast_messages: tuple[Fast, ...] = msgspec.field(default=(), name="fast")
    floor: int = 0
    bases: dict[str, int] | None = None


class CallVote(Message, frozen=True):
    """Coordinator to all nodes: collect the local members' votes within `remaining` seconds.

    `protocol` identifies the vote: it is the group version that the vote's decision will have. The call is retried
    where votes are missing, and is superseded by that decision, a later phase or a new coordinator.
    """

    term: int
    group: str
    protocol: int
    phase: int
    rules: VoteRules = msgspec.field(name="terms")
    op: Op
    proposer: Member = msgspec.field(name="who")
    target: Member | None
    body: bytes
    remaining: float = msgspec.field(name="left")


class Votes(Message, frozen=True):
    """Node to coordinator: its members' votes as `(client, vote, reason)`. None selects the default.

    `protocol` and `phase` are those of the `CallVote`. Resent when the call is repeated. A member's first vote counts.
    """

    term: int
    group: str
    protocol: int
    phase: int
    votes: tuple[tuple[str, Vote | None, str], ...]


GroupsMessage = (
    Propose | Outdated | Announce | Heartbeat | Fetch | FetchResponse | CallVote | Votes
    | FastSend | FastRefused | Fast | RecoverFast | RecoverFastResponse
)  # fmt: skip

# --- local events ---------------------------------------------------------------------------------------------


class ClientGone(msgspec.Struct, frozen=True):
    """A local bus client has disconnected."""

    client: str
