"""Leader election: the election timer, pre-vote and voting (Raft thesis 3.4, 3.10 and 9.6). Pure: no I/O.

An election waits for the candidate's disk and then for a voter's, which may take longer than any fixed timeout. So a
server neither starts nor supports another election while it writes a term or a vote, and afterwards it allows the
others time in proportion to that write. If their disks are slower still, the candidate's timeout doubles each time.
"""

from collections.abc import Callable
from math import inf
from typing import Any

from covey.bus.machine import Send

from . import membership, peer_messages
from .interfaces import RaftNode
from .states import State, Trigger

VOTER_WRITES = 2
"""The writes that a voter may need before it responds: one for the new term, and one for its vote."""


class Election:
    """One server's part in elections, as a candidate and as a voter."""

    def __init__(self, raft: RaftNode) -> None:
        self._raft = raft
        self.deadline = 0.0
        self.leader_seen_at = -inf
        self._votes: set[int] = set()
        self.backoff = 0  # The factor for the latest campaign's timeout, or 0 if a leader has been seen since.
        self._disk_allowance_seconds = 0.0  # The time that the other servers' disks are given in this election.

    @property
    def is_writing_vote(self) -> bool:
        """Whether this server knows no leader and is writing a term or a vote."""
        return not self._raft.leader and self._raft.unsynced.has_hard_state

    def random_timeout(self) -> float:
        """Draw a random election timeout."""
        return self._raft.random.uniform(
            self._raft.settings.min_election_seconds, self._raft.settings.max_election_seconds
        )

    def reset_timer(self, now: float) -> None:
        """Wait a full election timeout from now."""
        self.deadline = now + self.random_timeout()

    def on_leader_seen(self, now: float) -> None:
        """Restart the timer, because the leader has sent a message."""
        self.leader_seen_at = now
        self.backoff = 0
        self.reset_timer(now)

    def on_leader_down(self, now: float) -> None:
        """Shorten the timeout because the link to the leader closed."""
        raft = self._raft
        self.leader_seen_at = -inf
        self.deadline = min(
            self.deadline,
            now + raft.random.uniform(raft.settings.min_link_down_seconds, raft.settings.max_link_down_seconds),
        )

    # --- as a candidate ---

    def on_timeout(self, now: float) -> None:
        """Start a pre-vote, if this server is eligible."""
        raft = self._raft
        if raft.leader:
            raft.forget_leader()
            if raft.is_reluctant:  # The others go first. It cannot abstain, since its log may be the only complete one.
                self.deadline = now + raft.settings.min_election_seconds
                return
        self.deadline = now + self._random_retry_delay()
        if (
            raft.state is State.DAMAGED
            or raft.node not in raft.log.configuration.voters
            or raft.disk_retry_at is not None
            or self.is_writing_vote
        ):
            return
        raft.transition(Trigger.ELECTION_TIMEOUT)
        if raft.is_only_voter:
            self._campaign(now, is_transfer=False)
            return
        self._votes = {raft.node}
        last = raft.log.last_position
        for voter in self._other_voters():
            raft.send(voter, peer_messages.PreVote(raft.generation, raft.current_term + 1, last.term, last.index))

    def on_vote_durable(self, now: float, write_seconds: float) -> None:
        """Give the election time to finish, now that the term and vote are durable. A candidate counts its own vote."""
        raft = self._raft
        self._disk_allowance_seconds = min(VOTER_WRITES * write_seconds, raft.settings.max_disk_allowance_seconds)
        if raft.state is State.CANDIDATE:
            self.deadline = now + self.backoff * self.random_timeout() + self._disk_allowance_seconds
            self._count_vote(now, raft.node)
        elif raft.is_only_voter:
            self.deadline = now  # There is no other candidate to wait for.
        else:
            self.deadline += self._disk_allowance_seconds

    def _random_retry_delay(self) -> float:
        settings = self._raft.settings
        return self._raft.random.uniform(settings.min_election_retry_seconds, settings.max_election_retry_seconds)

    def _other_voters(self) -> list[int]:
        return [voter for voter in self._raft.log.configuration.voters if voter != self._raft.node]

    def _campaign(self, now: float, is_transfer: bool) -> None:
        """Become a candidate in the next term. The vote requests are sent once this server's own vote is durable."""
        raft = self._raft
        raft.transition(Trigger.CAMPAIGN)
        raft.current_term += 1
        raft.voted_for = raft.node
        self._votes = set()  # This server's own vote is counted in `on_vote_durable`.
        self.backoff = min(2 * self.backoff or 1, raft.settings.max_election_backoff)
        last = raft.log.last_position
        request = peer_messages.RequestVote(raft.generation, raft.current_term, last.term, last.index, is_transfer)
        raft.hard_state_dirty = True
        raft.persist(
            [], [Send(peer_messages.server_address(voter), request, raft.cause) for voter in self._other_voters()]
        )
        self.reset_timer(now)

    def _count_vote(self, now: float, voter: int) -> None:
        """Count a vote or pre-vote, and advance on a majority."""
        raft = self._raft
        self._votes.add(voter)
        if len(self._votes & set(raft.log.configuration.voters)) < membership.quorum_size(raft.log.configuration):
            return
        if raft.state is State.PRE_CANDIDATE:
            self._campaign(now, is_transfer=False)
        # Even with a majority of other votes, a candidate leads only once its own vote is durable and counted.
        elif raft.node in self._votes:
            raft.become_leader(now)

    def _handle_pre_vote_response(self, now: float, source: int, message: peer_messages.PreVoteResponse) -> None:
        raft = self._raft
        if message.vote_granted:
            if raft.state is State.PRE_CANDIDATE and message.term == raft.current_term + 1:
                self._count_vote(now, source)
        elif message.term > raft.current_term:
            raft.advance_term(now, message.term)

    def _handle_request_vote_response(
        self, now: float, source: int, message: peer_messages.RequestVoteResponse
    ) -> None:
        raft = self._raft
        if message.term > raft.current_term:
            raft.advance_term(now, message.term)
        elif raft.state is not State.CANDIDATE or message.term != raft.current_term:
            return
        elif message.vote_granted:
            self._count_vote(now, source)
        else:
            # The vote may be split, and waiting out the whole timeout would only prolong the outage.
            retry_at = now + self.backoff * self._random_retry_delay() + self._disk_allowance_seconds
            self.deadline = min(self.deadline, retry_at)

    def _handle_timeout_now(self, now: float, source: int, message: peer_messages.TimeoutNow) -> None:
        raft = self._raft
        can_lead = (
            raft.state is State.FOLLOWER and raft.node in raft.log.configuration.voters and not raft.disk_full_reason
        )
        if message.term == raft.current_term and source == raft.leader and can_lead:
            raft.forget_leader()
            self._campaign(now, is_transfer=True)

    # --- as a voter ---

    def _is_log_up_to_date(self, message: peer_messages.PreVote | peer_messages.RequestVote) -> bool:
        """Whether the candidate's log is at least as new as this server's (thesis 3.6.1)."""
        last = self._raft.log.last_position
        return (message.last_log_term, message.last_log_index) >= (last.term, last.index)

    def _has_active_leader(self, now: float) -> bool:
        """Whether a leader is active, in which case candidates are ignored (thesis 4.2.3)."""
        raft = self._raft
        return raft.is_leader or (raft.leader != 0 and now - self.leader_seen_at < raft.settings.min_election_seconds)

    def _handle_pre_vote(self, now: float, source: int, message: peer_messages.PreVote) -> None:
        raft = self._raft
        granted = (
            message.term > raft.current_term and self._is_log_up_to_date(message) and not self._has_active_leader(now)
        )
        # A vote could not be written to a full disk, so the candidate would raise its term in vain, again and again.
        # A vote that is being written belongs to an election that can still succeed.
        granted = granted and raft.disk_retry_at is None and not self.is_writing_vote
        raft.send(
            source,
            peer_messages.PreVoteResponse(raft.generation, message.term if granted else raft.current_term, granted),
        )

    def _handle_request_vote(self, now: float, source: int, message: peer_messages.RequestVote) -> None:
        """Vote for at most one candidate per term. The response waits until the vote is durable."""
        raft = self._raft
        if message.term > raft.current_term:
            if self._has_active_leader(now) and not message.is_transfer:
                return
            raft.advance_term(now, message.term, persist=False)
        granted = (
            message.term == raft.current_term and raft.voted_for in (0, source) and self._is_log_up_to_date(message)
        )
        response = Send(
            peer_messages.server_address(source),
            peer_messages.RequestVoteResponse(raft.generation, raft.current_term, granted),
            raft.cause,
        )
        if not granted:
            if raft.hard_state_dirty:
                raft.persist([])
            raft.effects.append(response)
        elif raft.voted_for == 0 or raft.hard_state_dirty:
            raft.voted_for = source
            raft.hard_state_dirty = True
            self.reset_timer(now)
            raft.persist([], [response])
        elif not raft.unsynced.hold_until_durable(response, raft.current_term):
            # The request is a duplicate, and the vote is already durable.
            raft.effects.append(response)

    handlers: dict[type[Any], Callable[[Election, float, int, Any], None]] = {
        peer_messages.PreVote: _handle_pre_vote,
        peer_messages.PreVoteResponse: _handle_pre_vote_response,
        peer_messages.RequestVote: _handle_request_vote,
        peer_messages.RequestVoteResponse: _handle_request_vote_response,
        peer_messages.TimeoutNow: _handle_timeout_now,
    }
