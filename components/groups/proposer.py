"""Tracks local proposals until they are settled. Pure: no I/O.

Each group's proposals are numbered consecutively and retried from the lowest unsettled one. A client gets its reply
only after the local replica has applied the decision. An abandoned proposal may already be decided, so it is resent as
`void`; only if it is settled as void is it known to have had no effect.
"""

import math
from typing import Any, Literal

import msgspec
from covey import errors
from covey.bus.machine import Address, Effect, Reply, Send
from covey.components.interfaces.groups import GroupPosition, JoinResult, Op

from .decision_builder import vote_rules_for
from .fast_streams import Streams
from .messages import SERVICE, UNNUMBERED, Decision, Frontier, Proposal, Propose, Tally
from .replica import Group, Replica
from .results import format_member, format_members, format_value, format_votes
from .settings import Settings

MAX_REJECTIONS_SHOWN = 3  # An error's text names this many rejecting members. Its details have all votes.


class PendingProposal:
    """An unsettled local proposal."""

    def __init__(self, proposal: Proposal, request: int | None, expires_at: float, cause: str) -> None:
        self.number = proposal.number
        self.original = proposal
        self.request = request  # The client request to answer; None if there is none, or it was answered.
        # When to withdraw the proposal, or, once it is withdrawn, when to report a timeout.
        self.expires_at = expires_at
        self.withdrawal_reason = ""  # Empty unless the proposal was withdrawn.
        self.cause = cause

    @property
    def op(self) -> Op:
        """The requested operation."""
        return self.original.op

    @property
    def client(self) -> str:
        """The requesting client."""
        return self.original.client

    def withdraw(self, reason: str) -> None:
        """Withdraw the proposal. The body of a vote is kept for the `rejected` event."""
        self.withdrawal_reason = reason
        if self.original.rules is None:
            self.original = msgspec.structs.replace(self.original, body=b"")

    def to_send(self) -> Proposal:
        """Return the proposal to send to the coordinator."""
        op: Op = "void" if self.withdrawal_reason else self.op
        return msgspec.structs.replace(self.original, number=self.number, op=op)


class ProposalQueue:
    """This node's proposals in one group, in order."""

    def __init__(self, session: int) -> None:
        self.session = session
        self.last_number = 0  # The number of the last proposal that was queued.
        self.last_sent = 0  # The number of the last proposal that was sent.
        self.items: list[PendingProposal] = []
        self.retry_at = 0.0

    def number_from_one(self) -> None:
        """Renumber the unsettled proposals from 1, as a coordinator expects if it has no record of this queue."""
        self.last_number = len(self.items)
        for number, item in enumerate(self.items, 1):
            item.number = number


class Proposer:
    """Sends and settles local proposals. Invariant: a queue's numbers are consecutive and end at `last_number`."""

    def __init__(
        self,
        node: int,
        boot_id: str,
        session: int,
        settings: Settings,
        replica: Replica,
        streams: Streams,
        effects: list[Effect],
    ) -> None:
        self._streams = streams
        self._node = node
        self.boot_id = boot_id
        self._session = session
        self._settings = settings
        self._replica = replica
        self._effects = effects
        self._queues: dict[str, ProposalQueue] = {}
        self._busy_queues: dict[str, ProposalQueue] = {}  # The queues that have unsettled proposals.
        self._next_due_at = 0.0  # No timer expires before this. It saves scanning a thousand busy groups at every step.
        self.primary = 0  # The coordinator's node, or 0 if it is unknown.
        self._extended_until: dict[str, float] = {}  # Per group, how long timeouts are postponed because of a vote.

    # --- new proposals -------------------------------------------------------------------------------------------

    def add(self, now: float, group: str, proposal: Proposal, request: int | None, cause: str) -> None:
        """Queue a proposal, and reply to `request`, if any, once it is settled."""
        queue = self._queues.setdefault(group, ProposalQueue(self._session))
        if request is not None and len(queue.items) >= self._settings.max_queued_proposals:
            text = f"{len(queue.items)} proposals from this node are pending in group {group}"
            self._reply(request, errors.Overloaded(text, "wait for responses before sending more"), cause)
            return
        self._busy_queues[group] = queue
        queue.last_number += 1
        rules = vote_rules_for(self._replica.get(group), proposal)
        vote_duration = rules.phases * rules.deadline if rules else 0.0
        proposal = msgspec.structs.replace(proposal, number=queue.last_number, rules=rules or proposal.rules)
        queue.items.append(
            PendingProposal(proposal, request, now + vote_duration + self._settings.decision_timeout, cause)
        )
        if len(queue.items) == 1:
            self._schedule_retry(now, queue)
        self._next_due_at = min(self._next_due_at, queue.retry_at)
        self._send_new(group, queue)

    def extend_for_vote(self, now: float, group: str, remaining: float | None = None) -> None:
        """Extend a group's timeouts for a vote that has `remaining` seconds to run; None if it has ended."""
        # Proposals that were queued behind a vote get a full timeout from its end, since they could not run before.
        if remaining is not None or (group in self._extended_until and group in self._busy_queues):
            self._extended_until[group] = now + (remaining or 0.0) + self._settings.decision_timeout
        else:
            self._extended_until.pop(group, None)

    def pending_membership(self, group: str, client: str) -> Literal["joining", "leaving"] | None:
        """Return what a client's last unsettled membership change does, or None if it has none."""
        queue = self._queues.get(group)
        for item in reversed(queue.items if queue else []):
            if item.client == client and item.op in ("join", "leave", "failed"):
                return "joining" if item.op == "join" else "leaving"
        return None

    def client_gone(self, now: float, client: str) -> None:
        """Propose the failure of a disconnected client in every group that it has joined or is joining."""
        key = (self._node, self.boot_id, client)
        for name in sorted(self._replica.groups.keys() | self._busy_queues.keys()):
            may_be_member = key in self._replica.get(name).members
            queue = self._busy_queues.get(name)
            # A pending leave does not count, because it is withdrawn if it times out. A failure never is.
            for item in queue.items if queue else ():
                if item.client == client and item.op in ("join", "failed"):
                    may_be_member = item.op == "join"
            if may_be_member:
                self.add(now, name, Proposal(UNNUMBERED, "failed", client), request=None, cause="")

    def joining_clients(self) -> set[str]:
        """Return the clients that have an unsettled join."""
        return {item.client for queue in self._busy_queues.values() for item in queue.items if item.op == "join"}

    # --- sending -------------------------------------------------------------------------------------------------

    def resend(self, now: float) -> None:
        """Resend all queues to a new coordinator, withdrawing votes that were already submitted."""
        self._extended_until.clear()
        self._next_due_at = now
        for name, queue in sorted(self._busy_queues.items()):
            for item in queue.items:
                if item.original.rules is not None and item.number <= queue.last_sent and not item.withdrawal_reason:
                    item.withdraw("the coordinator changed before the vote was decided")
                    item.expires_at = now + self._settings.decision_timeout
            self._send_all(now, name, queue)

    def _schedule_retry(self, now: float, queue: ProposalQueue) -> None:
        body_bytes = sum(len(item.original.body) for item in queue.items[: self._settings.window])
        queue.retry_at = now + self._settings.retry_delay(body_bytes)
        self._next_due_at = min(self._next_due_at, queue.retry_at)

    def _send_all(self, now: float, group: str, queue: ProposalQueue) -> None:
        queue.last_sent = 0
        self._schedule_retry(now, queue)
        self._send_new(group, queue)

    def _send_new(self, group: str, queue: ProposalQueue) -> None:
        """Send the proposals that were not sent yet and fit into the window."""
        batch: list[PendingProposal] = []
        bytes_left = self._settings.max_batch_bytes
        for item in queue.items[: self._settings.window]:
            bytes_left -= len(item.original.body)
            if bytes_left < 0 and item is not queue.items[0]:
                break
            if item.number > queue.last_sent:
                batch.append(item)
        if self.primary and batch:
            queue.last_sent = batch[-1].number
            proposals = tuple(item.to_send() for item in batch)
            message = Propose(group, self.boot_id, queue.session, proposals, self._replica.floor)
            self._effects.append(Send(Address(SERVICE, self.primary), message, batch[0].cause))

    def handle_outdated(self, now: float, group: str, session: int) -> None:
        """Renumber the queue in a session above the one that the coordinator knows."""
        queue = self._queues.get(group)
        if queue is None or queue.session >= session:
            return  # This is a late response to a proposal of an earlier process on this node.
        self._renumber(now, group, queue, session)

    def _renumber(self, now: float, group: str, queue: ProposalQueue, session: int) -> None:
        """Renumber the queue from 1 in a session above `session`, and resend it."""
        queue.session = session + 1
        queue.number_from_one()
        self._send_all(now, group, queue)

    def handle_new_floor(self, now: float) -> None:
        """Restart the proposals of every group that the replica lacks, after empty groups have been deleted.

        Each such deletion raises the *floor* (see `forgetting.py`). A deleted group loses its record of which proposals
        were settled, so the coordinator can no longer detect duplicates. Proposals that are unsafe to repeat are
        therefore withdrawn. The queue is then renumbered from 1 and sent again.
        """
        # Drop the timeout extensions that votes in the deleted groups have caused.
        for name in self._extended_until.keys() - self._replica.groups.keys():
            del self._extended_until[name]
        for name in sorted(self._queues.keys() - self._replica.groups.keys()):
            queue = self._queues[name]
            if not queue.items:
                del self._queues[name]
                continue
            for item in queue.items:
                # A forgotten group had no members, so a client's own membership changes can safely be repeated.
                if item.op not in ("join", "leave", "failed"):
                    self._withdraw_with_timeout(name, item)
            queue.number_from_one()
            self._send_all(now, name, queue)

    def _withdraw_with_timeout(self, group: str, item: PendingProposal) -> None:
        """Withdraw a proposal whose outcome can no longer be determined, and answer its client with Timeout."""
        error = errors.Timeout(f"the outcome of the operation in group {group} is unknown", "it may have taken effect")
        if item.request is not None:
            self._reply(item.request, error, item.cause)
            item.request = None
        # Withdrawing a proposal that has voting `rules` causes a `rejected` event. Remove the rules, so that the event
        # does not reach the members of a new group with this name.
        item.original = msgspec.structs.replace(item.original, rules=None)
        item.withdraw(error.message)

    # --- settling ------------------------------------------------------------------------------------------------

    def settle(self, now: float, group: Group, decision: Decision | None) -> None:
        """Reply to the proposals that the group's frontier now covers. `decision` is None after a snapshot."""
        queue, frontier = self._queues.get(group.name), group.frontiers.get(self._node)
        if queue is None:
            return
        settled_number = frontier.number if frontier and frontier.session == queue.session else 0
        # After a registry restore, the coordinator waits for numbers that this node has already settled.
        if queue.last_number - len(queue.items) > settled_number:
            self._renumber(now, group.name, queue, max(queue.session, frontier.session if frontier else 0))
            return
        if frontier is None or frontier.session != queue.session:
            return
        progressed = False
        while queue.items and queue.items[0].number <= frontier.number:
            self._reply_to_settled(group, queue.items.pop(0), frontier, decision)
            progressed = True
        if not queue.items:
            self._busy_queues.pop(group.name, None)
        elif progressed:
            self._schedule_retry(now, queue)
            self._send_new(group.name, queue)

    def _reply_to_settled(
        self, group: Group, item: PendingProposal, frontier: Frontier, decision: Decision | None
    ) -> None:
        """Reply to a settled proposal with its result, or with the reason why it had no effect."""
        if item.request is None:
            return
        aborted = item.number in frontier.aborted
        tally = self._find_tally(group, item) if item.original.rules is not None else None
        if aborted and tally is not None and tally.outcome == "rejected":
            self._reply(item.request, rejection_error(group.name, tally), item.cause)
        elif aborted and item.withdrawal_reason:
            error = errors.CoordinatorChanged(item.withdrawal_reason, "the proposal had no effect; retry it")
            self._reply(item.request, error, item.cause)
        elif aborted and item.original.target is not None and tally is None:
            text = f"{item.original.target.client} is no longer a member of group {group.name}"
            self._reply(item.request, errors.NotFound(text, "`covey group show` lists the members"), item.cause)
        elif aborted and item.op == "join":
            text = f"group {group.name} has reached the limit of {len(group.members)} members"
            self._reply(item.request, errors.Refused(text, "use several groups"), item.cause)
        elif item.op == "join" and (self._node, self.boot_id, item.client) not in group.members:
            text = f"{item.client} was removed from group {group.name} before its join completed"
            self._reply(item.request, errors.NotMember(text, "join again"), item.cause)
        elif aborted and item.op != "leave":
            text = f"{item.client} is not a member of group {group.name}"
            self._reply(item.request, errors.NotMember(text, "join it first"), item.cause)
        else:
            self._reply(
                item.request, self.build_response(group, item.op, item.client, item.number, decision), item.cause
            )

    def _find_tally(self, group: Group, item: PendingProposal) -> Tally | None:
        session = self._queues[group.name].session
        for tally in reversed(group.tallies):
            if (tally.proposer.node, tally.session, tally.number) == (self._node, session, item.number):
                return tally
        return None

    def build_response(
        self, group: Group, op: Op, client: str, number: int = 0, decision: Decision | None = None
    ) -> GroupPosition:
        """Return the response for a settled proposal."""
        if op == "join":
            member = group.members[(self._node, self.boot_id, client)]
            return JoinResult(
                group.name,
                group.view,
                group.sequence,
                joined=member.joined,
                member=format_member(member),
                members=format_members(group.members.values()),
                state=format_value(group.state),
                fast=self._streams.cursor(group, member.joined),
            )
        sequence = group.sequence
        # Report the sequence number of the proposal's own event. Membership events carry no proposal number.
        for event in decision.events if decision else ():
            if event.number == number > 0 and event.who[0].node == self._node:
                sequence = event.sequence
        return GroupPosition(group.name, group.view, sequence)

    # --- timers ----------------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float | None:
        """When `tick` must be called next."""
        return self._next_due_at if self._busy_queues and self._next_due_at < math.inf else None

    def _earliest_deadline(self) -> float:
        times = [queue.retry_at for queue in self._busy_queues.values() if self.primary]
        for name, queue in self._busy_queues.items():
            extended_until = self._extended_until.get(name, 0.0)
            times.extend(max(item.expires_at, extended_until) for item in queue.items if item.request is not None)
        return min(times, default=math.inf)

    def tick(self, now: float) -> None:
        """Retry unsettled proposals, withdraw overdue ones, and time out unconfirmed withdrawals."""
        if now < self._next_due_at:
            return
        for name, queue in sorted(self._busy_queues.items()):
            for item in queue.items:
                if item.request is None or now < max(item.expires_at, self._extended_until.get(name, 0.0)):
                    continue
                if item.withdrawal_reason:
                    text = f"the proposal to group {name} timed out and its withdrawal was not confirmed"
                    self._reply(item.request, errors.Timeout(text, "it may still take effect"), item.cause)
                    item.request = None
                else:
                    self._extended_until.pop(name, None)
                    item.withdraw(f"proposal withdrawn: not decided within {self._settings.decision_timeout:g} s")
                    item.expires_at = now + self._settings.withdrawal_timeout
                    queue.retry_at = now
            if self.primary and now >= queue.retry_at:
                self._send_all(now, name, queue)
        self._next_due_at = self._earliest_deadline()

    def fail_all(self, error: errors.CoveyError) -> None:
        """Fail and withdraw all client requests. Member failures stay queued."""
        for queue in self._busy_queues.values():
            for item in queue.items:
                if item.request is not None:
                    self._reply(item.request, error, item.cause)
                    item.request = None
                    item.withdraw(error.message)

    def _reply(self, request: int, result: Any, cause: str) -> None:
        self._effects.append(Reply(request, result, cause))

    def check_invariants(self) -> None:
        """Raise AssertionError when the invariant of the class does not hold."""
        for name, queue in self._queues.items():
            numbers = [item.number for item in queue.items]
            assert numbers == list(range(queue.last_number - len(numbers) + 1, queue.last_number + 1)), (
                f"{name}: {numbers}"
            )
            assert (name in self._busy_queues) == bool(numbers), f"{name}: {numbers}"


def rejection_error(group: str, tally: Tally) -> errors.Rejected:
    """Return the error for a rejected proposal, with all votes in its details."""
    last = tally.rounds[-1] if tally.rounds else ()
    against = [
        f"{cast.client}@{cast.node}" + (f" ({cast.reason or cast.origin})") for cast in last if cast.vote == "reject"
    ]
    summary = ", ".join(against[:MAX_REJECTIONS_SHOWN])
    if len(against) > MAX_REJECTIONS_SHOWN:
        summary += f" and {len(against) - MAX_REJECTIONS_SHOWN} more"
    text = f"group {group} rejected the proposal in round {len(tally.rounds)} of {tally.rules.phases}: {summary}"
    votes = msgspec.to_builtins(format_votes(tally))
    return errors.Rejected(text, f"`covey group transcript {group}` shows every vote", votes=votes)
