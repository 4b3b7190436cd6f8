"""The leader role: turns alerts, joins and leaves into the next view. Pure: no I/O.

Runs for one epoch on the node of the registry primary. It loads the views from the log, then repeatedly collects
changes, appends a view and announces it once committed. Outgoing messages are queued in `outbox`.

An entry's id contains the epoch and view number, so the log accepts one view per number. After a process restart within
an epoch, an earlier proposal may still be in flight, so each leader reads its first entry back.
"""

from typing import Literal

import msgspec
from covey.bus.machine import Message
from covey.components.registry.messages import AppendSystem, ReadSystem, SystemRead

from .backoff import RejoinBackoff
from .dissemination import FAN_OUT, CatchUp, relay_children
from .failure_detector import FailureDetector
from .heartbeats import Heartbeats
from .messages import (
    NO_VIEW,
    Alert,
    Configured,
    Heartbeat,
    HeartbeatAck,
    Join,
    JoinDelayed,
    JoinRefused,
    Leave,
    Member,
    RejoinDelay,
    Removed,
    Reprobe,
    View,
    ViewDelta,
    ViewId,
    ViewsAnnounced,
)
from .roll_call import RollCall
from .settings import Settings
from .suspicions import Suspicions
from .views import ViewChain, encode_delta, next_view, sharing_interval

ENTRY_KIND = "view"
DELAY_SLOT_PREFIX = "wait/"
"""Each node's rejoin delay has its own log slot. Views use the unnamed slot."""

REGISTRY = 0
"""The destination in `Leader.outbox` that stands for this node's registry."""

JOIN_EXPIRY_RETRIES = 4
"""Retry intervals without a `Join` after which a pending join is dropped."""

FULL_LISTS_RETAINED = 4
"""How many of the views that the log retains are stored as full member lists instead of deltas."""


class Joiner:
    """A pending join. If the node number is in use, the old boot id is probed until `clone_check_until`.

    If the old boot id answers, the joiner is a *clone*: a second host with a copy of that node's identity.
    """

    def __init__(self, boot_id: str, name: str, now: float) -> None:
        self.boot_id = boot_id
        self.name = name
        self.requested_at = now
        self.view: ViewId = NO_VIEW  # The newest view that the joiner holds.
        self.runs_services = False
        self.clone_check_until: float | None = None
        self.probe_at = now
        self.first_probe_sequence: int | None = None  # Acknowledgements of earlier heartbeats prove nothing.


class Leader:
    """The leader's state for one epoch.

    Invariants: 1. at most one proposal exists, and it follows the last view unless it is being read back; 2. alerts
    come from and refer to members only; 3. a departed boot id never rejoins.
    """

    def __init__(self, epoch: int, number: int, chain: ViewChain, settings: Settings, catch_up: CatchUp) -> None:
        self.epoch = epoch
        self.number = number
        self.chain = chain
        self.settings = settings
        self.catch_up = catch_up
        self.suspicions = Suspicions(number, settings)
        self.backoff = RejoinBackoff(settings)
        self.roll_call = RollCall(settings)
        self.state: Literal["loading", "leading"] = "loading"
        self.outbox: list[tuple[int, Message]] = []  # Pairs of a node number (or REGISTRY) and a message.
        self.joiners: dict[int, Joiner] = {}
        self.configured_boot_ids: set[str] = set()  # The members to mark as online in the next view.
        self.leaving_boot_ids: set[str] = set()
        self.proposal: View | None = None  # The view that is being appended to the log.
        self.changes_pending_since: float | None = None  # When the current batch of changes began.
        self.last_change_at: float | None = None  # When the last view was committed, or this leader first ticked.
        self.propose_at = 0.0  # When to propose that batch.
        self._announced_at = float("-inf")  # When this leader last announced a view.
        self.retry_at: float | None = None  # When to resend the outstanding log request.
        self.read_back_number = 0  # The number of the view that is being read back, or 0.
        self.log_verified = False  # Set after a read-back, when no earlier proposal can be in flight any more.
        self.nodes_to_remove: set[int] = set()  # The cut: the members that the next view declares failed.
        self.isolated = False  # Set while the leader hears no other node; it then removes none.
        self.ticked_at = 0.0
        self._wall_offset: float | None = None  # Wall time minus monotonic time.
        # What was read from the log, until `restore_backoff` uses it.
        self._loaded: tuple[list[ViewDelta], list[RejoinDelay]] = ([], [])

    # --- incoming messages --------------------------------------------------------------------------------------

    def handle_message(self, message: Message, number: int, now: float) -> None:
        """Handle a message addressed to the leader."""
        if isinstance(message, Join):
            self._handle_join(message, number, now)
        elif isinstance(message, Alert):
            self._handle_alert(message, number, now)
        elif isinstance(message, Configured):
            if self._is_member(number, message.boot_id):
                if any(m.boot_id == message.boot_id and m.state == "pending online" for m in self.chain.members):
                    self.configured_boot_ids.add(message.boot_id)
            elif message.boot_id in self.chain.departed:
                self._send_removed(number, message.boot_id, now)
        elif isinstance(message, Leave):
            joiner = self.joiners.get(number)
            if joiner is not None and joiner.boot_id == message.boot_id:
                del self.joiners[number]
            if self._is_member(number, message.boot_id):
                self.leaving_boot_ids.add(message.boot_id)
            else:
                self._send_removed(number, message.boot_id, now)

    def _handle_alert(self, alert: Alert, number: int, now: float) -> None:
        """Record an alert. One from another view may refer to earlier boot ids, so it can only withdraw suspicions."""
        if not self._is_member(number, alert.boot_id):
            return
        if alert.view == self.chain.id:
            self.suspicions.record_alert(alert, number, now)
        else:
            self.suspicions.record_withdrawals(alert, number)

    def _handle_join(self, join: Join, number: int, now: float) -> None:
        """Handle a join. If the node number is in use, probe the old boot id first to detect a clone."""
        if join.boot_id in self.chain.departed:
            self._send_removed(number, join.boot_id, now)
        elif self._is_member(number, join.boot_id):
            self._send_missing_views(number, join.view, now)
        else:
            joiner = self.joiners.get(number)
            if joiner is None or joiner.boot_id != join.boot_id:
                joiner = self.joiners[number] = Joiner(join.boot_id, join.name, now)
                # The leader cannot check its own number for a clone, because it would answer the probe itself.
                if self.chain.boot_id(number) and number != self.number:
                    joiner.clone_check_until = now + self.settings.clone_check_timeout
            joiner.requested_at, joiner.view = now, join.view
            joiner.runs_services = join.runs_services
            delay = self._admission_time(number) - now
            if delay > 0:
                self.outbox.append((number, JoinDelayed(join.boot_id, round(delay, 3))))

    def handle_heartbeat(self, heartbeat: Heartbeat, number: int, now: float) -> None:
        """Handle a heartbeat: catch up a lagging member, or notify a removed one."""
        if self._is_member(number, heartbeat.boot_id):
            self.roll_call.record_response(number)
            self._send_missing_views(number, heartbeat.view, now)
        elif not heartbeat.leader_epoch and heartbeat.view <= self.chain.id:
            # The sender's view is not newer than ours, which does not list it, so it has been removed. A sender that
            # leads is exempt, because a new leader sends heartbeats before any view lists it.
            self._send_removed(number, heartbeat.boot_id, now)

    def handle_ack(self, ack: HeartbeatAck, number: int) -> None:
        """Handle a heartbeat acknowledgement, which may reveal that a joiner is a clone."""
        # A response under another boot id also counts: that node is joining, or will once it learns of its removal.
        self.roll_call.record_response(number)
        joiner = self.joiners.get(number)
        if joiner is None or joiner.first_probe_sequence is None or ack.sequence < joiner.first_probe_sequence:
            return
        if ack.boot_id == joiner.boot_id:
            joiner.clone_check_until = None
        elif self._is_member(number, ack.boot_id):
            del self.joiners[number]
            self.outbox.append((number, JoinRefused(joiner.boot_id, "clone")))

    def _is_member(self, number: int, boot_id: str) -> bool:
        return self.chain.boot_id(number) == boot_id

    def _send_removed(self, number: int, boot_id: str, now: float) -> None:
        """Notify a boot id that it is not a member, and start its rejoin delay if it had been declared failed."""
        wall_time = 0.0 if self._wall_offset is None else now + self._wall_offset
        delay = self.backoff.record_still_running(number, boot_id, now, wall_time)
        if delay is not None:
            # This append is not retried. If it is lost, the next leader merely admits the node sooner.
            body, slot = msgspec.msgpack.encode(delay), f"{DELAY_SLOT_PREFIX}{number}"
            self.outbox.append(
                (REGISTRY, AppendSystem(f"wait/{self.epoch}/{boot_id}", self.epoch, ENTRY_KIND, slot, body, keep=1))
            )
        view = self.chain.departed.get(boot_id, self.chain.id)
        self.outbox.append((number, Removed(boot_id, view)))

    def _send_missing_views(self, number: int, peer_view: ViewId, now: float) -> None:
        announcement = self.catch_up.build_announcement(number, peer_view, now) if number != self.number else None
        if announcement is not None:
            self.outbox.append((number, announcement))

    # --- the next view ------------------------------------------------------------------------------------------

    def tick(
        self, now: float, detector: FailureDetector, heartbeats: Heartbeats, boot_id: str, wall_time: float
    ) -> None:
        """Run the work that is due. `boot_id` is this node's; `wall_time` is 0 if it is unknown."""
        self.ticked_at = now
        self._wall_offset = wall_time - now if wall_time else None
        if self.state == "loading" or self.proposal is not None:
            if self.retry_at is None or now >= self.retry_at:
                self._send_log_request(now)
            return
        # A leader that is not in the last view has just started, and does not know which members are still alive. It
        # holds a roll call and waits for the result, so that its first view lists no dead nodes.
        joining = not self._is_member(self.number, boot_id)
        if self.last_change_at is None:
            self.last_change_at = now
            if joining:
                self.roll_call.start((m.number for m in self.chain.members if m.number != self.number), now)
        self._check_joiners(now, heartbeats, boot_id)
        removals = self.suspicions.select_removals(now, detector, self.roll_call.silent)
        self.nodes_to_remove = set() if self.isolated else {number for number in removals if self.chain.boot_id(number)}
        self._update_reprobes(detector, now)
        self.roll_call.start(self.suspicions.overdue_nodes, now)
        self._send_roll_call_probes(now, heartbeats, boot_id)
        has_changes = (
            self.nodes_to_remove or self.leaving_boot_ids or self.configured_boot_ids or self._admissible_joiners(now)
        )
        if has_changes and not (joining and self.roll_call.awaited):
            self._maybe_propose(now, detector, wall_time)
        else:
            self.changes_pending_since = None

    def _maybe_propose(self, now: float, detector: FailureDetector, wall_time: float) -> None:
        """Propose the pending changes as the next view, unless more are likely to follow shortly."""
        assert self.last_change_at is not None
        if self.changes_pending_since is None:
            # This is the first change of a batch. Wait one batch window for more, unless it has no failures and either
            # nothing has changed recently or it leaves no member pending. A joiner is itself pending.
            all_online = all(m.state == "online" for m in self._next_members(now))
            quiet = now >= self.last_change_at + self.settings.max_batch_delay
            immediate = not self.nodes_to_remove and (all_online or quiet)
            self.changes_pending_since = now
            self.propose_at = now if immediate else now + self.settings.batch_window
        if now < self.propose_at:
            return
        # Nodes that fail together are detected at different times. Extend the wait so that one view removes them all.
        batch_deadline = self.changes_pending_since + self.settings.max_batch_delay
        has_failures = bool(self.nodes_to_remove or self.roll_call.silent)
        if has_failures and now < batch_deadline and self._has_recent_suspects(now, detector):
            self.propose_at = min(batch_deadline, now + self.settings.batch_window)
            return
        # Let nodes that arrive together share a view. Failures and leaves do not wait for them.
        members = self._next_members(now)
        shared_until = self._announced_at + sharing_interval(members)
        if now < shared_until and not (self.nodes_to_remove or self.leaving_boot_ids):
            self.propose_at = min(shared_until, now + self.settings.batch_window)
            return
        self.proposal = next_view(self.chain.last, self.epoch, members, wall_time)
        self.changes_pending_since = None
        self._send_log_request(now)

    def _send_roll_call_probes(self, now: float, heartbeats: Heartbeats, boot_id: str) -> None:
        numbers = self.roll_call.tick(now)
        if numbers:
            heartbeat = Heartbeat(boot_id, self.chain.id, heartbeats.allocate_sequence(now), self.epoch)
            self.outbox += [(number, heartbeat) for number in numbers]

    def _update_reprobes(self, detector: FailureDetector, now: float) -> None:
        """Have the leader and all observers probe each newly disputed member, and end the finished re-probes."""
        for number in self.suspicions.reprobes_started:
            detector.start_reprobe(number, self.chain.boot_id(number), self.suspicions.networks_of(number), now)
            for observer in self.suspicions.observers_of(number):
                if observer != self.number:
                    self.outbox.append((observer, Reprobe(self.chain.id, number)))
        for number in self.suspicions.reprobes_ended:
            detector.end_reprobe(number)

    def _has_recent_suspects(self, now: float, detector: FailureDetector) -> bool:
        """Return whether another node has just come under suspicion and may belong in the same view change."""
        cutoff = now - self.settings.max_batch_delay
        if any(at > cutoff for n, at in self.suspicions.suspected_since.items() if n not in self.nodes_to_remove):
            return True
        silent_since = {
            peer.number: peer.state_since
            for peer in detector
            if peer.state != "alive" and peer.number not in self.nodes_to_remove
        }
        return any(at > cutoff for at in silent_since.values())

    def _next_members(self, now: float) -> tuple[Member, ...]:
        """Return the member list with all pending changes applied."""
        planned = {m.number: m for m in self.chain.members if m.number not in self.nodes_to_remove}
        for number, member in list(planned.items()):
            if member.boot_id in self.leaving_boot_ids:
                del planned[number]
            elif member.boot_id in self.configured_boot_ids and member.state == "pending online":
                planned[number] = msgspec.structs.replace(member, state="online")
        for number in self._admissible_joiners(now):
            joiner = self.joiners[number]
            planned[number] = Member(number, joiner.boot_id, "pending online", joiner.name)
        return tuple(sorted(planned.values()))

    def _admissible_joiners(self, now: float) -> list[int]:
        """Return the joiners that passed the clone check and whose rejoin delay is over."""
        ready = [n for n, joiner in self.joiners.items() if joiner.clone_check_until is None]
        return [n for n in ready if now >= self._admission_time(n)]

    def _admission_time(self, number: int) -> float:
        """Return the earliest time at which node `number` may rejoin.

        A node that still runs failover services is not delayed, because only a member can renew their leases.
        """
        return 0.0 if self.joiners[number].runs_services else self.backoff.rejoin_at(number)

    def _check_joiners(self, now: float, heartbeats: Heartbeats, boot_id: str) -> None:
        """Drop the joiners that stopped retrying, and advance the clone checks of the others."""
        cutoff = now - JOIN_EXPIRY_RETRIES * self.settings.retry_interval
        for number, joiner in list(self.joiners.items()):
            if joiner.requested_at < cutoff and number != self.number:
                del self.joiners[number]
            elif joiner.clone_check_until is not None and (
                now >= joiner.clone_check_until or not self.chain.boot_id(number)
            ):
                joiner.clone_check_until = None
            elif joiner.clone_check_until is not None and now >= joiner.probe_at:
                sequence = heartbeats.allocate_sequence(now)
                joiner.first_probe_sequence = joiner.first_probe_sequence or sequence
                joiner.probe_at = now + self.settings.fast_probe_interval
                self.outbox.append((number, Heartbeat(boot_id, self.chain.id, sequence, self.epoch)))

    # --- the log --------------------------------------------------------------------------------------------------

    def _send_log_request(self, now: float) -> None:
        """Send or resend the outstanding log request: a read of the views, or the append of the proposal."""
        self.retry_at = now + self.settings.retry_interval
        if self.proposal is None or self.read_back_number:
            self.outbox.append((REGISTRY, ReadSystem(self._read_id, ENTRY_KIND)))
        else:
            # Every so often a view is stored as a full list, so that the retained entries always include one.
            _, view_number = self.proposal.id
            whole = view_number % max(1, self.settings.retained_views // FULL_LISTS_RETAINED) == 1
            failed = tuple(sorted(self.nodes_to_remove))
            body = msgspec.msgpack.encode(encode_delta(self.proposal, None if whole else self.chain.last, failed))
            append = AppendSystem(
                self._entry_id, self.epoch, ENTRY_KIND, slot="", body=body, keep=self.settings.retained_views
            )
            self.outbox.append((REGISTRY, append))

    @property
    def _read_id(self) -> str:
        return f"views/{self.epoch}/{self.read_back_number}"

    @property
    def _entry_id(self) -> str:
        assert self.proposal is not None
        return f"view/{self.epoch}/{self.proposal.id[1]}"

    def handle_log_read(self, response: SystemRead) -> list[ViewDelta] | None:
        """Return the views read from the log in order, or None if the response is stale."""
        loading = self.state == "loading"
        if response.id != self._read_id or response.epoch != self.epoch or not (loading or self.read_back_number):
            return None
        self.state = "leading"
        self.retry_at = None
        self.log_verified = not loading
        self.read_back_number = 0
        self.proposal = None
        deltas = [msgspec.msgpack.decode(body, type=ViewDelta) for slot, _, _, body in response.entries if not slot]
        if loading:
            delays = [body for slot, _, _, body in response.entries if slot.startswith(DELAY_SLOT_PREFIX)]
            self._loaded = (deltas, [msgspec.msgpack.decode(body, type=RejoinDelay) for body in delays])
        return deltas

    def restore_backoff(self, now: float, wall_time: float) -> None:
        """Restore the back-off state of earlier leaders once the views are loaded."""
        deltas, delays = self._loaded
        self._loaded = ([], [])
        failed = {delta.id: delta.failed for delta in deltas if delta.failed}
        for view in self.chain.views:
            if view.id not in failed:
                continue
            _, left = self.chain.joined_and_left(view)
            for member in left:
                if member.number in failed[view.id]:
                    self.backoff.record_failure(member.number, member.boot_id)
        for delay in delays:
            self.backoff.restore(delay, now, wall_time)

    def handle_appended(self, id: str, now: float) -> View | None:
        """Handle a completed append, and return the committed view if it can be announced now.

        Return None if the response is stale or a duplicate. Also return None for this leader's first view, which is
        read back because the log may hold an earlier process's proposal under the same id.
        """
        if self.proposal is None or self.read_back_number or id != self._entry_id:
            return None
        if not self.log_verified:
            self.read_back_number = self.proposal.id[1]
            self._send_log_request(now)
            return None
        view, self.proposal = self.proposal, None
        self.retry_at = None
        return view

    def announce_view(self, view: View, now: float) -> None:
        """Clear the pending changes that a committed view covers, and announce it."""
        self.last_change_at = self._announced_at = now
        joined, left = self.chain.joined_and_left(view)
        boot_ids = {m.boot_id for m in view.members}
        online = {m.boot_id for m in view.members if m.state == "online"}
        self.configured_boot_ids = (self.configured_boot_ids & boot_ids) - online
        self.leaving_boot_ids &= boot_ids
        # What is known about the other members stays valid. Otherwise frequent views would restart every timer.
        departed = {member.number for member in left}
        self.suspicions.forget(departed)
        self.roll_call.forget(departed)
        for member in left:
            if member.number in self.nodes_to_remove:
                self.backoff.record_failure(member.number, member.boot_id)
        self.nodes_to_remove = set()
        joiner_views = {m.number: self.joiners.pop(m.number).view for m in joined if m.number in self.joiners}
        numbers = [m.number for m in view.members]
        announcement = ViewsAnnounced((encode_delta(view, self._previous_view(view)),), relay=len(numbers) > FAN_OUT)
        for number in relay_children(numbers, self.number, self.number) if announcement.relay else numbers:
            if number != self.number and number not in joiner_views:
                self.outbox.append((number, announcement))
        for number in sorted(joiner_views):
            self._send_missing_views(number, joiner_views[number], now)
        self.outbox += [(m.number, Removed(m.boot_id, view.id)) for m in left if m.number != self.number]

    def _previous_view(self, view: View) -> View | None:
        position = self.chain.views.index(view)
        return self.chain.views[position - 1] if position else None

    # --- bookkeeping ------------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float | None:
        """When `tick` must be called next."""
        if self.state == "loading" or self.proposal is not None:
            return self.retry_at
        times = [
            t
            for joiner in self.joiners.values()
            if joiner.clone_check_until
            for t in (joiner.clone_check_until, joiner.probe_at)
        ]
        times += [at for n in self.joiners if (at := self._admission_time(n)) > self.ticked_at]
        if self.changes_pending_since is not None:
            times.append(self.propose_at)
        times += [at for at in (self.suspicions.deadline, self.roll_call.deadline) if at is not None]
        return min(times, default=None)

    def check_invariants(self) -> None:
        """Raise AssertionError when an invariant of this class does not hold."""
        # During a read-back, the log already has a view of that number, which the chain may receive from a peer.
        if self.proposal is not None and not self.read_back_number:
            assert self.chain.can_append(self.proposal), "1. the proposal does not follow the last view"
        members = {m.number for m in self.chain.members}
        assert self.suspicions.alerts.keys() <= members, "2. a suspicion comes from a non-member"
        returned = {joiner.boot_id for joiner in self.joiners.values()} & self.chain.departed.keys()
        assert not returned, f"3. {sorted(returned)} departed and cannot rejoin (INV-20)"
