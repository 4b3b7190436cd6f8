"""Timeouts and limits of liveness.

Users set only `interval` (`liveness: {interval: 1s}` in the node's YAML), which must be the same on all nodes.
"""

import msgspec


class Settings(msgspec.Struct, frozen=True):
    """All times are in seconds."""

    interval: float = 1.0
    """Time between heartbeats to a peer, 0.1 to 30. At 1 s, a dead node is detected within 5 s."""
    silent_intervals: int = 3
    """Silent intervals before fast probing starts, at least 2. The default tolerates two consecutive losses."""
    loss_threshold: int = 4
    """Losses among the last ten probes that also start fast probing."""
    fast_probes: int = 3
    """Fast probes sent to a silent peer, `fast_probe_interval` apart."""
    fast_probe_interval: float = 0.3
    fast_probe_timeout: float = 1.0
    """Duration of fast probing before a peer becomes a suspect."""
    pause_threshold: float = 0.5
    """A step delayed by this much indicates that this node was paused."""
    unsure_period: float = 5.0
    """How long a node marks its alerts as unsure after a pause."""
    dispute_timeout: float = 10.0
    """How long observers may disagree before a re-probe. Outlasts a brief network fault."""
    reprobe_timeout: float = 1.5
    """Duration of a re-probe: `fast_probe_timeout` plus time for the reports."""
    transfer_timeout: float = 10.0
    """How long a leader that hears no other node tries to transfer leadership before it removes them."""
    min_rejoin_delay: float = 5.0
    """Initial rejoin delay for a node that was removed while running. Doubles with each removal."""
    max_rejoin_delay: float = 60.0
    """Maximum rejoin delay."""
    rejoin_delay_reset: float = 60.0
    """Time from the end of a rejoin delay after which it resets, so that occasional faults do not add up."""
    batch_window: float = 0.1
    """Window in which changes are batched into one view. Adds to join latency."""
    max_batch_delay: float = 1.0
    """How long a removal waits for other new suspects. Simultaneous failures are detected up to one interval apart."""
    quorum_timeout: float = 8.0
    """Time without leader contact after which a node loses quorum. Longer than an election."""
    retry_interval: float = 0.5
    """Retry interval for joins, leaves and commits."""
    request_timeout: float = 10.0
    """Timeout of the `configured` and `leave` requests."""
    clone_check_timeout: float = 1.0
    """How long the old boot id is probed when a joiner's node number is in use."""
    health_timeout: float = 10.0
    """A node whose health checks fail for this long stops its heartbeats. Longer than a DCM restart."""
    retained_views: int = 256
    """Views retained on each node and in the log. A node that missed more receives the full member list."""

    def alert_interval(self, member_count: int) -> float:
        """Return the alert repeat interval, scaled so that the leader gets at most 1,000 alerts per interval."""
        return self.interval * max(1.0, member_count / 1000)

    @classmethod
    def for_interval(cls, interval: float) -> Settings:
        """Return settings whose timeouts are scaled to a heartbeat interval."""
        defaults = cls()
        return cls(
            interval=interval,
            max_batch_delay=max(defaults.max_batch_delay, interval),
            quorum_timeout=max(defaults.quorum_timeout, 4 * interval),
            health_timeout=max(defaults.health_timeout, 8 * interval),
        )
