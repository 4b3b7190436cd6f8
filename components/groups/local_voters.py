"""Collects the votes of local members. Pure: no I/O.

A client becomes a voter by calling `await_vote`. One that has not done so by the third call for a round abstains until
it does, and the default vote applies. If this state is lost, the coordinator asks again.
"""

from typing import NamedTuple

from covey import errors
from covey.bus.machine import Address, Effect, Reply, Send
from covey.components.interfaces.groups import AwaitedVote, CountedVote, Vote

from .ballot import MAX_REASON_CHARS
from .messages import SERVICE, CallVote, Votes
from .replica import Group, Replica
from .requests import AwaitVote, CastVote
from .results import format_call
from .settings import Settings

CALLS_BEFORE_ABSTENTION = 2  # How many calls for one round may pass before an unregistered member abstains.


class _Waiter(NamedTuple):
    request: int
    expires_at: float
    cause: str


class _Round:
    """One round of one vote."""

    def __init__(self, node: int, message: CallVote) -> None:
        self.node = node  # The coordinator's node.
        self.message = message
        self.votes: dict[str, tuple[Vote | None, str]] = {}  # The vote and its reason, by local client.
        self.call_count = 0  # How often the coordinator has sent this round's `CallVote`.

    @property
    def id(self) -> tuple[int, int, int]:
        """The coordinator's term, the vote's id and the phase. A later round has a greater id."""
        return self.message.term, self.message.protocol, self.message.phase


class Voters:
    """Relays vote calls to local members and their votes to the coordinator."""

    def __init__(self, node: int, boot_id: str, settings: Settings, replica: Replica, effects: list[Effect]) -> None:
        self._node = node
        self._boot_id = boot_id
        self._settings = settings
        self._replica = replica
        self._effects = effects
        self._rounds: dict[str, _Round] = {}
        self._registered: set[tuple[str, str]] = set()  # These three are keyed by group and client.
        self._abstaining: set[tuple[str, str]] = set()
        self._waiting: dict[tuple[str, str], list[_Waiter]] = {}

    # --- calls from the coordinator ------------------------------------------------------------------------------

    def handle_call(self, node: int, message: CallVote) -> None:
        """Handle a new or repeated call for votes."""
        name = message.group
        # `protocol` identifies the vote by the group version that its decision will have.
        if self._replica.get(name).version >= message.protocol:
            return  # This is a late duplicate; the vote has ended.
        current = self._rounds.get(name)
        called = _Round(node, message)
        if current is not None and current.id > called.id:
            return  # A later round has already been called.
        if current is None or current.id < called.id:
            self._rounds[name] = current = called
        current.call_count += 1
        self._abstain_for_unregistered(name, current)
        self._send_votes(current, current.votes)  # A repeated call may mean that the votes sent earlier were lost.
        for key in sorted((group, client) for group, client in self._waiting if group == name):
            self._offer_proposal(key)

    def _abstain_for_unregistered(self, name: str, current: _Round) -> None:
        """Cast the default vote for the local members that have no vote function."""
        for node, boot_id, client in self._replica.get(name).members:
            key = (name, client)
            if (node, boot_id) != (self._node, self._boot_id) or key in self._registered:
                continue
            # The member has had time to register, even after a recent join or restart.
            if current.call_count > CALLS_BEFORE_ABSTENTION:
                self._abstaining.add(key)
            # The mark outlasts the round, so that later votes do not wait for this member again.
            if key in self._abstaining:
                current.votes.setdefault(client, (None, ""))

    def _send_votes(self, current: _Round, client_votes: dict[str, tuple[Vote | None, str]]) -> None:
        message = current.message
        votes = tuple((client, vote, reason) for client, (vote, reason) in sorted(client_votes.items()))
        if votes:
            response = Votes(message.term, message.group, message.protocol, message.phase, votes)
            self._effects.append(Send(Address(SERVICE, current.node), response))

    def end_decided_vote(self, group: Group) -> None:
        """End a group's vote if its decision has been applied."""
        current = self._rounds.get(group.name)
        if current is not None and group.version >= current.message.protocol:
            del self._rounds[group.name]

    def abandon_rounds(self) -> None:
        """Abandon all votes after a coordinator change or quorum loss."""
        self._rounds.clear()

    # --- requests of local members -------------------------------------------------------------------------------

    def await_vote(self, now: float, request_id: int, request: AwaitVote, cause: str) -> None:
        """Register a voter, and reply when there is a proposal or its wait expires."""
        key = (request.group, request.client)
        if (self._node, self._boot_id, request.client) not in self._replica.get(request.group).members:
            raise errors.NotMember(f"{request.client} is not a member of group {request.group}", "join it first")
        self._registered.add(key)
        self._abstaining.discard(key)
        expires_at = now + min(max(0.0, request.wait), self._settings.max_poll_duration)
        self._waiting.setdefault(key, []).append(_Waiter(request_id, expires_at, cause))
        self._offer_proposal(key)

    def _offer_proposal(self, key: tuple[str, str]) -> None:
        """Answer a member's `await_vote` with the current round, unless it has voted or is the one to be expelled."""
        name, client = key
        current = self._rounds.get(name)
        if current is None or client in current.votes:
            return
        target = current.message.target
        if target is not None and target.key == (self._node, self._boot_id, client):
            return
        for waiter in self._waiting.pop(key, ()):
            self._effects.append(Reply(waiter.request, AwaitedVote(format_call(current.message)), waiter.cause))

    def cast(self, request: CastVote) -> CountedVote:
        """Record a client's vote. The first one counts."""
        current = self._rounds.get(request.group)
        if current is None or (current.message.protocol, current.message.phase) != (request.protocol, request.phase):
            text = f"round {request.phase} of vote {request.protocol} in group {request.group} has ended"
            raise errors.Refused(text, "the vote was not counted; wait for the next round")
        vote, reason = current.votes.setdefault(request.client, (request.vote, request.reason[:MAX_REASON_CHARS]))
        self._send_votes(current, {request.client: (vote, reason)})
        return CountedVote(request.group, vote)

    def forget(self, names: set[str]) -> None:
        """Drop the voters and rounds of forgotten groups."""
        self._registered = {(group, voter) for group, voter in self._registered if group not in names}
        self._abstaining = {(group, voter) for group, voter in self._abstaining if group not in names}
        self._rounds = {group: current for group, current in self._rounds.items() if group not in names}

    def client_gone(self, client: str) -> None:
        """Forget a disconnected client."""
        self._registered = {(group, voter) for group, voter in self._registered if voter != client}
        self._abstaining = {(group, voter) for group, voter in self._abstaining if voter != client}
        self._waiting = {
            (group, voter): waiters for (group, voter), waiters in self._waiting.items() if voter != client
        }

    # --- status --------------------------------------------------------------------------------------------------

    def phase(self, name: str) -> str | None:
        """Return the progress of a group's vote for display, or None if there is no vote."""
        current = self._rounds.get(name)
        return f"voting {current.message.phase}/{current.message.rules.phases}" if current else None

    # --- timers --------------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float | None:
        """When `tick` must be called next."""
        return min((waiter.expires_at for waiters in self._waiting.values() for waiter in waiters), default=None)

    def tick(self, now: float) -> None:
        """Answer expired waits."""
        expired = [key for key, waiters in self._waiting.items() if any(now >= waiter.expires_at for waiter in waiters)]
        for key in sorted(expired):
            for waiter in self._waiting.pop(key):
                self._effects.append(Reply(waiter.request, AwaitedVote(None), waiter.cause))
