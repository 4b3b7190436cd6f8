"""The coordinator role, active only on the node of the registry primary. Pure: no I/O.

It appends a `Takeover`, which fences its predecessor's in-flight entries, and loads the log. It then drafts one
decision per group at a time, commits it, applies it locally and announces it. Unanswered requests are retried.

After a takeover, groups that use fast messages also wait for the *flush*, in which the coordinator collects from all
nodes the fast messages that its predecessor sequenced (`fast_sequencer.py`).

`forgetting.py` explains how empty groups are *forgotten*, and defines *floor*, *base* and *census*.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Literal, NamedTuple

import msgspec
from covey.bus.machine import Address, Effect, Message, Publish, Send
from covey.components.liveness.messages import ViewChanged
from covey.components.liveness.views import sharing_interval
from covey.components.registry.messages import AppendSystem, ReadSystem, SystemAppended, SystemRead, SystemRefused

from .ballot import Ballot, audit_record
from .decision_builder import Draft, QueuedProposal, draft_decision, required_vote_rules
from .fast_sequencer import Sequencer, Transport
from .fast_streams import Streams
from .forgetting import Forgetter
from .log_recovery import recover_log
from .messages import (
    ENTRY_KIND,
    SERVICE,
    TAKEOVER_SLOT,
    VOTED_TOPIC,
    Announce,
    CallVote,
    Census,
    Decision,
    Fast,
    FastRefused,
    FastSend,
    Fetch,
    FetchResponse,
    Forgotten,
    Frontier,
    Heartbeat,
    Member,
    MemberKey,
    Outdated,
    Propose,
    RecoverFastResponse,
    SlotEntry,
    Snapshot,
    Takeover,
    ViewId,
    Votes,
)
from .replica import Group, Replica
from .settings import SYSTEM_PREFIX, Settings

REGISTRY = Address("registry")
State = Literal["off", "taking", "loading", "leading"]
"""Not the coordinator; appending the `Takeover`; reading the log; in service."""


class PendingAppend:
    """A decision that is being appended to the log."""

    def __init__(self, request: AppendSystem, decision: Decision, cause: str, now: float) -> None:
        self.request = request
        self.decision = decision
        self.cause = cause
        self.sent_at = now


class Admission(NamedTuple):
    """What the sender of a `Propose` must be told, if anything."""

    newer_session: int = 0  # If not 0, the sender's session is outdated, and it must renumber above this one.
    already_settled: bool = False  # All its proposals are decided, so it has missed the announcement.


class GroupQueue:
    """One group's queued proposals, and its vote or append in progress (never both)."""

    def __init__(self) -> None:
        self.proposals: list[QueuedProposal] = []
        self.accepted: dict[int, tuple[int, int]] = {}  # Per node, the session and number of its last queued proposal.
        self.failed: set[MemberKey] = set()
        self.pending_append: PendingAppend | None = None
        self.ballot: Ballot | None = None
        self.scheduled = False  # The group is waiting for its turn to draft a decision.
        self.enable_fast = False  # The next decision marks the group as using fast messages.
        self.awaiting_flush = False  # The group uses fast messages, and the flush is not finished.

    @property
    def busy(self) -> bool:
        """Whether the group is waiting for votes or fast-message reports."""
        return self.ballot is not None or self.awaiting_flush

    def enqueue(self, node: int, message: Propose, frontier: Frontier | None, capacity: int, cause: str) -> Admission:
        """Queue proposals once each and in order, up to `capacity`. The sender retries the rest."""
        settled_session, settled_number = settled = (frontier.session, frontier.number) if frontier else (0, 0)
        session, last = max(self.accepted.get(node, settled), settled)
        if message.session < session:
            return Admission(newer_session=session)
        if message.session > session:
            self.drop_node(node)
            last = 0
        for proposal in message.proposals:
            if proposal.number == last + 1 and len(self.proposals) < capacity:
                self.proposals.append(QueuedProposal(node, message.boot_id, message.session, proposal, cause))
                last = proposal.number
            elif proposal.op == "void" and proposal.number <= last:
                self._withdraw(node, proposal.number)
        self.accepted[node] = (message.session, last)
        if not message.proposals or message.session != settled_session:
            return Admission()
        return Admission(already_settled=message.proposals[-1].number <= settled_number)

    def drop_node(self, node: int) -> None:
        """Drop the proposals of a node's earlier session."""
        self.proposals = [queued for queued in self.proposals if queued.node != node]
        if self.ballot is not None and self.ballot.queued.node == node:
            self.ballot.withdrawn = True

    def _withdraw(self, node: int, number: int) -> None:
        """Make a queued proposal void, so that it is settled without effect, or end the vote on it."""
        for index, queued in enumerate(self.proposals):
            if queued.node == node and queued.proposal.number == number:
                void = msgspec.structs.replace(queued.proposal, op="void", body=b"", rules=None)
                self.proposals[index] = queued._replace(proposal=void)
        ballot = self.ballot
        if ballot is not None and ballot.queued.node == node and ballot.queued.proposal.number == number:
            ballot.withdrawn = True

    def departing_members(self) -> set[MemberKey]:
        """Return the members that will not vote any more, because they have failed or are about to leave."""
        return self.failed | {queued.key for queued in self.proposals if queued.proposal.op in ("leave", "failed")}


class Coordinator:
    """Serializes each group's proposals, commits decisions and announces them.

    Invariants: 1. a group has at most one vote or decision in progress; 2. a decision in flight is its group's next
    version, and is written in the registry's current epoch; 3. queues and appends are bounded.
    """

    def __init__(
        self,
        node: int,
        session: int,
        settings: Settings,
        replica: Replica,
        effects: list[Effect],
        apply_decision: Callable[[Decision], object],
        apply_snapshot: Callable[[Snapshot], None],
        streams: Streams,
        apply_fast: Callable[[Fast], object],
        apply_census: Callable[[Census], None],
    ) -> None:
        """The `apply_` callbacks apply results to the local replica."""
        self._node = node
        self._session = session
        self._settings = settings
        self._replica = replica
        self._effects = effects
        self._apply_decision = apply_decision
        self._apply_snapshot = apply_snapshot
        self._streams = streams
        self._apply_fast = apply_fast
        self._apply_census = apply_census
        self.forgetter = Forgetter(settings, replica, streams, effects)
        self._sequencer = Sequencer(
            settings, replica, streams, Transport(self._send, self._send_heartbeat, self._announce_fast)
        )
        self.state: State = "off"
        self.epoch = 0  # The registry's Raft term.
        self.term = 0  # The log index of this coordinator's `Takeover`.
        self._takeovers = 0  # How many takeovers this process has attempted.
        self.announcement_number = 0  # Counts this term's announcements across all groups.
        self._view: ViewId = (0, 0)  # The cluster's membership view.
        self._nodes: dict[int, str] = {}  # The boot id of each node in that view.
        self._queues: dict[str, GroupQueue] = {}
        self._appends: dict[str, PendingAppend] = {}  # By log entry id.
        self._ballots: dict[str, Ballot] = {}
        self._ready_system_groups: deque[str] = deque()
        self._ready_user_groups: deque[str] = deque()
        # Each node that joins the cluster also joins system groups and broadcasts in them. To let such nodes share
        # decisions, these groups are *held* for the view's `sharing_interval` once their queue is empty.
        self._sharing_interval = 0.0
        self._held_until: dict[str, float] = {}
        self._takeover_request: AppendSystem | ReadSystem | None = None
        self._takeover_sent_at = 0.0
        self._heartbeat_at = 0.0
        # Per group, the members whose node missed the flush deadline.
        self._abandoned_members: dict[str, set[Member]] = {}

    # --- leadership and membership -----------------------------------------------------------------------------

    def lead(self, now: float, epoch: int) -> None:
        """Take over, because this node is the registry primary in `epoch`."""
        if self.state != "off" and self.epoch == epoch:
            return
        self.retire()
        self.epoch = epoch
        self._take_over(now)

    def _take_over(self, now: float) -> None:
        """Append a `Takeover` entry, whose log index becomes this coordinator's term."""
        self.state = "taking"
        self._takeovers += 1  # Each takeover needs its own entry id, even within one epoch.
        body = msgspec.msgpack.encode(Takeover(self._node, self.epoch, self._session, self._takeovers))
        entry_id = f"groups/{self.epoch}/{self._node}/{self._session}/takeover-{self._takeovers}"
        self._send_takeover_request(
            now,
            AppendSystem(entry_id, self.epoch, ENTRY_KIND, TAKEOVER_SLOT, body, self._settings.retained_log_entries),
        )

    def retire(self) -> None:
        """Step down. The next coordinator finds in-flight work in the log or receives it again."""
        self.state = "off"
        self._queues.clear()
        self._appends.clear()
        self._ballots.clear()
        self._sequencer.retire()
        self._ready_system_groups.clear()
        self._ready_user_groups.clear()
        self._held_until.clear()
        self._abandoned_members.clear()
        self._takeover_request = None

    def view_changed(self, now: float, view: ViewChanged) -> None:
        """Apply a membership view. Members whose boot id is missing from it have failed."""
        if view.id < self._view:
            return
        previous_nodes, self._view = self._nodes, view.id
        self._nodes = {member.number: member.boot_id for member in view.members}
        self._sharing_interval = sharing_interval(view.members)
        if view.left or not self._sharing_interval:
            self._held_until.clear()
        if self.state != "leading":
            return
        for number, boot_id in sorted(self._nodes.items()):
            if previous_nodes.get(number) != boot_id:
                self._send_heartbeat(number)
        for name in sorted(self._replica.groups):
            self._find_failed_members(name)
        if self._sequencer.view_changed(self._nodes):
            self._sequencer.resume_all()
        for name in sorted(self._queues):
            self._schedule(name)
        self._draft_ready_groups(now)

    def _find_failed_members(self, name: str) -> None:
        """Find the members whose node was abandoned, or is missing from a view that is newer than their join."""
        abandoned = self._abandoned_members.get(name, ())
        failed = {
            key
            for key, member in self._replica.get(name).members.items()
            if (self._nodes.get(member.node) != member.boot_id and member.view <= self._view) or member in abandoned
        }
        if failed or name in self._queues:
            self._queue_for(name).failed = failed
        if failed:
            self._schedule(name)

    # --- taking over ---------------------------------------------------------------------------------------------

    def _send_takeover_request(self, now: float, request: AppendSystem | ReadSystem) -> None:
        self._takeover_request, self._takeover_sent_at = request, now
        self._effects.append(Send(REGISTRY, request))

    def handle_registry_response(
        self, now: float, response: SystemAppended | SystemRefused | SystemRead, cause: str
    ) -> None:
        """Handle a response from the local registry, ignoring stale ones."""
        if isinstance(response, SystemAppended):
            self.forgetter.handle_appended(response.id)
        pending = self._appends.get(response.id)
        if pending is None and (self._takeover_request is None or self._takeover_request.id != response.id):
            return
        if isinstance(response, SystemRefused):
            if response.epoch not in (0, self.epoch):  # With an unknown or unchanged epoch, `tick` retries.
                self.retire()
        elif isinstance(response, SystemRead):
            self._load_log(now, response)
        elif pending is not None:
            self._announce_committed(now, pending)
        elif self.state == "taking":
            self.state = "loading"
            self.term = response.index
            self._send_takeover_request(now, ReadSystem(f"groups/{self.epoch}/{self.term}/read", ENTRY_KIND))

    def _load_log(self, now: float, read: SystemRead) -> None:
        """Restore the groups from the log and start leading, or take over again if this takeover turns out void."""
        if self.state != "loading":
            return
        recovered = recover_log(read.entries)
        latest_term = recovered.takeovers[-1] if recovered.takeovers else None
        if latest_term != self.term:
            # This takeover is void: a later process on this node took over, or the wall clock, from which sessions
            # derive, went back. Try again with a session that outranks the valid takeover.
            if recovered.latest and recovered.latest.epoch == self.epoch:
                self._session = max(self._session, recovered.latest.session + 1)
            self._take_over(now)
            return
        bases = {name: entries[-1].state.base for name, entries in recovered.groups.items()}
        self._apply_census(Census(recovered.uncleared.floor, bases))
        for _, entries in sorted(recovered.groups.items()):
            self._restore_group(entries)
        sizes = ((slot, len(body)) for slot, _, _, body in read.entries)
        self.forgetter.start(now, self.epoch, self.term, sizes, recovered.uncleared)
        self.state = "leading"
        self._takeover_request = None
        self.announcement_number = 0
        self._sequencer.start_flush(now, self.term, self._nodes, self._node)
        for name in sorted(self._replica.groups):
            self._find_failed_members(name)
        self._send_heartbeats(now)
        self._draft_ready_groups(now)

    def _restore_group(self, entries: list[SlotEntry]) -> None:
        """Bring a group's local replica up to the log: by decisions if none is missing, otherwise by a snapshot."""
        latest = entries[-1].state
        local = self._replica.get_or_new(latest.name, latest.base)
        local_version = local.version
        if (local_version, local.term) == (latest.version, latest.term):
            return
        newer = [entry.decision for entry in entries if entry.decision.version > local_version]
        contiguous = len(newer) == latest.version - local_version > 0
        if contiguous and (newer[0].version, newer[0].previous_term) == (local_version + 1, local.term):
            for decision in newer:
                self._apply_decision(decision)
        else:
            self._apply_snapshot(Snapshot(latest, tuple(entry.decision for entry in entries)))

    # --- proposals -----------------------------------------------------------------------------------------------

    def _queue_for(self, name: str) -> GroupQueue:
        return self._queues.setdefault(name, GroupQueue())

    def handle_propose(self, now: float, node: int, message: Propose, cause: str) -> None:
        """Queue a node's proposals once each and in order."""
        if self.state != "leading" or self._nodes.get(node) != message.boot_id:
            return
        if self._predates_group(message):
            self._send_heartbeat(node, cause)  # It reveals a gap if the node still lacks the floor.
            return
        if not self.forgetter.admit(now, message.group):
            return
        group = self._replica.get(message.group)
        queue = self._queue_for(message.group)
        admission = queue.enqueue(node, message, group.frontiers.get(node), self._settings.max_queued_proposals, cause)
        if admission.newer_session:
            self._send(node, Outdated(message.group, admission.newer_session), cause)
        elif admission.already_settled:
            self._send_heartbeat(node, cause)  # The node missed the announcement; a heartbeat reveals the gap.
        self._schedule(message.group)
        self._draft_ready_groups(now)

    # --- forgetting empty groups ---------------------------------------------------------------------------------

    def _predates_group(self, message: Propose | FastSend) -> bool:
        """Return whether a message may be meant for an earlier group of the same name, which has been forgotten.

        The *floor* is a number that rises whenever empty groups are deleted, and a group's `base` is the floor at its
        creation. So a sender whose floor is below that base has missed a deletion. Its message could be a duplicate,
        and the state that would reveal this was deleted with the earlier group.
        """
        return (message.floor or 0) < self._replica.get_or_new(message.group).base

    def _forget(self, now: float, batch: Forgotten) -> None:
        """Delete a committed batch of empty groups from this node, and prompt the other nodes to do the same.

        A node that sees a gap in the announcement numbers sends a `Fetch`. The response lists the remaining groups.
        """
        census = Census(batch.floor, self._replica.census().bases)
        for name in batch.names:
            del census.bases[name]
            self._abandoned_members.pop(name, None)
        self._apply_census(census)  # This deletes the groups that the census no longer lists.
        self._sequencer.forget(set(batch.names))
        self.announcement_number += 1  # Nothing is sent under this number, so every node sees a gap.
        self._send_heartbeats(now)

    # --- decisions -----------------------------------------------------------------------------------------------

    def _schedule(self, name: str) -> None:
        """Queue a group for drafting, unless it is already queued or held, or its previous decision is in flight."""
        queue = self._queue_for(name)
        if not queue.scheduled and queue.pending_append is None and name not in self._held_until:
            queue.scheduled = True
            ready = self._ready_system_groups if name.startswith(SYSTEM_PREFIX) else self._ready_user_groups
            ready.append(name)

    def _pop_ready_group(self) -> str | None:
        """Return the next scheduled group for which the limits on appends have room."""
        if len(self._appends) >= self._settings.max_appends:
            return None
        if self._ready_system_groups:
            return self._ready_system_groups.popleft()
        if not self._ready_user_groups:
            return None
        append_bytes = sum(len(pending.request.body) for pending in self._appends.values())
        if append_bytes >= self._settings.max_user_append_bytes:
            return None
        return self._ready_user_groups.popleft()

    def _draft_ready_groups(self, now: float) -> None:
        """Draft and append the next decision of each scheduled group, up to the limit on appends."""
        while (name := self._pop_ready_group()) is not None:
            queue = self._queues[name]
            queue.scheduled = False
            group = self._replica.get_or_new(name)
            drafted = self._next_draft(now, queue, group)
            if drafted is not None:
                self._append_decision(now, queue, group, drafted)
            elif not queue.busy:
                del self._queues[name]

    def _next_draft(self, now: float, queue: GroupQueue, group: Group) -> Draft | None:
        """Return a group's next decision, or None if it has no work or is waiting for votes or the flush."""
        queue.proposals = [queued for queued in queue.proposals if self._nodes.get(queued.node) == queued.boot_id]
        queue.awaiting_flush = group.fast and not self._sequencer.flushed
        if queue.awaiting_flush:
            return None
        if queue.ballot is None:
            drafted = draft_decision(group, queue.proposals, queue.failed, self._view, self._nodes, self._settings)
            if drafted is not None:
                return drafted
            if queue.enable_fast and not group.fast:
                # An empty decision records in the log that the group uses fast messages.
                return Draft(Decision(group.name, group.version + 1, group.view), rest=queue.proposals, cause="")
            rules = required_vote_rules(group, queue.proposals[0]) if queue.proposals else None
            if rules is None:
                return None
            queue.ballot = Ballot(group.version + 1, queue.proposals.pop(0), rules, group.members.values(), now)
            self._ballots[group.name] = queue.ballot
            self._call_vote(now, queue.ballot, group.name, self._nodes)
        return self._evaluate_ballot(now, queue, queue.ballot, group)

    # --- votes ---------------------------------------------------------------------------------------------------

    def _call_vote(self, now: float, ballot: Ballot, name: str, nodes: Iterable[int]) -> None:
        """Ask `nodes` for their members' votes in the ballot's current round."""
        ballot.called_at = now
        queued = ballot.queued
        remaining = max(ballot.expires_at - now, 0.0)
        proposer = self._replica.get(name).members.get(queued.key) or Member(*queued.key)
        proposal = queued.proposal
        call = CallVote(
            self.term, name, ballot.protocol, ballot.phase, ballot.rules, proposal.op, proposer, proposal.target,
            proposal.body, remaining,
        )  # fmt: skip
        for node in sorted(nodes):
            self._send(node, call, queued.cause)

    def _next_call_at(self, ballot: Ballot) -> float:
        return ballot.called_at + self._settings.retry_delay(len(ballot.queued.proposal.body))

    def handle_votes(self, now: float, node: int, message: Votes) -> None:
        """Record the votes of a node's members."""
        ballot, boot_id = self._ballots.get(message.group), self._nodes.get(node)
        if self.state != "leading" or message.term != self.term or ballot is None or boot_id is None:
            return
        if ballot.protocol == message.protocol:
            for client, vote, reason in message.votes:
                ballot.cast((node, boot_id, client), message.phase, vote, reason)
            self._schedule(message.group)
            self._draft_ready_groups(now)

    def _evaluate_ballot(self, now: float, queue: GroupQueue, ballot: Ballot, group: Group) -> Draft | None:
        """Advance a vote, and return its decision if it has ended."""
        if self._nodes.get(ballot.queued.node) != ballot.queued.boot_id:
            ballot.withdrawn = True
        while (result := ballot.evaluate(now, queue.departing_members())) == "next":
            self._call_vote(now, ballot, group.name, self._nodes)
        if result is None:
            return None
        queue.ballot = None
        del self._ballots[group.name]
        return ballot.draft_outcome(group, result, self._view, self._settings.max_members, queue.proposals)

    def _append_decision(self, now: float, queue: GroupQueue, group: Group, drafted: Draft) -> None:
        """Complete a draft and append it to the log, together with the group state that results from it."""
        decision = drafted.decision
        if group.fast and decision.changes_view:
            # Record how many fast messages the ending view had, so that all members deliver the same ones in it.
            decision = msgspec.structs.replace(decision, fast_count=self._sequencer.close_view(group.name))
        elif queue.enable_fast:
            decision = msgspec.structs.replace(decision, fast_count=0)  # Any count marks the group as using them.
        queue.enable_fast = False
        # For any other node, the group's frontier already says which proposal comes next.
        active_nodes = {queued.node for queued in drafted.rest} | {settled.node for settled in decision.settled}
        queue.accepted = {node: last for node, last in queue.accepted.items() if node in active_nodes}
        queue.proposals = drafted.rest
        if self._sharing_interval and group.name.startswith(SYSTEM_PREFIX) and not drafted.rest:
            self._held_until[group.name] = now + self._sharing_interval
        decision = msgspec.structs.replace(decision, term=self.term, previous_term=group.term, base=group.base)
        next_state = Group(group.snapshot(), self._settings)
        next_state.apply(decision)
        body = msgspec.msgpack.encode(SlotEntry(self.term, next_state.snapshot(), decision))
        entry_id = f"groups/{self.epoch}/{self.term}/{decision.group}/{decision.version}"
        request = AppendSystem(
            entry_id, self.epoch, ENTRY_KIND, decision.group, body, self._settings.retained_log_entries
        )
        queue.pending_append = self._appends[entry_id] = PendingAppend(request, decision, drafted.cause, now)
        self._effects.append(Send(REGISTRY, request, drafted.cause))

    def _announce_committed(self, now: float, pending: PendingAppend) -> None:
        """Apply and announce a decision. This must not happen before it is durable (INV-24)."""
        name = pending.decision.group
        del self._appends[pending.request.id]
        self._queues[name].pending_append = None
        self._apply_decision(pending.decision)
        self.forgetter.record_entry(now, name, len(pending.request.body))
        self.announcement_number += 1
        announce = Announce(self.term, self.announcement_number, pending.decision)
        for node in sorted(self._nodes):
            self._send(node, announce, pending.cause)
        if pending.decision.tally is not None:
            self._effects.append(Publish(VOTED_TOPIC, audit_record(name, pending.decision.tally), pending.cause))
        if any(event.kind != "message" for event in pending.decision.events):
            self._find_failed_members(name)
        self._sequencer.resume(name)
        self._schedule(name)
        self._draft_ready_groups(now)

    # --- fast messages -------------------------------------------------------------------------------------------

    def handle_fast_send(self, now: float, node: int, message: FastSend, cause: str) -> None:
        """Sequence a node's fast messages."""
        if self._predates_group(message):
            return
        if self.state == "leading" and self._nodes.get(node) == message.boot_id:
            if self._sequencer.handle_send(node, message, cause):
                self._queue_for(message.group).enable_fast = True
                self._schedule(message.group)
            self._draft_ready_groups(now)

    def handle_recovered_fast(self, now: float, node: int, message: RecoverFastResponse) -> None:
        """Store fast messages recovered from another node."""
        if self.state == "leading" and self._sequencer.record_recovered(node, message):
            self._resume_after_flush(now)

    def _resume_after_flush(self, now: float) -> None:
        """Resume the groups that were waiting for the recovery of fast messages."""
        self._sequencer.resume_all()
        for name in sorted(self._queues):
            self._schedule(name)
        self._draft_ready_groups(now)

    def _abandon_nodes(self, overdue: set[int]) -> None:
        """Stop waiting for nodes whose groups process hangs, and fail their members in groups with fast messages."""
        for name, group in sorted(self._replica.groups.items()):
            members = {member for member in group.members.values() if member.node in overdue} if group.fast else set()
            if members:
                self._abandoned_members[name] = members
                self._find_failed_members(name)
        if self._sequencer.abandon(overdue, self._abandoned_members):
            self._sequencer.resume_all()
        for name in sorted(self._queues):
            self._schedule(name)

    def _announce_fast(self, message: Fast, cause: str) -> None:
        self.announcement_number += 1
        message = msgspec.structs.replace(message, number=self.announcement_number)
        self._apply_fast(message)
        for node in sorted(self._nodes):
            self._send(node, message, cause)

    # --- catch-up and heartbeats ---------------------------------------------------------------------------------

    def handle_fetch(self, now: float, node: int, message: Fetch, cause: str) -> None:
        """Send a node one batch of what it lacks. Its counts of fast messages double as its report for the flush."""
        if self.state != "leading" or node not in self._nodes:
            return
        if message.term == self.term and self._sequencer.record_report(now, node, message.fast_counts):
            self._resume_after_flush(now)
        versions = message.versions
        bases = None
        if message.floor != self._replica.floor:
            census = self._replica.census()
            bases = census.bases
            versions = {name: held for name, held in versions.items() if not census.is_forgotten(name, held[0])}
        decisions, snapshots, has_all_decisions = self._replica.catch_up_batch(versions)
        fast_messages: list[Fast] = []
        has_all_fast_messages = True
        if self._sequencer.flushed:  # Otherwise the end of the flush announces what the node lacks.
            fast_messages, has_all_fast_messages = self._streams.catch_up_batch(self.term, message.fast_counts)
        response = FetchResponse(
            session=message.session,
            request_term=message.term,
            term=self.term,
            number=self.announcement_number,
            complete=has_all_decisions and has_all_fast_messages,
            decisions=tuple(decisions),
            snapshots=tuple(snapshots),
            fast_messages=tuple(fast_messages),
            floor=self._replica.floor,
            bases=bases,
        )
        self._send(node, response, cause)

    def _send(self, node: int, message: Message, cause: str = "") -> None:
        """Send a message. The local node gets only those that do not merely repeat the state of its replica."""
        if node != self._node or isinstance(message, Outdated | CallVote | FastRefused):
            self._effects.append(Send(Address(SERVICE, node), message, cause))

    def _send_heartbeat(self, node: int, cause: str = "") -> None:
        self._send(node, Heartbeat(self.term, self.announcement_number), cause)

    def _send_heartbeats(self, now: float) -> None:
        self._heartbeat_at = now + self._settings.heartbeat_interval
        for node in sorted(self._nodes):
            self._send_heartbeat(node)

    # --- timers --------------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float | None:
        """When `tick` must be called next."""
        if self.state == "off":
            return None
        if self.state != "leading":
            return self._takeover_sent_at + self._settings.retry_interval
        retry = self._settings.retry_interval
        times = [self._heartbeat_at, *(pending.sent_at + retry for pending in self._appends.values())]
        times += self._held_until.values()
        for name, ballot in self._ballots.items():
            # A vote cannot be concluded while its group waits for room to append, so its deadline would fire forever.
            if not self._queues[name].scheduled:
                times.append(min(ballot.expires_at, self._next_call_at(ballot)))
        times += [time for time in (self._sequencer.deadline, self.forgetter.deadline) if time is not None]
        return min(times)

    def tick(self, now: float) -> None:
        """Retry unanswered requests, end expired ballots, abandon hung nodes, draft decisions and send heartbeats."""
        if self._takeover_request is not None and now >= self._takeover_sent_at + self._settings.retry_interval:
            self._send_takeover_request(now, self._takeover_request)
        for pending in self._appends.values():
            if now >= pending.sent_at + self._settings.retry_interval:
                pending.sent_at = now
                self._effects.append(Send(REGISTRY, pending.request, pending.cause))
        for name in [name for name, until in self._held_until.items() if now >= until]:
            del self._held_until[name]
            self._schedule(name)
        for name, ballot in sorted(self._ballots.items()):
            if now >= ballot.expires_at:
                self._schedule(name)
            elif now >= self._next_call_at(ballot):
                self._call_vote(now, ballot, name, ballot.nodes_with_missing_votes() & self._nodes.keys())
        self._sequencer.tick(now)
        if overdue := self._sequencer.overdue_nodes(now):
            self._abandon_nodes(overdue)
        if self.state == "leading":
            self._draft_ready_groups(now)
            # A group has a queue only while it has work in progress.
            if batch := self.forgetter.start_clearing_if_committed(busy=self._queues):
                self._forget(now, batch)
            self.forgetter.tick(now, busy=self._queues)
            if now >= self._heartbeat_at:
                self._send_heartbeats(now)

    def check_invariants(self) -> None:
        """Raise AssertionError when an invariant of the class does not hold."""
        in_flight = [pending.decision.group for pending in self._appends.values()]
        assert len(in_flight) == len(set(in_flight)), f"1: two decisions of a group in flight: {in_flight}"
        for pending in self._appends.values():
            group = self._replica.get_or_new(pending.decision.group)
            assert pending.decision.version == group.version + 1, f"2: {pending.decision} at {group.version}"
            assert pending.request.epoch == self.epoch, f"2: {pending.request.id} in epoch {self.epoch}"
        assert len(self._appends) <= self._settings.max_appends, f"3: {len(self._appends)} appends in flight"
        for name, queue in self._queues.items():
            assert queue.ballot is None or queue.pending_append is None, f"INV-23 vote and decision overlap in {name}"
            assert self._ballots.get(name) is queue.ballot, f"1: the ballot of {name} does not match its queue"
            assert len(queue.proposals) <= self._settings.max_queued_proposals, (
                f"3: {len(queue.proposals)} proposals wait in {name}"
            )
