"""The local failure detector, with one state per observed node and network. Pure: no I/O.

A peer goes from `alive` to `probed` after `silent_intervals`, four losses in ten probes, or a closed link, and to
`suspect` after `fast_probe_timeout`. Any message from the same boot id on that network makes it `alive` again,
including its own probes. After a local pause all peers reset to `alive`, so a slow node does not suspect others.
"""

from collections import Counter
from collections.abc import Container, Iterable, Iterator
from typing import Literal

from .settings import Settings

PeerState = Literal["alive", "probed", "suspect"]
TRANSITIONS: dict[tuple[PeerState, str], PeerState] = {
    ("alive", "contact"): "alive",
    ("alive", "silence"): "probed",
    ("probed", "contact"): "alive",
    ("probed", "silence"): "probed",
    ("probed", "timeout"): "suspect",
    ("suspect", "contact"): "alive",
    ("suspect", "silence"): "suspect",
}

LOSS_WINDOW_MASK = 0x3FF
"""One bit for each of the last ten probes, set if it was not acknowledged in time. Bit 0 is the newest."""

LATE_PROBE_INTERVALS = 1.2
"""Intervals without contact after which a peer's own probe is overdue: one, plus a margin for jitter."""

MOSTLY_SILENT_FRACTION = 0.75
"""If more than this fraction of its peers is silent, a node assumes that the fault may be its own."""

Target = tuple[int, str]
"""What a probe tests: a node on one network."""


class Peer:
    """One boot id of another node, as observed on one network."""

    def __init__(self, number: int, network: str, boot_id: str, now: float) -> None:
        self.number = number
        self.network = network
        self.boot_id = boot_id
        self.last_contact_at = now
        self.last_ack_at: float | None = None
        self.rtt: float | None = None
        self.state: PeerState = "alive"
        self.state_since = now
        self.fast_probes_sent = 0
        self.loss_history = 0  # See LOSS_WINDOW_MASK.
        self.pending_sequence = 0  # The probe that is not yet acknowledged, or 0.
        self.temporary = False  # Set if the peer is observed only for a re-probe.

    @property
    def lost_last_probe(self) -> bool:
        """Whether the newest probe with a known outcome went unanswered."""
        return bool(self.loss_history & 1)

    def transition(self, event: str, now: float) -> None:
        """Apply a transition from `TRANSITIONS`. An invalid one raises KeyError."""
        new_state = TRANSITIONS[self.state, event]
        if new_state != self.state:
            self.state = new_state
            self.state_since = now
            self.fast_probes_sent = 0

    def record_probe(self, sequence: int) -> bool:
        """Record a probe and return whether the previous one went unanswered."""
        missed = self.pending_sequence != 0
        self.pending_sequence = sequence
        if missed:
            self.loss_history = (self.loss_history << 1 | 1) & LOSS_WINDOW_MASK
        return missed


class FailureDetector:
    """All peers that a node observes.

    Invariants: 1. a suspect was probed for the whole `fast_probe_timeout`; 2. after `tick`, no `alive` peer has been
    silent for longer than `silence_timeout`; 3. while `all_alive` is set, all peers are `alive`.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.silence_timeout = settings.silent_intervals * settings.interval
        self.all_alive = True
        """No peer was probed or suspect at the last `tick`, and no fast probing has started since."""
        self._peers: dict[Target, Peer] = {}

    def set_observed(self, observed: Iterable[tuple[int, str, str]], now: float, reprobed: Container[int] = ()) -> None:
        """Set the observed `(number, network, boot id)` triples, keeping the state of unchanged ones.

        The `reprobed` nodes stay observed until `end_reprobe`.
        """
        boot_ids = {(number, network): boot_id for number, network, boot_id in observed}
        for target, peer in list(self._peers.items()):
            if target not in boot_ids and peer.number in reprobed:
                peer.temporary = True
            elif boot_ids.get(target) != peer.boot_id:
                del self._peers[target]
        for (number, network), boot_id in boot_ids.items():
            if (number, network) not in self._peers:
                self._peers[number, network] = Peer(number, network, boot_id, now)
            self._peers[number, network].temporary = False

    def start_reprobe(self, number: int, boot_id: str, networks: Iterable[str], now: float) -> None:
        """Probe a node now on these networks, observing it temporarily if necessary."""
        for network in networks:
            target = (number, network)
            if target not in self._peers:
                self._peers[target] = Peer(number, network, boot_id, now)
                self._peers[target].temporary = True
            self._peers[target].transition("silence", now)
            self.all_alive = False

    def end_reprobe(self, number: int) -> None:
        """End the temporary observation of a node."""
        for target in [target for target, peer in self._peers.items() if peer.number == number and peer.temporary]:
            del self._peers[target]

    def observes(self, number: int) -> bool:
        """Return whether a node is observed on any network."""
        return any(peer.number == number for peer in self._peers.values())

    def __iter__(self) -> Iterator[Peer]:
        return iter(self._peers.values())

    def __len__(self) -> int:
        return len(self._peers)

    def record_contact(
        self, number: int, network: str, boot_id: str, now: float, local_delay: float = 0.0
    ) -> Peer | None:
        """Record a message that arrived `local_delay` seconds ago. It does not clear a suspicion that began later."""
        peer = self._peers.get((number, network))
        if peer is None or peer.boot_id != boot_id:
            return None
        arrived_at = now - local_delay
        peer.last_contact_at = max(peer.last_contact_at, arrived_at)
        if arrived_at >= peer.state_since:
            peer.transition("contact", now)
        return peer

    def needs_bus_probe(self, number: int) -> bool:
        """Return whether datagrams reach a node on none of its networks, so that the bus must be tried."""
        node_peers = [peer for peer in self._peers.values() if peer.number == number]
        return bool(node_peers) and all(peer.network and peer.state != "alive" for peer in node_peers)

    def record_bus_ack(self, number: int, boot_id: str, now: float) -> None:
        """Record a response over the bus from a node that datagrams do not reach."""
        if self.needs_bus_probe(number):
            for peer in [peer for peer in self._peers.values() if peer.number == number]:
                self.record_contact(number, peer.network, boot_id, now)

    def record_ack(
        self,
        number: int,
        network: str,
        boot_id: str,
        sequence: int,
        sent_at: float | None,
        now: float,
        local_delay: float = 0.0,
        remote_delay: float = 0.0,
    ) -> None:
        """Record an acknowledgement. The delays are the time that it and its probe spent in socket buffers."""
        peer = self.record_contact(number, network, boot_id, now, local_delay)
        if peer is not None and sent_at is not None:
            peer.last_ack_at = now
            peer.rtt = max(now - local_delay - remote_delay - sent_at, 0.0)
            if sequence == peer.pending_sequence:
                peer.pending_sequence = 0
                peer.loss_history = (peer.loss_history << 1) & LOSS_WINDOW_MASK  # Shift in a success.

    def record_probe(self, peer: Peer, sequence: int, now: float) -> None:
        """Record a probe. Start fast probing after too many losses, unless the peer's own probes still arrive."""
        missed = peer.record_probe(sequence)
        silent = now > peer.last_contact_at + LATE_PROBE_INTERVALS * self.settings.interval
        if (
            missed
            and silent
            and peer.state == "alive"
            and peer.loss_history.bit_count() >= self.settings.loss_threshold
        ):
            peer.transition("silence", now)
            self.all_alive = False

    def start_fast_probing(self, number: int, now: float) -> None:
        """Start fast probing of a node, because its link closed or the leader requested a re-probe."""
        for peer in self._peers.values():
            if peer.number == number:
                peer.transition("silence", now)
                self.all_alive = False

    def reset_after_pause(self, now: float) -> None:
        """Reset all peers to `alive` after a local pause."""
        for peer in self._peers.values():
            peer.last_contact_at = now
            peer.loss_history = 0
            peer.pending_sequence = 0
            peer.transition("contact", now)

    def tick(self, now: float) -> list[Peer]:
        """Apply timeouts and return the peers to probe now."""
        to_probe = []
        self.all_alive = True
        for peer in self._peers.values():
            if peer.state == "alive" and now >= peer.last_contact_at + self.silence_timeout:
                peer.transition("silence", now)
            if peer.state == "probed":
                if now >= peer.state_since + self.settings.fast_probe_timeout:
                    peer.transition("timeout", now)
                elif peer.fast_probes_sent < self.settings.fast_probes and now >= self._next_fast_probe_at(peer):
                    peer.fast_probes_sent += 1
                    to_probe.append(peer)
            self.all_alive = self.all_alive and peer.state == "alive"
        return to_probe

    def _next_fast_probe_at(self, peer: Peer) -> float:
        return peer.state_since + peer.fast_probes_sent * self.settings.fast_probe_interval

    @property
    def deadline(self) -> float | None:
        """When `tick` must be called next."""
        earliest: float | None = None
        for peer in self._peers.values():
            if peer.state == "alive":
                at = peer.last_contact_at + self.silence_timeout
            elif peer.state == "probed":
                at = peer.state_since + self.settings.fast_probe_timeout
                if peer.fast_probes_sent < self.settings.fast_probes:
                    at = min(at, self._next_fast_probe_at(peer))
            else:
                continue
            if earliest is None or at < earliest:
                earliest = at
        return earliest

    @property
    def suspects(self) -> tuple[Target, ...]:
        """The suspected (node, network) pairs, sorted."""
        return tuple(
            sorted([target for target, peer in self._peers.items() if peer.state == "suspect" and not peer.temporary])
        )

    @property
    def is_mostly_silent(self) -> bool:
        """Whether over 75% of the peers are silent on every network: a local fault, unlike an even partition."""
        total = Counter(peer.network for peer in self._peers.values())
        silent = Counter(peer.network for peer in self._peers.values() if peer.state != "alive")
        mostly_silent = all(silent[network] > MOSTLY_SILENT_FRACTION * count for network, count in total.items())
        return mostly_silent and len(self._peers) > 2  # One or two silent peers say nothing about this node.

    def is_suspected(self, number: int) -> bool:
        """Return whether a node is suspected on every network where it is observed."""
        suspected = [peer.state == "suspect" for peer in self._peers.values() if peer.number == number]
        return bool(suspected) and all(suspected)

    @property
    def healthy_nodes(self) -> frozenset[int]:
        """The nodes that answered their last probe on every network where they are observed."""
        peers = self._peers.values()
        unhealthy = {
            peer.number for peer in peers if peer.state != "alive" or peer.last_ack_at is None or peer.lost_last_probe
        }
        return frozenset({peer.number for peer in peers} - unhealthy)
