"""Builds a decision from queued proposals: membership changes first as one batch, then messages. Pure: no I/O.

Each node's proposals keep their order, so a leave can overtake only other nodes' messages. A proposal that needs a vote
goes to `ballot.py` when it reaches the head of the queue.
"""

from collections.abc import Collection, Mapping
from typing import Literal, NamedTuple

from .messages import Decision, Event, Kind, Member, MemberKey, Proposal, Settled, ViewId, VoteRules
from .replica import Group
from .settings import Settings


class QueuedProposal(NamedTuple):
    """A proposal queued at the coordinator, with its origin."""

    node: int
    boot_id: str
    session: int
    proposal: Proposal
    cause: str

    @property
    def key(self) -> MemberKey:
        """The identity of the proposing client."""
        return (self.node, self.boot_id, self.proposal.client)


def vote_rules_for(group: Group, proposal: Proposal) -> VoteRules | None:
    """Return a proposal's own voting rules, the defaults if the group votes on this operation, or None."""
    if proposal.op == "void" or not group.members:  # It was withdrawn, or there is nobody to vote.
        return None
    return proposal.rules or (VoteRules() if proposal.op in group.voted else None)


def is_authorized(group: Group, queued: QueuedProposal) -> bool:
    """Return whether a proposal's client may send to the group, change its state or expel a member.

    Any member may. So may a non-member that sets `outside`, if the group is not empty.
    """
    return queued.key in group.members or (queued.proposal.outside and bool(group.members))


def required_vote_rules(group: Group, queued: QueuedProposal) -> VoteRules | None:
    """Return the voting rules of a queued proposal, or None if it needs no vote."""
    # A repeated join or an unauthorized proposal changes nothing, so it is settled without asking the members.
    no_effect = queued.key in group.members if queued.proposal.op == "join" else not is_authorized(group, queued)
    return None if no_effect else vote_rules_for(group, queued.proposal)


class Draft(NamedTuple):
    """An uncommitted decision and the proposals that remain queued."""

    decision: Decision
    rest: list[QueuedProposal]
    cause: str


class _SettledBuilder:
    """Collects the proposals that a decision settles, per node."""

    def __init__(self) -> None:
        self._last: dict[int, tuple[int, int]] = {}  # Per node, the session and number of its last settled proposal.
        self._aborted: dict[int, list[int]] = {}
        self.cause = ""  # The trace id of the decision: that of the first proposal that has one.

    def add(self, queued: QueuedProposal, applied: bool = True) -> None:
        self._last[queued.node] = (queued.session, queued.proposal.number)
        if not applied:
            self._aborted.setdefault(queued.node, []).append(queued.proposal.number)
        self.cause = self.cause or queued.cause

    def build(self) -> tuple[Settled, ...]:
        return tuple(
            Settled(node, session, number, tuple(self._aborted.get(node, ())))
            for node, (session, number) in sorted(self._last.items())
        )


class _MembershipChanges:
    """The membership changes of one decision."""

    def __init__(self, group: Group, failed: Collection[MemberKey], view: ViewId, max_members: int) -> None:
        self._group = group
        self._view = view
        self._max_members = max_members
        self.failed = [member for key, member in group.members.items() if key in failed]
        self.left: list[Member] = []
        self.expelled: list[tuple[Member, QueuedProposal]] = []
        self.joined: list[QueuedProposal] = []
        self._touched = set(failed)  # The members that this decision already changes.

    def __len__(self) -> int:
        return self._departure_count + len(self.joined)

    @property
    def _departure_count(self) -> int:
        return len(self.failed) + len(self.left) + len(self.expelled)

    @property
    def survivors(self) -> int:
        """How many of the members stay."""
        return len(self._group.members) - self._departure_count

    def add(self, queued: QueuedProposal) -> Literal["applied", "aborted", "deferred"]:
        """Add a join, leave, failure or expulsion, and return what becomes of it.

        An aborted change is settled without effect. A deferred one waits for the next decision, because this one
        already changes that member.
        """
        if queued.proposal.op == "void":
            return "aborted"
        target = queued.proposal.target
        key = target.key if target else queued.key
        if key in self._touched:
            return "deferred"
        self._touched.add(key)
        member = self._group.members.get(key)
        if queued.proposal.op == "join":
            size = self.survivors + len(self.joined)
            if member is None and size >= self._max_members:
                return "aborted"
            if member is None:
                self.joined.append(queued)
            return "applied"  # The join of an existing member succeeds too, but causes no event.
        # Only an expulsion has a target. A leave or failure concerns the proposer itself and needs no authorization.
        if member is None or (target is not None and not is_authorized(self._group, queued)):
            return "aborted"
        if target is not None:
            self.expelled.append((member, queued))
        else:
            (self.left if queued.proposal.op == "leave" else self.failed).append(member)
        return "applied"

    def events(self) -> list[Event]:
        """Return one event per kind of change, with departures before joins."""
        sequence, view = self._group.sequence, self._group.view + 1
        events: list[Event] = []

        def add(kind: Kind, members: tuple[Member, ...], body: bytes = b"") -> None:
            if members:
                events.append(Event(kind, sequence + len(events) + 1, view, members, body))

        add("failed", tuple(self.failed))
        add("left", tuple(self.left))
        for member, queued in self.expelled:
            add("expelled", (member,), queued.proposal.body)
        joined = sequence + len(events) + 1  # The sequence number that the join event is about to get.
        add("joined", tuple(Member(*queued.key, joined=joined, view=self._view) for queued in self.joined))
        if self.joined and not self.survivors and self.joined[0].proposal.body:
            first = self.joined[0]  # The first member of an empty group sets its initial state.
            add("state", (Member(*first.key, joined=joined, view=self._view),), first.proposal.body)
        return events


def change_events(group: Group, queued: QueuedProposal, view: ViewId, max_members: int) -> list[Event]:
    """Return the events of one membership change alone; none if there is nothing to change."""
    changes = _MembershipChanges(group, failed=(), view=view, max_members=max_members)
    changes.add(queued)
    return changes.events()


def draft_decision(
    group: Group,
    queue: list[QueuedProposal],
    failed: Collection[MemberKey],
    view: ViewId,
    nodes: Mapping[int, str],
    settings: Settings,
) -> Draft | None:
    """Return a group's next decision, or None if there is nothing to decide.

    `failed` holds the members that have failed, and `nodes` the boot ids in membership view `view`. Proposals of other
    nodes are dropped.
    """
    queue = [queued for queued in queue if nodes.get(queued.node) == queued.boot_id]
    settled = _SettledBuilder()
    changes = _MembershipChanges(group, failed, view, settings.max_members)
    rest: list[QueuedProposal] = []
    # Once a proposal is deferred, so are its node's later ones: settling a number also settles all lower numbers.
    deferred_nodes: set[int] = set()
    for queued in queue:
        eligible = (
            queued.node not in deferred_nodes
            and _is_membership_change(queued.proposal)
            and required_vote_rules(group, queued) is None
        )
        result = changes.add(queued) if eligible and len(changes) < settings.max_members else "deferred"
        if result == "deferred":
            deferred_nodes.add(queued.node)
            rest.append(queued)
        else:
            settled.add(queued, applied=result == "applied")
    events = changes.events()
    group_view = group.view + 1 if events else group.view
    if not events:
        events, rest = _batch_messages(group, rest, settled, settings)
    # A decision without events is still needed if it settles proposals, because their nodes wait for that.
    if not events and not settled.build():
        return None
    # The first member of an empty group chooses which operations need a vote.
    voted = changes.joined[0].proposal.voted if changes.joined and not changes.survivors else None
    decision = Decision(group.name, group.version + 1, group_view, tuple(events), settled.build(), voted=voted)
    return Draft(decision, rest, settled.cause)


def _is_membership_change(proposal: Proposal) -> bool:
    """Return whether a proposal is batched with the membership changes rather than the messages.

    A withdrawn vote counts as a message, because the members receive a `rejected` event for it.
    """
    if proposal.op == "void":
        return proposal.rules is None
    return proposal.op not in ("message", "state", "propose")


def _batch_messages(
    group: Group, queue: list[QueuedProposal], settled: _SettledBuilder, settings: Settings
) -> tuple[list[Event], list[QueuedProposal]]:
    """Return the events for one batch of messages and state changes, and the proposals that stay queued."""
    events: list[Event] = []
    rest: list[QueuedProposal] = []
    deferred_nodes: set[int] = set()
    bytes_left = settings.max_batch_bytes
    full = False
    for queued in queue:
        op, body = queued.proposal.op, queued.proposal.body
        # The first message is taken whatever its size, so that a large one cannot block the queue.
        full = full or len(events) >= settings.window or (len(body) > bytes_left and bool(events))
        # Later proposals must not overtake one that needs a vote.
        full = full or required_vote_rules(group, queued) is not None
        if full or queued.node in deferred_nodes or _is_membership_change(queued.proposal):
            deferred_nodes.add(queued.node)
            rest.append(queued)
            continue
        allowed = is_authorized(group, queued)
        # A withdrawn vote (`void`) causes a `rejected` event but counts as aborted. A `propose` gets here only if it is
        # not authorized; otherwise it goes to a vote.
        settled.add(queued, applied=allowed and op in ("message", "state"))
        if allowed:
            kind: Kind = "rejected" if op == "void" else "message" if op == "message" else "state"
            sequence, sender = group.sequence + len(events) + 1, group.members.get(queued.key) or Member(*queued.key)
            events.append(Event(kind, sequence, group.view, (sender,), body, queued.proposal.number))
            bytes_left -= len(body)
    return events, rest
