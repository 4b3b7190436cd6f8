"""The membership state machine that every node runs. Pure: no I/O.

`failure_detector.py` detects failures, and `leader.py` builds views on the node of the registry primary. `PHASES` is
the lifecycle of a boot id. A node that left or was removed returns only under a new one.
"""

from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

from covey.bus.machine import (
    Address,
    Asked,
    Effect,
    ImpossibleTransition,
    Message,
    Notify,
    Publish,
    Received,
    Reply,
    Send,
)
from covey.components.interfaces.liveness import LivenessStatus, ViewReached
from covey.components.registry.messages import Leading, SystemAppended, SystemRead, SystemRefused

from . import report
from .dissemination import CatchUp, relay_children
from .failure_detector import FailureDetector, Peer
from .heartbeats import Heartbeats
from .leader import REGISTRY, Leader
from .messages import (
    VIEW_TOPIC,
    Adapters,
    Alert,
    ClockRead,
    Configured,
    ConfiguredRequest,
    HealthChecked,
    Heartbeat,
    HeartbeatAck,
    Join,
    JoinDelayed,
    JoinRefused,
    Leave,
    LeaveRequest,
    Member,
    ObservationsRequest,
    PeerDown,
    Removed,
    Reprobe,
    Servers,
    StatusRequest,
    Suspect,
    View,
    ViewChanged,
    ViewDelta,
    ViewId,
    ViewsAnnounced,
    ViewsRequest,
)
from .path_states import LastContact
from .pending_requests import PendingRequests
from .settings import Settings
from .topology import FULL_MESH, Networks, networks_of, subjects
from .views import ViewChain, apply_delta, diff_members, hash_view

Phase = Literal["outside", "member", "left", "removed", "refused"]
PHASES: dict[tuple[Phase, str], Phase] = {
    ("outside", "in view"): "member",
    ("outside", "removed"): "removed",
    ("outside", "refused"): "refused",
    ("outside", "leave"): "left",
    ("member", "removed"): "removed",
    ("member", "leave"): "left",
}


CONTACT_RENEWAL_INTERVALS = 2.5
"""Intervals before quorum expires at which a member starts sending the leader extra heartbeats over the bus."""


class LeaderId(NamedTuple):
    """An epoch and the node that leads it. `node` is 0 if the leader is unknown."""

    epoch: int
    node: int


class LivenessMachine:
    """The liveness state of one node under one boot id.

    Invariants: 1. its views form a chain with consecutive numbers, and no departed boot id returns (INV-18 to INV-20);
    2. a member's boot id is in its last view; 3. a member observes exactly the members that its rings assign; 4. only a
    member is quorate; 5. the invariants of `Leader`.
    """

    def __init__(
        self,
        number: int,
        boot_id: str,
        name: str = "",
        settings: Settings | None = None,
        now: float = 0.0,
        runs_services: bool = False,
    ) -> None:
        self.number = number
        self.boot_id = boot_id
        self.name = name
        self.runs_services = runs_services  # Failover services have outlasted the node's previous boot id.
        self.settings = settings or Settings()
        self.phase: Phase = "outside"
        self.chain = ViewChain(self.settings.retained_views)
        self.detector = FailureDetector(self.settings)
        self.heartbeats = Heartbeats(self.settings, now)
        self.requests = PendingRequests(self.settings)
        self.catch_up = CatchUp(self.chain, self.settings)
        self.last_contact = LastContact(self.settings)
        self.networks: Networks = {}
        self.leader = LeaderId(epoch=0, node=0)
        self.leader_role: Leader | None = None  # Set from when this node leads an epoch until a newer one begins.
        self.quorate = False  # This node is a member and has recent contact with the leader.
        self.late_steps = 0  # How often this process was found to have been paused.
        self.failed_checks: tuple[str, ...] = ()
        self.view_applied_at = now
        self._now = now
        self._cause = ""  # The trace id of the input being handled.
        self._effects: list[Effect] = []
        self._deadline = now
        # An optimization, because a node in a large cluster receives 40 heartbeats per second. While this member has no
        # pending request or suspicion, and no work as the leader, a heartbeat cannot make any other work due.
        self._heartbeats_skip_tick = False
        self._membership_request_at = now  # When to send the pending join, leave or `Configured` next.
        self._healthy_at: float | None = None  # When the health checks last passed.
        self._wall_offset: float | None = None  # Wall time minus monotonic time.
        self._reported_suspects: tuple[Suspect, ...] = ()
        self._adapters: dict[int, tuple[str, ...]] = {}  # Each node's interface addresses.
        self._unsure_until = now  # Alerts are marked as unsure until then, because this node was paused.
        self._alert_at = now  # When to repeat the last alert.
        self._queue_delay = 0.0  # How long the current input waited in a socket buffer.
        self._has_other_servers = False  # Whether another registry server exists, which could become the leader.
        self._any_contact_at = now  # When any other node was last heard from.
        self._resign_at = now  # When an isolated leader next asks another server to take over.
        self._isolated_since: float | None = None
        self._subjects_verified = False  # Invariant 3 is expensive, so it is checked once per topology.
        self.rejoin_at = now  # The end of the rejoin delay that the leader reported.
        self._published_members: tuple[Member, ...] = ()
        self._configured = False  # The local DCM has reported that this node is configured.
        self._member_state = "offline"  # This node's state in the last view.
        self._handlers: dict[type, Callable[[Any, int], None]] = {
            Heartbeat: self._on_heartbeat,
            HeartbeatAck: self._on_ack,
            ViewsAnnounced: self._on_views_announced,
            JoinRefused: self._on_join_refused,
            JoinDelayed: self._on_join_delayed,
            Reprobe: self._on_reprobe,
            Removed: self._on_removed,
            Leading: self._on_leading,
            SystemAppended: self._on_log_appended,
            SystemRefused: self._on_log_refused,
            SystemRead: self._on_log_read,
            **dict.fromkeys((Alert, Join, Configured, Leave), self._on_leader_message),
        }

    # --- the state machine interface ----------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        """When `step` must be called next if no input arrives."""
        return self._deadline

    def step(self, now: float, input: Any = None) -> list[Effect]:
        """Handle one input, then run the work that is due."""
        if now > self._deadline + self.settings.pause_threshold:
            # This node was paused, so the silence of its peers proves nothing.
            self.late_steps += 1
            self.detector.reset_after_pause(now)
            self._unsure_until = now + self.settings.unsure_period
        self._now = now
        self._cause = getattr(input, "cause", "")
        self._effects = []
        if isinstance(input, Received):
            handler = self._handlers.get(type(input.message))
            self._queue_delay, leader_role = input.waited, self.leader_role
            if input.source.service == "liveness" and input.source.node not in (0, self.number):
                self._any_contact_at = now
            if handler is not None:  # Other components' messages are delivered too, and ignored.
                handler(input.message, input.source.node or self.number)
            leader_has_work = leader_role is not None and (not self.leading or bool(leader_role.outbox))
            if (
                self._heartbeats_skip_tick
                and not leader_has_work
                and now < self._deadline
                and isinstance(input.message, Heartbeat | HeartbeatAck)
            ):
                return self._effects
        elif isinstance(input, Asked):
            self._handle_request(input)
        elif input is not None:
            self._handle_local_event(input)
        self._tick()
        return self._effects

    def check_invariants(self) -> None:
        """Raise AssertionError when an invariant of this class does not hold."""
        self.chain.check_invariants()
        assert self.phase != "member" or self._in_view, f"2. a member, but not in the view {self.chain.id}"
        if self.phase == "member" and not self._subjects_verified:
            self._subjects_verified = True
            observed = sorted((peer.number, peer.network) for peer in self.detector if not peer.temporary)
            assigned = sorted((number, network) for number, network, _ in self._assigned_subjects())
            assert observed == assigned, f"3. observed {observed}, to be observed {assigned}"
        assert self.phase != "outside" or not self._in_view, f"2. outside, but in the view {self.chain.id}"
        assert self.phase == "member" or not self.quorate, "4. quorate but not a member"
        if self.leader_role is not None:
            self.leader_role.check_invariants()

    # --- timers -----------------------------------------------------------------------------------------------------

    @property
    def leading(self) -> bool:
        """Whether this node is the registry primary and has loaded the views from the log."""
        return self._is_primary and self.leader_role is not None and self.leader_role.state == "leading"

    @property
    def _is_primary(self) -> bool:
        """Whether this node is the registry primary. Unlike `leading`, it may still be loading the views."""
        return self.leader_role is not None and self.leader == (self.leader_role.epoch, self.number)

    @property
    def _unhealthy(self) -> bool:
        """Whether the local health checks have failed for too long. The node then goes silent, to be removed."""
        return self._healthy_at is not None and self._now > self._healthy_at + self.settings.health_timeout

    @property
    def _in_view(self) -> bool:
        return self.chain.boot_id(self.number) == self.boot_id

    @property
    def _wall_time(self) -> float:
        """The wall time, or 0 if it is unknown."""
        return 0.0 if self._wall_offset is None else self._now + self._wall_offset

    def _tick(self) -> None:
        """Run all work that is due, and compute the next deadline."""
        fast_probed = self.detector.tick(self._now)
        new_round = self.heartbeats.start_round_if_due(self._now)
        if (self.phase == "member" or self.leading) and not self._unhealthy:
            self._send_due_heartbeats(fast_probed, new_round=new_round)
            self._maybe_send_alert(new_round=new_round)
        self._maybe_send_membership_request()
        self._effects += self.requests.expire(self._now)
        if self.leader_role is not None:
            if self._is_primary:
                self.leader_role.isolated = self._resign_if_isolated()
                self.leader_role.tick(self._now, self.detector, self.heartbeats, self.boot_id, self._wall_time)
            self._flush_leader_outbox(self.leader_role)
        self._update_quorum()
        self._update_deadline()

    def _send_due_heartbeats(self, fast_probed: Sequence[Peer], *, new_round: bool) -> None:
        """Send the fast probes that are due and, at the start of a round, the regular ones."""
        if new_round:
            # A peer under fast probing follows its own schedule.
            self._send_probes([peer for peer in self.detector if peer.state != "probed" or peer in fast_probed])
        else:
            self._send_probes(fast_probed)
        silent = {peer.number for peer in fast_probed}
        if new_round and not self.detector.all_alive:
            silent.update(number for number, _ in self.detector.suspects)
        for number in sorted(silent):
            if self.detector.needs_bus_probe(number):  # UDP may be blocked while the node is healthy.
                self._send_bus_heartbeat(number)
        if new_round and (self._leader_unobserved or self._contact_expiring):
            self._send_bus_heartbeat(self.leader.node)

    def _resign_if_isolated(self) -> bool:
        """Return whether the leader hears no other node, and if so ask for another server to take over.

        Its registry may still commit over the direct links, so it could remove every healthy node.
        """
        no_contact = self._now >= self._any_contact_at + self.settings.fast_probe_timeout
        silent = no_contact and all(peer.state != "alive" for peer in self.detector)
        if not (silent and len(self.detector) and self._in_view and self._has_other_servers):
            self._isolated_since = None
            return False
        if self._isolated_since is None:
            self._isolated_since = self._resign_at = self._now
        if self._now >= self._isolated_since + self.settings.transfer_timeout:
            return False  # No server took over, so the others really are down.
        if self._now >= self._resign_at:
            # A request can fail, so several attempts must fit into the timeout.
            self._resign_at = self._now + self.settings.transfer_timeout / 4
            self._notify({"epoch": self.leader.epoch}, "isolated")
        return True

    def _update_deadline(self) -> None:
        times = [self.heartbeats.next_round_at, self.detector.deadline, self.requests.deadline]
        has_request = self._membership_request() is not None
        if has_request and self.leader.node:
            times.append(self._membership_request_at)
        if self.quorate and not self.leading:
            times.append(self.heartbeats.leader_contact_expires_at)
        if self._is_primary and self.leader_role is not None:
            times.append(self.leader_role.deadline)
        self._deadline = min(time for time in times if time is not None)
        role = self.leader_role
        leader_has_work = role is not None and (role.deadline is not None or bool(role.joiners))
        self._heartbeats_skip_tick = (
            self.quorate
            and not leader_has_work
            and self.detector.all_alive
            and not self._reported_suspects
            and not has_request
        )

    @property
    def _leader_unobserved(self) -> bool:
        """Whether the leader needs an extra heartbeat over the bus, because it is not among this node's subjects.

        In a full mesh this happens only if the leader is not in the view. Larger clusters relay leader contact instead.
        """
        node = self.leader.node
        return (
            node not in (0, self.number) and len(self.chain.members) <= FULL_MESH and not self.detector.observes(node)
        )

    @property
    def _contact_expiring(self) -> bool:
        """Whether quorum is about to expire, as it does when the leader's probes arrive but this node's do not."""
        remaining = self.heartbeats.leader_contact_expires_at - self._now
        is_expiring = remaining < CONTACT_RENEWAL_INTERVALS * self.settings.interval
        return self.quorate and self.leader.node not in (0, self.number) and is_expiring

    def _send_probes(self, peers: Sequence[Peer]) -> None:
        if peers:
            sequence = self.heartbeats.allocate_sequence(self._now)
            leader_epoch = self._epoch_led()
            for peer in peers:
                self.detector.record_probe(peer, sequence, self._now)
                self._send(peer.number, Heartbeat(self.boot_id, self.chain.id, sequence, leader_epoch, peer.network))

    def _send_bus_heartbeat(self, number: int) -> None:
        """Send a heartbeat over the bus instead of a probed network."""
        sequence = self.heartbeats.allocate_sequence(self._now)
        self._send(number, Heartbeat(self.boot_id, self.chain.id, sequence, self._epoch_led()))

    def _epoch_led(self) -> int:
        """Return the epoch that this node leads, or 0 if it is not the leader."""
        return self.leader.epoch if self.leading else 0

    def _maybe_send_alert(self, *, new_round: bool) -> None:
        """Report the suspects to the leader when they change, and periodically while there are any."""
        suspects = tuple(Suspect(*target) for target in self.detector.suspects)
        if self.phase != "member" or self._is_primary or not self.leader.node:
            return
        if suspects != self._reported_suspects or (new_round and suspects and self._now >= self._alert_at):
            self._reported_suspects = suspects
            # Alerts repeat only at the start of a round, so allow for half an interval of jitter.
            repeat_after = self.settings.alert_interval(len(self.chain.members))
            self._alert_at = self._now + repeat_after - self.settings.interval / 2
            unsure = self._now < self._unsure_until or self.detector.is_mostly_silent
            self._send(self.leader.node, Alert(self.boot_id, self.chain.id, suspects, unsure))

    def _membership_request(self) -> Message | None:
        """Return the message to retry until the leader has made the change, if this node needs one."""
        if self.phase == "outside":
            return Join(self.boot_id, self.name, self.chain.id, self.runs_services)
        if self.phase == "member" and self.requests.has(LeaveRequest):
            return Leave(self.boot_id)
        if self.phase == "member" and self._configured and self._member_state == "pending online":
            return Configured(self.boot_id)
        return None

    def _maybe_send_membership_request(self) -> None:
        request = self._membership_request()
        if request is not None and self.leader.node and self._now >= self._membership_request_at:
            self._membership_request_at = self._now + self.settings.retry_interval
            self._send(self.leader.node, request)

    def _update_quorum(self) -> None:
        if self.leading:
            self.heartbeats.leader_contact_at = self._now
        quorate = self.phase == "member" and self._now < self.heartbeats.leader_contact_expires_at
        if quorate != self.quorate:
            self.quorate = quorate
            self._publish_view()

    def _flush_leader_outbox(self, leader_role: Leader) -> None:
        while leader_role.outbox:
            outbox, leader_role.outbox = leader_role.outbox, []
            for number, message in outbox:
                if number != REGISTRY:
                    self._send(number, message)
                else:
                    self._effects.append(Send(Address("registry"), message, self._cause))

    def _send(self, number: int, message: Message) -> None:
        if number == self.number:
            self._handlers[type(message)](message, number)
        else:
            self._effects.append(Send(Address("liveness", number), message, self._cause))

    # --- heartbeats -------------------------------------------------------------------------------------------------

    def _on_heartbeat(self, heartbeat: Heartbeat, number: int) -> None:
        """Acknowledge a heartbeat, and tell its sender if it was removed or lacks views."""
        from_member = self.chain.boot_id(number) == heartbeat.boot_id
        self.detector.record_contact(number, heartbeat.network, heartbeat.boot_id, self._now, self._queue_delay)
        self._record_sender(heartbeat, number)
        if self.phase in ("outside", "member") and not self._unhealthy:
            # Only members are told about leader contact, or a removed node would consider itself quorate.
            contact_epoch, contact_age = self._leader_contact if from_member else (0, 0.0)
            leader_epoch = self._epoch_led() if from_member else 0
            ack = HeartbeatAck(
                self.boot_id,
                self.chain.id,
                heartbeat.sequence,
                leader_epoch,
                heartbeat.network,
                contact_epoch,
                contact_age,
                self._queue_delay,
            )
            self._send(number, ack)
        if self.leading and self.leader_role is not None:
            self.leader_role.handle_heartbeat(heartbeat, number, self._now)
        elif self.phase == "member" and heartbeat.boot_id in self.chain.departed:
            self._send(number, Removed(heartbeat.boot_id, self.chain.departed[heartbeat.boot_id]))
        elif from_member and self.phase == "member":
            if self._now < self.view_applied_at + self.settings.retry_interval:
                return  # The announcement of the last view may still be on its way to the sender.
            announcement = self.catch_up.build_announcement(number, heartbeat.view, self._now)
            if announcement is not None:
                self._send(number, announcement)

    def _on_ack(self, ack: HeartbeatAck, number: int) -> None:
        """Record that a peer is alive, and renew this node's quorum with the peer's leader contact."""
        sent_at = self.heartbeats.sent_at(ack.sequence)
        self.detector.record_ack(
            number,
            ack.network,
            ack.boot_id,
            ack.sequence,
            sent_at,
            self._now,
            local_delay=self._queue_delay,
            remote_delay=ack.queue_delay,
        )
        came_over_bus = not ack.network  # Only datagrams name a network.
        if came_over_bus and sent_at is not None:
            self.detector.record_bus_ack(number, ack.boot_id, self._now)
        self._record_sender(ack, number)
        if ack.contact_epoch and ack.contact_epoch >= self.leader.epoch:  # Contact with a deposed leader is worthless.
            self.heartbeats.record_leader_contact(ack.sequence, ack.contact_age)
        if self.leading and self.leader_role is not None:
            self.leader_role.handle_ack(ack, number)

    @property
    def _leader_contact(self) -> tuple[int, float]:
        """The epoch of the leader that this node has contact with, and the age of that contact in seconds."""
        if self.leading:
            return self.leader.epoch, 0.0
        return (self.leader.epoch, self._now - self.heartbeats.leader_contact_at) if self.quorate else (0, 0.0)

    def _record_sender(self, message: Heartbeat | HeartbeatAck, number: int) -> None:
        """Record contact with the sender, and follow it if it leads a newer epoch or the current leader is unknown."""
        if self.chain.boot_id(number) == message.boot_id:
            self.last_contact.record(number, message.network, self._now)
        if message.leader_epoch > self.leader.epoch or (
            message.leader_epoch == self.leader.epoch > 0 and not self.leader.node
        ):
            self._set_leader(message.leader_epoch, number)

    def _on_reprobe(self, reprobe: Reprobe, number: int) -> None:
        """Re-probe a disputed member at the leader's request."""
        if self.phase == "member" and reprobe.view == self.chain.id and number == self.leader.node:
            self.detector.start_fast_probing(reprobe.number, self._now)

    # --- views ------------------------------------------------------------------------------------------------------

    def _on_views_announced(self, announced: ViewsAnnounced, number: int) -> None:
        """Apply announced views and relay them, or ask for the earlier ones if there is a gap."""
        previous_id = self.chain.id
        if self.phase not in ("outside", "member"):
            return
        if not self._apply_deltas(announced.views, announced.whole):
            self._membership_request_at = self._now
            if self.phase == "member":
                self._send_bus_heartbeat(number)  # The heartbeat carries this node's view id, which triggers catch-up.
        elif announced.relay and self.chain.id > previous_id:
            numbers = [m.number for m in self.chain.members]
            for child in relay_children(numbers, self.leader.node, self.number):
                self._send(child, announced)

    def _apply_deltas(self, deltas: Sequence[ViewDelta], whole: bool) -> bool:
        """Apply committed views in order. Return False if this node still lacks views and must catch up.

        With `whole`, the batch contains a full member list, at which the chain may restart to skip a gap.
        """
        view: View | None = None
        for delta in deltas:
            # The base of a delta may be an earlier view of this batch that is not in the local chain.
            view = apply_delta(delta, view or self.chain.last)
            if delta.id <= self.chain.id:
                continue
            # A node without views starts at the cluster's first view, unless a `whole` batch lets it skip ahead.
            missing_history = self.chain.last is None and delta.previous[1] > 0
            if view is None or missing_history or not self.chain.can_append(view):
                if not whole:
                    return False
                if view is None or view.hash != hash_view(view):
                    continue  # A full member list follows later in the batch.
                self.chain.restart(view)
            self._apply_view(view)
        return self.phase != "outside" and (not deltas or self.chain.id >= deltas[-1].id)

    def _apply_view(self, view: View) -> None:
        """Append the next view, and act on what it means for this node: it has joined, stays, or is out."""
        epoch, _ = view.id
        if epoch > self.leader.epoch:
            self._set_leader(epoch, node=0)
        self.chain.append(view)
        self._member_state = next((m.state for m in view.members if m.boot_id == self.boot_id), "offline")
        self.view_applied_at = self._now
        self._reported_suspects = ()  # The leader accepts new suspects only from its own view.
        self._update_topology()
        if self._in_view and self.phase == "outside":
            self._transition("in view")
            self.quorate = True
            self.heartbeats.leader_contact_at = self._now  # The leader has just admitted this node.
            self.heartbeats.next_round_at = self._now
            self._notify({"view": list(view.id), "boot_id": self.boot_id}, "joined")
        if self._in_view and self.phase == "member":
            self._publish_view()
            if self._member_state == "online":
                self._effects += self.requests.complete(ConfiguredRequest, ViewReached(list(view.id)))
        elif self.phase == "member":
            self._leave_view(view.id)

    def _update_topology(self) -> None:
        """Recompute the networks and this node's subjects, after the members or their addresses changed."""
        self.networks = networks_of((m.number for m in self.chain.members), self._adapters)
        reprobed: set[int] = set()
        if self.leader_role is not None:
            self.leader_role.suspicions.set_networks(self.networks)
            reprobed.update(self.leader_role.suspicions.disputes.reprobe_deadlines)
        # Sorting sends all probes for one node together, so that it can read them in one batch.
        self.detector.set_observed(sorted(self._assigned_subjects()), self._now, reprobed)
        self._subjects_verified = False
        # Contact is recorded per node and network. `networks` lists only current members, so this forgets both the
        # departed nodes and the networks that a member is no longer on.
        self.last_contact.retain_members(self.networks)
        self.catch_up.retain_nodes(tuple(m.number for m in self.chain.members))

    def _assigned_subjects(self) -> list[tuple[int, str, str]]:
        """Return the (node, network, boot id) triples that this node must observe."""
        assigned: list[tuple[int, str, str]] = []
        if not self._in_view and self.leader_role is None:
            return assigned
        for network, addresses in self.networks.items():
            nodes = tuple(sorted(addresses))
            if self.number in addresses:
                assigned += [(n, network, self.chain.boot_id(n)) for n in subjects(nodes)[self.number]]
            elif self.leader_role is not None and len(nodes) <= FULL_MESH:
                # A leader that is not on this network's list, for example before it joins, has no place in the rings.
                assigned += [(n, network, self.chain.boot_id(n)) for n in nodes]
        return assigned

    def _publish_view(self) -> None:
        view = self.chain.last
        if view is not None:
            joined, left = diff_members(self._published_members, view.members)
            self._published_members = view.members
            body = ViewChanged(view.id, view.members, joined, left, self.quorate, view.hash, view.at)
            self._effects.append(Publish(VIEW_TOPIC, body, self._cause))

    def _on_removed(self, removed: Removed, number: int) -> None:
        if removed.boot_id == self.boot_id and self.phase in ("outside", "member"):
            if self.phase == "member" and not self.requests.has(LeaveRequest) and self.leader.node:
                # This tells the leader that the node is still running, which starts its rejoin delay.
                self._send(self.leader.node, Leave(self.boot_id))
            self._leave_view(removed.view)

    def _on_join_refused(self, refused: JoinRefused, number: int) -> None:
        if refused.boot_id == self.boot_id and self.phase == "outside":
            self._transition("refused")
            self._notify({"reason": refused.reason, "by": number})

    def _on_join_delayed(self, delayed: JoinDelayed, number: int) -> None:
        if delayed.boot_id == self.boot_id and self.phase == "outside":
            self.rejoin_at = self._now + delayed.seconds

    def _leave_view(self, view: ViewId) -> None:
        was_member = self.phase == "member"
        self._transition("leave" if self.requests.has(LeaveRequest) else "removed")
        self.quorate = False
        self._effects += self.requests.complete(LeaveRequest, ViewReached(list(view)))
        self._notify({"view": list(view), "boot_id": self.boot_id})
        if was_member:
            self._publish_view()

    def _transition(self, event: str) -> None:
        if (self.phase, event) not in PHASES:
            raise ImpossibleTransition(f"liveness of node {self.number}: unexpected '{event}' in state {self.phase}")
        self.phase = PHASES[self.phase, event]
        self._membership_request_at = self._now

    def _notify(self, body: dict[str, Any], what: str = "") -> None:
        self._effects.append(Notify(what or self.phase, body, self._cause))

    # --- leadership ---------------------------------------------------------------------------------------------------

    def _on_leading(self, leading: Leading, number: int) -> None:
        """Follow the primary that the local registry reports."""
        if number != self.number:
            return
        usable = leading.phase in ("reads", "writes")  # A primary serves its log only after its first commit.
        if not leading.primary or (leading.primary == self.number and not usable):
            self.leader = LeaderId(self.leader.epoch, node=0)
        elif leading.epoch >= self.leader.epoch:
            self._set_leader(leading.epoch, leading.primary)

    def _set_leader(self, epoch: int, node: int) -> None:
        """Follow `node` (0 if unknown) as the leader of `epoch`, and take or drop the leader role accordingly."""
        if (epoch, node) == self.leader:
            return
        self.leader = LeaderId(epoch, node)
        self._isolated_since = None
        # The new leader knows nothing of this node's pending request and suspects, so send both again in this step.
        self._membership_request_at = self._now
        self._reported_suspects = ()
        self._heartbeats_skip_tick = False
        if self.leader_role is not None and self.leader_role.epoch < epoch:
            # The old epoch has ended, so its proposal is either in the log already or will never be.
            self.leader_role = None
        if node == self.number and self.leader_role is None:
            self.leader_role = Leader(epoch, self.number, self.chain, self.settings, self.catch_up)
            self._update_topology()

    def _on_leader_message(self, message: Alert | Join | Configured | Leave, number: int) -> None:
        if self.leading and self.leader_role is not None:
            self.leader_role.handle_message(message, number, self._now)

    # --- the log ----------------------------------------------------------------------------------------------------

    def _on_log_read(self, read: SystemRead, number: int) -> None:
        role = self.leader_role
        if role is None or (deltas := role.handle_log_read(read)) is None:
            return
        previous_id = self.chain.id
        self._membership_request_at = self._now  # A leader that was loading has ignored this node's own request.
        self._apply_deltas(deltas, whole=True)
        role.restore_backoff(self._now, self._wall_time)
        self._update_topology()
        if role.log_verified:  # This was a read-back, so its views have not been announced yet.
            for view in self.chain.views_since(previous_id):
                role.announce_view(view, self._now)

    def _on_log_appended(self, appended: SystemAppended, number: int) -> None:
        view = self.leader_role.handle_appended(appended.id, self._now) if self.leader_role is not None else None
        if self.leader_role is not None and view is not None:
            self._apply_view(view)
            self.leader_role.announce_view(view, self._now)

    def _on_log_refused(self, refused: SystemRefused, number: int) -> None:
        if refused.epoch > self.leader.epoch:
            self._set_leader(refused.epoch, node=0)

    # --- client requests and local events -------------------------------------------------------------------------

    def _handle_request(self, call: Asked) -> None:
        request = call.question
        if isinstance(request, StatusRequest):
            self._reply(call, self._status())
        elif isinstance(request, ObservationsRequest):
            self._reply(call, self.last_contact.report(self.detector, self.networks, self._now))
        elif isinstance(request, ViewsRequest):
            self._reply(call, report.format_views(self.chain, request.last))
        elif isinstance(request, ConfiguredRequest | LeaveRequest):
            self._configured = self._configured or isinstance(request, ConfiguredRequest)
            if isinstance(request, LeaveRequest) and self.phase == "outside":
                if self.leader.node:  # A join may be in flight.
                    self._send(self.leader.node, Leave(self.boot_id))
                self._transition("leave")
            if self._is_satisfied(request):
                self._reply(call, ViewReached(list(self.chain.id)))
            else:
                self.requests.add(call, self._now)
                self._membership_request_at = self._now
        else:
            raise ImpossibleTransition(f"unknown liveness request {request!r}")

    def _status(self) -> LivenessStatus:
        return report.format_status(
            self._now,
            phase=self.phase,
            chain=self.chain,
            view_applied_at=self.view_applied_at,
            quorate=self.quorate,
            leader=self.leader,
            leading=self.leading,
            detector=self.detector,
            failed_checks=self.failed_checks,
            late_steps=self.late_steps,
            networks=self.networks,
            rejoin_delay=self.rejoin_at - self._now if self.phase == "outside" else 0.0,
        )

    def _is_satisfied(self, request: ConfiguredRequest | LeaveRequest) -> bool:
        if isinstance(request, LeaveRequest):
            return self.phase in ("left", "removed", "refused")
        return self._member_state == "online"

    def _reply(self, call: Asked, result: Any) -> None:
        self._effects.append(Reply(call.request, result, call.cause))

    def _handle_local_event(self, event: Any) -> None:
        if isinstance(event, PeerDown):
            self.detector.start_fast_probing(event.node, self._now)
        elif isinstance(event, Adapters):
            self._adapters = dict(event.nodes)
            self._update_topology()
        elif isinstance(event, Servers):
            self._has_other_servers = any(number != self.number for number in event.nodes)
        elif isinstance(event, HealthChecked):
            self.failed_checks = event.failed
            # The first result starts the clock even if it is a failure, or a node that never passes would stay.
            if not event.failed or self._healthy_at is None:
                self._healthy_at = self._now
        elif isinstance(event, ClockRead):
            self._wall_offset = event.offset
        else:
            raise ImpossibleTransition(f"unknown liveness input {event!r}")
