"""Derives the state of network paths from the observations of both ends. Pure: no I/O.

B's report decides whether traffic from A reaches B; without it, A's acknowledged probes do. A path is `ok`, `one-way`,
`down`, or `unknown` if reports are missing. Only pairs in which one node observes the other are covered.
"""

from collections.abc import Iterable, Mapping
from typing import Literal

from covey.components.interfaces.liveness import PathObservation, PathStatus

from .failure_detector import FailureDetector, Target
from .settings import Settings
from .topology import Networks

PathState = Literal["ok", "one-way", "down", "unknown"]


class LastContact:
    """When each peer was last heard from, per network."""

    def __init__(self, settings: Settings) -> None:
        # The detector's silence timeout, plus half an interval for jitter.
        self._max_age = (settings.silent_intervals + 0.5) * settings.interval
        self._contact_at: dict[Target, float] = {}

    def record(self, number: int, network: str, now: float) -> None:
        """Record a message from a member."""
        self._contact_at[number, network] = now

    def retain_members(self, networks: Networks) -> None:
        """Keep the contact with a node on a network only if `networks` still lists the node there."""
        self._contact_at = {(n, net): at for (n, net), at in self._contact_at.items() if n in networks.get(net, {})}

    def report(self, detector: FailureDetector, networks: Networks, now: float) -> tuple[PathObservation, ...]:
        """Return this node's observations, sorted by network and node number."""
        # A temporary peer is probed only during a re-probe, and is not one of this node's regular subjects.
        observed = {(peer.number, peer.network): peer for peer in detector if not peer.temporary}
        observations = []
        for number, network in sorted({*self._contact_at, *observed}, key=lambda target: (target[1], target[0])):
            address = networks.get(network, {}).get(number)
            if address is None:
                continue
            peer = observed.get((number, network))
            heard = now - self._contact_at.get((number, network), float("-inf")) <= self._max_age
            if peer is None and not heard:
                # It observed this node in an earlier view. If it still does, its own report covers the path.
                continue
            acknowledged, rtt = None, None
            if peer is not None:
                acknowledged = peer.last_ack_at is not None and now - peer.last_ack_at <= self._max_age
                rtt = peer.rtt if acknowledged else None
            observations.append(PathObservation(number, network, address, acknowledged, heard, rtt))
        return tuple(observations)


def merge_reports(reports: Mapping[int, Iterable[PathObservation]], networks: Networks) -> list[PathStatus]:
    """Merge the nodes' reports into one row per pair and direction. `arrives` refers to the row's direction."""
    observations = {
        (observation.network, node, observation.number): observation
        for node, report in reports.items()
        for observation in report
    }

    def arrives(network: str, source: int, target: int) -> bool | None:
        """Return whether traffic from `source` reaches `target`, or None if neither end knows."""
        if target in reports:  # A report omits the peers that its node neither probes nor hears.
            at_target = observations.get((network, target, source))
            return at_target is not None and at_target.heard
        at_source = observations.get((network, source, target))
        return at_source.answers if at_source is not None else None

    # Each pair gets a row in both directions, even if only one end has reported it.
    reversed_paths = {(network, target, source) for network, source, target in observations}
    rows = []
    for network, source, target in sorted(observations.keys() | reversed_paths):
        addresses = networks.get(network, {})
        if source not in addresses or target not in addresses:
            continue
        forward, backward = arrives(network, source, target), arrives(network, target, source)
        observation = observations.get((network, source, target))
        rtt = observation.rtt if observation is not None else None
        row = PathStatus(
            network=network,
            from_=addresses[source],
            to=addresses[target],
            from_node=source,
            to_node=target,
            state=state_of(forward, backward),
            arrives=forward,
            rtt_ms=None if rtt is None else round(rtt * 1000, 3),
        )
        rows.append(row)
    return rows


def state_of(forward: bool | None, backward: bool | None) -> PathState:
    """Return a path's state from whether each direction works (None if unknown)."""
    if forward and backward:
        return "ok"
    if forward or backward:  # One direction works. The path is one-way only if the other is known to fail.
        return "one-way" if None not in (forward, backward) else "unknown"
    return "unknown" if forward is None and backward is None else "down"
