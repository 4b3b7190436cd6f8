"""Numbers outgoing heartbeats and tracks the last confirmed contact with the leader. Pure: no I/O.

Contact dates from when the heartbeat was sent, because an acknowledgement may have been buffered while this node was
paused. Contact relayed by a peer is older by the age that the peer reports.
"""

from .settings import Settings

MAX_TRACKED_HEARTBEATS = 64
"""Heartbeats whose send time is kept. The acknowledgement of an older one does not count as leader contact."""


class Heartbeats:
    """The heartbeat counter, the time of the next round, and the time of the last leader contact."""

    def __init__(self, settings: Settings, now: float) -> None:
        self.settings = settings
        self.last_sequence = 0
        self.next_round_at = now
        self.leader_contact_at = now
        self._sent_at: dict[int, float] = {}

    def start_round_if_due(self, now: float) -> bool:
        """Return whether a heartbeat round is due, and if so schedule the next."""
        if now < self.next_round_at:
            return False
        self.next_round_at = now + self.settings.interval
        return True

    def allocate_sequence(self, now: float) -> int:
        """Return the sequence number for a heartbeat that is sent now."""
        self.last_sequence += 1
        self._sent_at[self.last_sequence] = now
        if len(self._sent_at) > MAX_TRACKED_HEARTBEATS:
            del self._sent_at[next(iter(self._sent_at))]
        return self.last_sequence

    def sent_at(self, sequence: int) -> float | None:
        """Return when a heartbeat was sent, or None if it is too old."""
        return self._sent_at.get(sequence)

    def record_leader_contact(self, sequence: int, age: float = 0.0) -> None:
        """Record an acknowledgement from a node whose own leader contact was `age` seconds old."""
        sent_at = self._sent_at.get(sequence)
        if sent_at is not None:
            self.leader_contact_at = max(self.leader_contact_at, sent_at - max(0.0, age))

    @property
    def leader_contact_expires_at(self) -> float:
        """When the last leader contact expires."""
        return self.leader_contact_at + self.settings.quorum_timeout
