"""The registry's limits and tuning constants.

Operators can change only the quota. The store's settings affect how entries are applied, so all servers must agree.
"""

import msgspec

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB

MAX_OPERATIONS = 4_096  # Per branch of a transaction, and for its comparisons. All resources of a large node fit.
MAX_TRANSACTION_BYTES = 4 * MIB  # A larger entry could stall the log.
MAX_KEYS_PER_LEASE = 4_096  # They are deleted in one revision.
MAX_LEASES = 65_536
RESERVED_LEASES = 4_096  # For components, so that failover works even if users hold `max_leases`.

DEFAULT_QUOTA_BYTES = 1 * GIB
MIN_QUOTA_BYTES = 1 * MIB
MAX_QUOTA_BYTES = 3 * GIB  # A snapshot is one record, which holds less than 4 GiB.
MAX_DATA_BYTES = 3 * GIB + 768 * MIB  # Jobs come on top of the quota, and must fit into the snapshot too.

# The memory that a server needs in addition to the keys and values themselves, as measured on 64-bit CPython.
KEY_OVERHEAD_BYTES = 320
LEASE_OVERHEAD_BYTES = 768
ATTACHMENT_OVERHEAD_BYTES = 128

# A store has format 1 until its first lease, and then format 2. The format is part of the state hash, so every server
# must change it at the same entry.
BASE_FORMAT = 1
LEASE_FORMAT = 2
NEWEST_FORMAT = LEASE_FORMAT


class Settings(msgspec.Struct, frozen=True):
    """Values that tests may override."""

    # The store's settings must be the same on all servers.
    history_seconds: float = 600.0  # The log time for which changes are retained for watches.
    max_history_bytes: int = 64 * MIB
    max_history_revisions: int = 100_000
    max_request_ids: int = 16_384  # The deduplication window, which takes about 3 MB.

    # Request handling. Beyond the limits on proposals, watches and leases, requests fail with `bus.overloaded`.
    max_proposals: int = 4_096
    max_batch_bytes: int = 64 * KIB  # For the transactions that share one entry.
    max_proposal_bytes: int = 32 * MIB  # A slow disk writes this in about a second.
    max_watches: int = 4_096
    max_leases: int = MAX_LEASES
    max_watch_seconds: float = 60.0  # For one long poll.
    watch_batch_bytes: int = 1 * MIB  # A batch may exceed this, because a revision is never split.
    max_list_bytes: int = 8 * MIB
    snapshot_interval_bytes: int = 16 * MIB  # The minimum growth of the log between snapshots.
    max_pollers: int = 16_384  # The nodes that are notified of a change of primary.
    disk_retry_seconds: float = 1.0
    poller_expiry_seconds: float = 60.0  # How long after its last poll a node is still notified.

    # Work that grows with the data, such as a snapshot, is done in slices. Each takes a few milliseconds.
    slice_bytes: int = 512 * KIB
    read_slice_bytes: int = 512 * KIB  # For the results of reads and watches.
    slice_pause_seconds: float = 0.001  # Other threads and the rest of the event loop run in between.

    # Raft.
    heartbeat_seconds: float = 0.2
    min_election_seconds: float = 1.0  # Each election timeout is drawn from this range, to avoid split votes.
    max_election_seconds: float = 2.0
    max_leader_pause_seconds: float = 4.0  # A leader that stalls for up to this long does not blame its followers.
    min_link_down_seconds: float = 0.02  # The range of the election timeout after the link to the leader closes.
    max_link_down_seconds: float = 0.15
    min_election_retry_seconds: float = 0.2  # The range of the wait after a failed pre-vote or a split vote.
    max_election_retry_seconds: float = 0.6
    max_election_backoff: int = 8  # A candidate's timeout doubles with each failed campaign, up to this factor.
    max_disk_allowance_seconds: float = 15.0  # The most that a slow disk adds to an election or a transfer.
    # How long small entries for spare followers, and commit notices for all, are delayed.
    spare_batch_seconds: float = 0.05
    hedge_seconds: float = 0.01  # After this long without a commit, spare followers get entries immediately.
    append_bytes: int = 1 * MIB  # The most in an `AppendEntries`, unless a single entry is larger.
    snapshot_chunk_bytes: int = 256 * KIB
    # These size the windows on the bytes in flight to a follower and on uncommitted writes: see `ByteWindow`.
    min_window_bytes: int = 128 * KIB
    window_seconds: float = 0.25
    max_lag_seconds: float = 3.0  # A follower that lacks a committed entry of this age is far behind.
    # The log that is kept for a follower that catches up from a snapshot, or twice the snapshot's size if that is more.
    max_catch_up_bytes: int = 256 * MIB
    min_skipped_bytes: int = 4 * MIB  # The least that a snapshot must save, to be sent instead of available entries.
    max_promotion_lag: int = 100  # A learner is promoted once it lacks at most this many entries.
    transfer_timeout_seconds: float = 2.0
    hand_over_retry_seconds: float = 5.0  # Between a reluctant primary's attempts, each of which holds up writes.

    # Storage.
    segment_bytes: int = 8 * MIB  # A new log segment starts at this size.

    # Leader discovery.
    search_poll_seconds: float = 0.5
    max_missed_polls: int = 4  # After this many, the primary counts as lost.
    idle_poll_seconds: float = 20.0
