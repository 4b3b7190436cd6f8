"""The Group Services state machine that every node runs. Pure: no I/O.

It dispatches inputs, keeps the replica up to date and detects quorum loss. A committed decision is valid regardless of
its sender, so it is applied as soon as it is next in its group. Terms and announcement numbers reveal gaps.

Empty groups are eventually *forgotten*, that is, deleted. The *floor* is the number from which new groups count, and
rises with each deletion. A *census* has the floor and lists the remaining groups. See `forgetting.py`.
"""

from typing import Any

from covey.bus.backoff import backoff
from covey.bus.machine import Abandoned, Address, Asked, Effect, Message, Notify, Publish, Received, Send
from covey.components.liveness.messages import ViewChanged
from covey.components.registry.messages import Leading, SystemAppended, SystemRead, SystemRefused

from .coordinator import Coordinator
from .fast_sender import FastSender
from .fast_streams import Streams
from .local_voters import Voters
from .messages import (
    SERVICE,
    Announce,
    CallVote,
    Census,
    ClientGone,
    Decision,
    Fast,
    FastRefused,
    FastSend,
    Fetch,
    FetchResponse,
    Heartbeat,
    Outdated,
    Propose,
    RecoverFast,
    RecoverFastResponse,
    Snapshot,
    Votes,
)
from .pollers import Pollers
from .proposer import Proposer
from .replica import Group, Replica
from .request_handler import RequestHandler
from .settings import Settings

CONTACT_TOPIC = "groups.contact"
SYNCED = "synced"  # Notified once, when this node's replica has first caught up.
MISSED = "missed"  # Notified with a group's name and the number of events that its local members will not get.


class GroupsMachine:
    """Serves replicated groups to local clients.

    Invariants: those of its parts, and each group's recent versions and event numbers are consecutive (INV-23).
    """

    def __init__(self, node: int, boot_id: str, session: int, settings: Settings | None = None) -> None:
        """`session` must be higher at every start of the machine on this node."""
        self._node = node
        self._session = session
        self._settings = settings or Settings()
        self._effects: list[Effect] = []
        self._now = 0.0
        self._contact_at: float | None = None  # When the coordinator was last heard from; None before the first step.
        self._epoch = 0  # The registry's Raft term.
        self._quorate = True
        self.frozen = False
        self.synced = False
        self._term = 0  # The term of the newest known coordinator.
        # This term's announcements are applied up to this number. None until the first catch-up in the term.
        self._applied_number: int | None = None
        self._announced_number = 0  # The highest announcement number seen in this term.
        self._coordinator_node = 0
        self._fetch_at: float | None = None  # When to repeat the unanswered `Fetch`, if there is one.
        self._fetch_repeats = 0
        self._floor_term = 0  # The term in which a coordinator last confirmed the replica's floor.
        self.replica = Replica(self._settings)
        self.streams = Streams(self._settings, session)
        self.pollers = Pollers(self._settings, self.replica, self.streams, self._effects)
        self.proposer = Proposer(node, boot_id, session, self._settings, self.replica, self.streams, self._effects)
        self.fast_sender = FastSender(node, boot_id, session, self._settings, self.replica, self._effects)
        self.voters = Voters(node, boot_id, self._settings, self.replica, self._effects)
        self.requests = RequestHandler(
            node,
            self._settings,
            self.replica,
            self.streams,
            self.pollers,
            self.proposer,
            self.fast_sender,
            self.voters,
            self._effects,
        )
        self.coordinator = Coordinator(
            node,
            session,
            self._settings,
            self.replica,
            self._effects,
            self._apply_decision,
            self._apply_snapshot,
            self.streams,
            self._apply_fast,
            self._apply_census,
        )

    # --- the state machine interface -----------------------------------------------------------------------------

    @property
    def deadline(self) -> float | None:
        """When `step` must be called next if no input arrives."""
        parts = (self.coordinator, self.proposer, self.pollers, self.voters, self.fast_sender)
        times = [self._fetch_at, *(part.deadline for part in parts)]
        if self._contact_at is None:
            return 0.0  # The first step is due at once, and starts the freeze timer.
        if not self.frozen:
            times.append(self._contact_at + self._settings.freeze_timeout)
        return min((time for time in times if time is not None), default=None)

    def step(self, now: float, input: Any = None) -> list[Effect]:
        """Handle one input and return the effects."""
        self._now = now
        if self._contact_at is None:
            self._contact_at = now
        if isinstance(input, Received):
            self._dispatch(now, input)
        elif isinstance(input, Asked):
            self.requests.handle(now, input)
        elif isinstance(input, Abandoned):
            self.pollers.remove(input.request)
        elif isinstance(input, ClientGone):
            self.voters.client_gone(input.client)
            self.proposer.client_gone(now, input.client)
        self.coordinator.tick(now)
        self._sync_with_local_coordinator(now)
        self.proposer.tick(now)
        self.pollers.tick(now)
        self.voters.tick(now)
        self.fast_sender.tick(now)
        if self._fetch_at is not None and now >= self._fetch_at:
            self._fetch(now, self._fetch_repeats + 1)
        self._update_frozen(now)
        effects = list(self._effects)
        self._effects.clear()
        return effects

    # --- incoming messages -----------------------------------------------------------------------------------------

    def _dispatch(self, now: float, received: Received) -> None:
        message, cause = received.message, received.cause
        node = received.source.node or self._node
        if isinstance(message, Leading):
            if node == self._node:
                self._on_primary_changed(now, message)
        elif isinstance(message, ViewChanged):
            if node == self._node:
                self._quorate = message.quorate
                self.coordinator.view_changed(now, message)
        elif isinstance(message, SystemAppended | SystemRefused | SystemRead):
            self.coordinator.handle_registry_response(now, message, cause)
        elif isinstance(message, Propose | Fetch | Votes | FastSend | RecoverFastResponse):
            self._dispatch_to_coordinator(now, node, message, cause)
        else:
            self._dispatch_from_coordinator(now, node, message)

    def _dispatch_to_coordinator(
        self, now: float, node: int, message: Propose | Fetch | Votes | FastSend | RecoverFastResponse, cause: str
    ) -> None:
        if isinstance(message, Propose):
            self.coordinator.handle_propose(now, node, message, cause)
        elif isinstance(message, Fetch):
            self.coordinator.handle_fetch(now, node, message, cause)
        elif isinstance(message, FastSend):
            self.coordinator.handle_fast_send(now, node, message, cause)
        elif isinstance(message, RecoverFastResponse):
            self.coordinator.handle_recovered_fast(now, node, message)
        else:
            self.coordinator.handle_votes(now, node, message)

    def _dispatch_from_coordinator(self, now: float, node: int, message: Message) -> None:
        if isinstance(message, Outdated):
            self.proposer.handle_outdated(now, message.group, message.session)
            self.fast_sender.handle_outdated(now, message.group, message.session)
        elif isinstance(message, FastRefused):
            self.fast_sender.handle_refused(message.group, message.session, message.number)
        elif isinstance(message, Heartbeat):
            if self._accept_term(now, node, message.term):
                self._note_announcement(now, message.number)
        elif isinstance(message, CallVote):
            if self._accept_term(now, node, message.term) and message.group in self.replica.groups:
                self.voters.handle_call(node, message)
                self.proposer.extend_for_vote(now, message.group, message.remaining)
        elif isinstance(message, RecoverFast):
            if self._accept_term(now, node, message.term):
                self._on_recover_fast(node, message)
        elif isinstance(message, Fast):
            self._on_fast(now, node, message)
        elif isinstance(message, Announce):
            self._on_announce(now, node, message)
        elif isinstance(message, FetchResponse):
            self._on_fetch_response(now, node, message)

    def _on_primary_changed(self, now: float, leading: Leading) -> None:
        """Follow a change of the registry primary, which is 0 if it is unknown."""
        if leading.primary and leading.epoch < self._epoch:
            return
        changed = (leading.epoch, leading.primary) != (self._epoch, self.proposer.primary)
        self._epoch = max(self._epoch, leading.epoch)
        self.proposer.primary = self.fast_sender.primary = leading.primary
        if leading.primary != self._node:
            self.coordinator.retire()
        else:
            self.coordinator.lead(now, leading.epoch)
        if changed:
            self.proposer.resend(now)
            self.fast_sender.resend(now)
            # The coordinator may have been leading for a long time, so do not wait for its heartbeat.
            if leading.primary not in (0, self._node):
                self._coordinator_node = leading.primary
                self._fetch(now)

    def _accept_term(self, now: float, node: int, term: int) -> bool:
        """Return whether a coordinator's term is current, and if so record the contact. A new term starts a fetch."""
        if term < self._term:
            return False
        self._contact_at = now
        if term > self._term:
            if self.coordinator.state == "leading":
                self.coordinator.retire()
            self._term, self._coordinator_node = term, node
            self._applied_number = None
            self._announced_number = 0
            self.voters.abandon_rounds()
            self.proposer.resend(now)
            self.fast_sender.resend(now)
            self._fetch(now)
        return True

    def _note_announcement(self, now: float, number: int) -> None:
        """Record that announcement `number` exists, and fetch if this node has not applied it."""
        self._announced_number = max(self._announced_number, number)
        if self._applied_number is None or self._applied_number < self._announced_number:
            self._ensure_fetch(now)

    def _on_announce(self, now: float, node: int, message: Announce) -> None:
        outcome = self._apply_announced(message.decision)  # A committed decision is valid even from an older term.
        if not self._accept_term(now, node, message.term):
            return
        if self._applied_number is not None and message.number == self._applied_number + 1 and outcome != "gap":
            self._applied_number = message.number
        self._note_announcement(now, message.number)

    def _apply_announced(self, decision: Decision) -> str:
        """Apply an announced decision, and return "applied", "known" or "gap" as `Replica.apply` does.

        A delayed decision must not bring a forgotten group back. So a decision for an unknown group is applied only if
        the group's `base`, which is the floor at its creation, equals this node's current floor.
        """
        if decision.group not in self.replica.groups and decision.base != self.replica.floor:
            return "gap"  # This node then fetches from the coordinator, and so gets the group if it still exists.
        return self._apply_decision(decision)

    def _on_fast(self, now: float, node: int, message: Fast) -> None:
        if not self._accept_term(now, node, message.term):
            return  # The current coordinator may not know these messages, so they must not be delivered.
        # Messages of a view that this replica has not reached count as a gap, so a fetch brings them with that view.
        group = self.replica.get(message.group)
        stored = group.base < message.view <= group.view and self._apply_fast(message)
        if self._applied_number is not None and message.number == self._applied_number + 1 and stored:
            self._applied_number = message.number
        self._note_announcement(now, message.number)

    def _apply_fast(self, message: Fast, skip_gap: bool = False) -> bool:
        """Store the current coordinator's fast messages. Return False if earlier ones are missing and not skipped."""
        stored = self.streams.store(message, skip_gap)
        if stored is None:
            return False
        self.fast_sender.handle_sequenced(message.group, message.view, *stored)
        self.pollers.wake(message.group)
        return True

    def _on_recover_fast(self, node: int, message: RecoverFast) -> None:
        """Send a new coordinator the fast messages that it lacks."""
        stream = self.streams.get(message.group, message.view)
        messages = tuple(stream.messages_after(message.after))
        first = stream.count - len(messages) + 1
        response = RecoverFastResponse(message.term, message.group, message.view, first, messages)
        self._effects.append(Send(Address(SERVICE, node), response))

    def _on_fetch_response(self, now: float, node: int, message: FetchResponse) -> None:
        """Apply one batch of catch-up, and fetch again if this node still lags."""
        if not self._accept_term(now, node, message.term) or message.session != self._session:
            return
        if not self._accept_floor(message):
            return
        for decision in message.decisions:
            self._apply_decision(decision)
        for snapshot in message.snapshots:
            local_version = self.replica.get(snapshot.state.name).version
            if snapshot.state.version > local_version or snapshot.replaces_version == local_version:
                self._apply_snapshot(snapshot)
        for announcement in message.fast_messages:
            self._apply_fast(announcement, skip_gap=True)
        if message.request_term != self._term:
            # The coordinator needs this node's fast-message report in its own term. That `Fetch` is already in flight.
            return
        self._fetch_at = None
        if message.complete:
            self._applied_number = max(self._applied_number or 0, message.number)
            self._mark_synced()
        if not message.complete or self._applied_number is None or self._applied_number < self._announced_number:
            self._fetch(now)

    def _accept_floor(self, message: FetchResponse) -> bool:
        """Adopt the floor of a fetch response, and return whether the rest of the response may be applied.

        Return False if the response is outdated, or if it has another floor but lacks the census (`bases`) that tells
        which groups to delete.
        """
        # Within a term the floor only rises, so a lower floor marks an outdated response. In another term, a lower
        # floor can be valid, because the registry may have been restored.
        if message.term == self._floor_term and message.floor < self.replica.floor:
            return False
        if message.bases is not None:
            self._apply_census(Census(message.floor, message.bases))
        if message.floor != self.replica.floor:  # The census was missing.
            return False
        self._floor_term = message.term
        return True

    # --- keeping the replica up to date ----------------------------------------------------------------------------

    def _ensure_fetch(self, now: float) -> None:
        if self._fetch_at is None:
            self._fetch(now)

    def _fetch(self, now: float, repeats: int = 0) -> None:
        """Ask the coordinator for everything that this node lacks. It may only be busy, so repeats slow down."""
        interval = self._settings.retry_interval
        self._fetch_at = now + backoff(interval, 4 * interval, repeats)
        self._fetch_repeats = repeats
        fetch = Fetch(self._session, self.replica.versions(), self._term, self.streams.report(), self.replica.floor)
        self._effects.append(Send(Address(SERVICE, self._coordinator_node), fetch))

    def _apply_decision(self, decision: Decision) -> str:
        """Apply a committed decision if it is the next one of its group. Return the result of `Replica.apply`."""
        outcome = self.replica.apply(decision)
        if outcome == "applied":
            self.streams.apply_decision(decision)
            self._after_group_changed(self.replica.groups[decision.group], decision)
        return outcome

    def _after_group_changed(self, group: Group, decision: Decision | None) -> None:
        self.voters.end_decided_vote(group)
        self.proposer.extend_for_vote(self._now, group.name)
        self.proposer.settle(self._now, group, decision)
        self.pollers.wake(group.name)

    def _apply_snapshot(self, snapshot: Snapshot) -> None:
        """Replace a group with a snapshot, because this node lagged too far or the registry was restored."""
        name = snapshot.state.name
        before = self.replica.get(name)
        self.replica.restore(snapshot)
        missed, _ = self.replica.get(name).events_since(before.sequence)
        if missed and any(member.node == self._node for member in before.members.values()):
            self._effects.append(Notify(MISSED, (name, missed)))
        if snapshot.replaces_version:
            self.streams.drop(name)
            self.pollers.rewind(name)
        for decision in snapshot.recent:
            self.streams.apply_decision(decision)
        self._after_group_changed(self.replica.get(name), decision=None)

    def _apply_census(self, census: Census) -> None:
        """Adopt a new floor, and drop everything that this node holds for forgotten groups."""
        if census.floor == self.replica.floor:
            return
        names = self.replica.apply_census(census)
        self.streams.apply_census(census)
        self.fast_sender.forget(names)
        self.voters.forget(names)
        self.proposer.handle_new_floor(self._now)

    def _sync_with_local_coordinator(self, now: float) -> None:
        """Mark the replica as up to date while the coordinator runs here, because it applies decisions directly."""
        if self.coordinator.state == "leading":
            self._contact_at = now
            if self._term != self.coordinator.term:
                self.voters.abandon_rounds()
            self._term, self._coordinator_node = self.coordinator.term, self._node
            self._applied_number = self._announced_number = self.coordinator.announcement_number
            self._fetch_at = None
            self._mark_synced()

    def _mark_synced(self) -> None:
        if not self.synced:
            self.synced = True
            self.pollers.mark_synced()
            self._effects.append(Notify(SYNCED))

    def _update_frozen(self, now: float) -> None:
        """Freeze or thaw the groups according to quorum and coordinator contact, and publish each change."""
        silent = self._contact_at is not None and now >= self._contact_at + self._settings.freeze_timeout
        frozen = silent or not self._quorate
        if frozen == self.frozen:
            return
        self.frozen = self.requests.frozen = frozen
        if frozen:
            self.voters.abandon_rounds()
            self.fast_sender.fail_all(self.requests.frozen_error("the message may or may not have been delivered"))
            self.proposer.fail_all(self.requests.frozen_error("the outcome of the operation is unknown"))
        self.pollers.set_frozen(frozen)
        self._effects.append(Publish(CONTACT_TOPIC, {"frozen": frozen}))

    def local_members(self) -> set[str]:
        """Return the local clients that are members of any group, or are joining one."""
        this_boot = (self._node, self.proposer.boot_id)
        groups = self.replica.groups.values()
        members = {m.client for group in groups for m in group.members.values() if (m.node, m.boot_id) == this_boot}
        return members | self.proposer.joining_clients()

    def check_invariants(self) -> None:
        """Raise AssertionError when one of the machine's invariants does not hold."""
        self.coordinator.check_invariants()
        self.proposer.check_invariants()
        self.fast_sender.check_invariants()
        self.streams.check_invariants()
        for name, group in self.replica.groups.items():
            versions = [decision.version for decision in group.recent]
            first = group.version - len(versions) + 1
            assert versions == list(range(first, group.version + 1)), f"INV-23 version gap in {name}: {versions}"
            sequences = [event.sequence for decision in group.recent for event in decision.events]
            start = group.sequence - len(sequences) + 1
            assert sequences == list(range(start, group.sequence + 1)), f"INV-23 event gap in {name}: {sequences}"
