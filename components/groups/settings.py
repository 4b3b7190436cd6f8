"""Timeouts and limits of Group Services. They cannot be set in the node's YAML."""

import re

import msgspec

NAME = re.compile(r"[a-z0-9._-]{1,64}")
SYSTEM_PREFIX = "sys."


class Settings(msgspec.Struct, frozen=True):
    """Times are in seconds and sizes in bytes."""

    heartbeat_interval: float = 2.0
    """Coordinator heartbeat interval, 0.1 to 2, so that two fit in `freeze_timeout`. Bounds loss detection time."""
    retry_interval: float = 0.5
    """Retry interval, 0.1 to 5. Longer than a slow commit."""
    retry_bytes: int = 32 * 1024
    """A retry waits one more interval for each this many bytes, so that retries cannot fill a slow line."""
    freeze_timeout: float = 5.0
    """Time without coordinator contact before groups freeze. Longer than an election, shorter than liveness's 8 s."""
    decision_timeout: float = 6.0
    """Time before an undecided proposal is withdrawn. Plus `withdrawal_timeout`, below the 10 s call timeout."""
    withdrawal_timeout: float = 2.0
    """Time before an unconfirmed withdrawal is reported as a timeout."""
    flush_timeout: float = 10.0
    """Timeout for fast-message reports at a takeover. Longer than a process restart or the removal of a dead node."""
    max_poll_duration: float = 60.0
    """Maximum duration of a long poll."""
    min_empty_duration: float = 30.0
    """Time for which an empty group stays unless room is needed, so that pollers get its last events."""
    forget_interval: float = 10.0
    """Time between searches for groups to forget."""

    max_phases: int = 5
    """Maximum rounds per vote."""
    max_round_duration: float = 60.0
    """Maximum duration of a round. A vote blocks the group's later proposals."""
    max_fast_messages: int = 1024
    """Maximum fast messages buffered, and maximum unsequenced, per node and group."""
    max_fast_bytes: int = 512 * 1024
    """Maximum total body size of a group's buffered fast messages."""
    max_fast_views: int = 4
    """Views per group whose fast messages are buffered."""
    max_tallies: int = 64
    """Votes per group kept for the transcript."""

    max_body_bytes: int = 64 * 1024
    """Maximum size of a message or state value."""
    window: int = 64
    """Maximum proposals in flight per node and group, and maximum events per decision."""
    max_batch_bytes: int = 256 * 1024
    """Maximum total body size of a message between nodes or a log entry. The registry accepts 1 MiB."""
    max_queued_proposals: int = 1024
    """Maximum queued proposals per group, on each node and at the coordinator."""
    max_polls: int = 4096
    """Maximum open long polls per node."""
    max_groups: int = 4096
    """Maximum groups in a cluster, including the empty ones that are not forgotten yet."""
    max_empty_groups: int = 256
    """Empty groups beyond this number are forgotten, the oldest first."""
    max_empty_bytes: int = 8 * 1024 * 1024
    """The same for their total size, in the log and in one node's memory."""
    max_members: int = 2000
    """Maximum members per group."""
    max_appends: int = 64
    """Maximum concurrent log appends across groups."""
    max_user_append_bytes: int = 256 * 1024
    """Users' groups wait while the appends in flight have this size, since views and locks follow them in the log."""
    retained_log_entries: int = 64
    """Decisions per group kept in the log, for nodes that lag at a takeover."""
    max_recent_decisions: int = 256
    """Decisions per group kept in memory, for pollers and lagging nodes."""
    max_recent_bytes: int = 512 * 1024
    """Approximate size limit of those decisions."""

    def retry_delay(self, body_bytes: int) -> float:
        """Return the time before bodies of this size are sent again. One retry carries at most a batch."""
        return self.retry_interval * (1 + min(body_bytes, self.max_batch_bytes) // self.retry_bytes)
