"""A multi-round vote at the coordinator. Pure: no I/O.

A round ends at the first `reject`, when all members have voted, or at its deadline; `ROUND_RESULTS` gives the result.
The default vote applies to members that do not vote. Failures are never voted on, and a member does not vote on its own
expulsion. A vote exists only in memory and is abandoned if the coordinator fails before committing the outcome.
"""

from collections.abc import Collection, Iterable
from typing import Any, Literal

from covey.components.interfaces.groups import Vote

from .decision_builder import Draft, QueuedProposal, change_events
from .messages import (
    Cast,
    Decision,
    Event,
    Kind,
    Member,
    MemberKey,
    Outcome,
    Settled,
    Tally,
    ViewId,
    VoteOrigin,
    VoteRules,
    display_name,
)
from .replica import Group

MAX_AUDITED_VOTES = 50  # The transcript has all votes.

MAX_REASON_CHARS = 200  # Longer reasons are truncated.
MAX_TALLY_REASON_CHARS = 32 * 1024  # The total for all reasons in one tally.

RoundVotes = Literal["against", "unanimous", "mixed"]

ROUND_RESULTS: dict[tuple[RoundVotes, bool], Outcome | Literal["next"]] = {
    # The key is the summary of a round's votes, and whether it was the last round.
    ("against", False): "rejected",
    ("against", True): "rejected",
    ("unanimous", False): "decided",
    ("unanimous", True): "decided",
    ("mixed", False): "next",
    ("mixed", True): "decided",
}


class Ballot:
    """A vote in progress. `protocol`, its id, is the version of its eventual decision. `phase` is its round."""

    def __init__(
        self, protocol: int, queued: QueuedProposal, rules: VoteRules, voters: Iterable[Member], now: float
    ) -> None:
        self.protocol = protocol
        self.queued = queued
        self.rules = rules
        self.phase = 1
        self.expires_at = now + rules.deadline
        self.called_at = now  # When `CallVote` was last sent.
        self.withdrawn = False  # Set if the proposing node withdraws the proposal, restarts or leaves the view.
        target = queued.proposal.target
        self._voters = [member.key for member in voters if target is None or member.key != target.key]
        self._casts: dict[MemberKey, Cast] = {}  # The votes of the current round.
        self._rounds: list[tuple[Cast, ...]] = []
        self._reason_chars_left = MAX_TALLY_REASON_CHARS

    def cast(self, key: MemberKey, phase: int, vote: Vote | None, reason: str) -> None:
        """Record a vote for the current round. Only a member's first vote counts."""
        if phase == self.phase and key in self._voters:
            self._record(key, vote, reason, "voted" if vote else "abstained")

    def _record(self, key: MemberKey, vote: Vote | None, reason: str, origin: VoteOrigin) -> None:
        """Store a member's vote unless it has one in this round. None stands for the default vote."""
        if key not in self._casts:
            reason = reason[: min(MAX_REASON_CHARS, self._reason_chars_left)]
            self._reason_chars_left -= len(reason)
            node, _, client = key
            self._casts[key] = Cast(node, client, vote or self.rules.default, reason, origin)

    def nodes_with_missing_votes(self) -> set[int]:
        """Return the nodes with members that have not voted in this round."""
        return {node for node, boot_id, client in self._voters if (node, boot_id, client) not in self._casts}

    def evaluate(self, now: float, gone: Collection[MemberKey]) -> Outcome | Literal["next"] | None:
        """Return the outcome, `next` if another round starts, or None while votes are missing.

        The members in `gone` have failed or are about to leave, so they get the default vote without being waited for.
        """
        if self.withdrawn:
            self._end_round()
            return "withdrawn"
        for key in self._voters:
            if key in gone:
                self._record(key, None, "", "gone")
            elif now >= self.expires_at:
                self._record(key, None, "", "silent")
        votes = [cast.vote for cast in self._casts.values()]
        if "reject" not in votes and len(votes) < len(self._voters):
            return None
        votes_seen: RoundVotes = "against" if "reject" in votes else "mixed" if "continue" in votes else "unanimous"
        result = ROUND_RESULTS[votes_seen, self.phase >= self.rules.phases]
        self._end_round()
        if result == "next":
            self.phase += 1
            self.expires_at = now + self.rules.deadline
        return result

    def _end_round(self) -> None:
        self._rounds.append(tuple(self._casts[key] for key in self._voters if key in self._casts))
        self._casts = {}

    def draft_outcome(
        self, group: Group, outcome: Outcome, view: ViewId, max_members: int, rest: list[QueuedProposal]
    ) -> Draft:
        """Return the decision for an outcome. `rest` is the remaining queue."""
        node, session, proposal = self.queued.node, self.queued.session, self.queued.proposal
        # The proposer need not be a member: it may be joining, or proposing from outside.
        proposer = group.members.get(self.queued.key) or Member(*self.queued.key)
        applied = Settled(node, session, proposal.number)
        aborted = Settled(node, session, proposal.number, aborted=(proposal.number,))
        rounds = tuple(self._rounds)
        tally = Tally(
            self.protocol, proposal.op, proposer, session, proposal.number, proposal.body, proposal.target, self.rules,
            outcome, rounds,
        )  # fmt: skip
        settled, events = applied, []
        if outcome != "decided":
            settled = aborted
            events = [Event("rejected", group.sequence + 1, group.view, (proposer,), proposal.body, proposal.number)]
        elif proposal.op in ("join", "expel"):
            events = change_events(group, self.queued, view, max_members)
            if not events:  # The member to expel has already left, or the group is full.
                settled = aborted
        else:
            kind: Kind = "state" if proposal.op == "state" else "decided"
            events = [Event(kind, group.sequence + 1, group.view, (proposer,), proposal.body, proposal.number)]
        # Only a join or an expulsion starts a new view, and its events carry the new number.
        group_view = max((event.view for event in events), default=group.view)
        return Draft(
            Decision(group.name, self.protocol, group_view, tuple(events), (settled,), tally), rest, self.queued.cause
        )


def audit_record(group: str, tally: Tally) -> dict[str, Any]:
    """Return the audit record of a vote."""
    casts = [(phase, cast) for phase, votes in enumerate(tally.rounds, 1) for cast in votes]
    casts.sort(key=lambda entry: entry[1].vote != "reject")  # Rejections come first, so that truncation keeps them.
    return {
        "group": group,
        "protocol": tally.protocol,
        "proposal": display_name(tally.op),
        "by": f"{tally.proposer.client}@{tally.proposer.node}",
        "outcome": tally.outcome,
        "votes": [
            [phase, f"{cast.client}@{cast.node}", cast.vote, cast.reason or cast.origin]
            for phase, cast in casts[:MAX_AUDITED_VOTES]
        ],
        "more": max(0, len(casts) - MAX_AUDITED_VOTES),
    }
