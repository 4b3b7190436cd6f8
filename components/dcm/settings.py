"""The DCM's fixed timeouts and limits. Times are in seconds; a back-off is (initial, maximum) and doubles."""


# --- the lifecycle --------------------------------------------------------------------------------------------

READ_RETRY_SECONDS = 1.0
"""Retry delay for reading the global configuration; long enough for an election."""

SLOW_REGISTRY_BACKOFF_SECONDS = (0.5, 4.0)
"""Back-off that is added when that read timed out, since all nodes may be starting at once."""

STATUS_QUERY_BACKOFF_SECONDS = (2.0, 30.0)
"""Back-off for asking other nodes about this node's definition, so a cluster-wide start does not starve elections."""

CUT_OFF_QUERY_BACKOFF_SECONDS = (6.0, 30.0)
"""The same back-off for a joined node that has lost its quorum. The first delay outlasts an ordinary election."""

SLOW_START_SECONDS = 15.0
"""How long a node is at least *starting* before it asks other nodes whether it is still defined."""

STATUS_QUERY_ENDPOINTS = 6
"""Endpoints queried per attempt, in rotation, starting with the registry servers."""

CONTROLLERS_WAIT_SECONDS = 1.0
"""Wait for controllers before discovery starts without the slow ones."""

DISCOVERY_WAIT_SECONDS = 0.5
"""How long a join waits for discovery. Later results are still recorded."""

DISCOVERY_TIMEOUT_SECONDS = 15.0
"""Discovery timeout; longer than a controller's own 10 s."""

ANNOUNCE_TIMEOUT_SECONDS = 10.0
"""Timeout for the view to mark this node online."""

ANNOUNCE_RETRY_SECONDS = 1.0
"""Retry delay for announcing this node to Liveness."""

LEAVE_TIMEOUT_SECONDS = 3.0
"""Timeout for leaving the view, after which the components stop anyway."""

PRIMARY_POLL_SECONDS = 0.2
"""Interval for checking that the registry still has a primary while leaving."""

STOP_TIMEOUT_SECONDS = 5.0
"""Time a process has to stop, including its clean-up, before it is killed."""

SHUTDOWN_TIMEOUT_SECONDS = 18.0
"""Graceful shutdown timeout; the supervisor kills what is left after 20 s."""

RESTART_BACKOFF_SECONDS = (0.2, 5.0)
"""Restart back-off for core components."""

CONTROLLER_BACKOFF_SECONDS = (1.0, 60.0)
"""Restart back-off for controller processes."""

MAX_MISSED_PINGS = 3
"""Number of pings that a silent process must miss to be killed, not counting waits for a CPU."""

HANG_PING_TIMEOUT_SECONDS = 3.0
"""Timeout of each of those pings."""

MAX_CRASHES = 5
CRASH_WINDOW_SECONDS = 60.0
"""`MAX_CRASHES` crashes of one core component within this window fail the node."""

REJOIN_BACKOFF_SECONDS = (30.0, 300.0)
"""Back-off before a node that failed this way rejoins."""

REJOIN_WINDOW_SECONDS = 1800.0
"""How long a failure counts towards that back-off."""

MAX_CRASH_RECORDS = 20
"""Records of crashes that are kept in `core/`."""

CRASH_RECORDING_SECONDS, MAX_CRASH_RECORDINGS = 60.0, 5
"""Seconds of traffic saved with a crash record (at most 8 MiB), and the number of recordings kept."""

# --- plugins --------------------------------------------------------------------------------------------------

PLUGIN_BACKOFF_SECONDS = (1.0, 60.0)
"""Restart back-off for plugin components. It is reset when one has run for `CRASH_WINDOW_SECONDS`."""

INSPECT_TIMEOUT_SECONDS = 15.0
"""Timeout for importing a plugin component and reading its declaration."""

PLUGIN_JOIN_WAIT_SECONDS = 2.0
"""How long a join waits for plugin components to start. They are not required."""

MAX_PLUGIN_STOP_SECONDS = 10.0
"""Maximum `stop_timeout` of a plugin; with the hand-over and leaving, it fits in `SHUTDOWN_TIMEOUT_SECONDS`."""

PLUGIN_RESTART_WAIT_SECONDS = 20.0
"""How long `plugin restart` waits for the result."""

DRAIN_TIMEOUT_SECONDS = 10.0
"""Wait for running actions before a reload, restart or block is refused."""

CONTROLLER_STATUS_TIMEOUT_SECONDS = 5.0
"""Timeout for a controller's status."""

# --- moving ---------------------------------------------------------------------------------------------------

MOVE_TIMEOUT_SECONDS = 30.0
"""Time to come online in the target, from the pointer write or daemon start, before rolling back."""

POINTER_RETRY_SECONDS = 1.0
"""Retry delay for writing the pointers."""

# --- defining a node ------------------------------------------------------------------------------------------

DEFINE_RESEND_SECONDS = 0.5
"""Seconds until an unanswered message is sent again."""

DEFINE_PHASE_TIMEOUT_SECONDS = 6.0
"""Timeout of each phase of a define."""

DEFINE_PROBE_RETRY_SECONDS = 3.5
"""Seconds for which a new node that reaches no member is asked again. One more probe fits in the phase."""

MAX_DEFINE_ATTEMPTS = 6
"""Attempts before a define gives up on write conflicts."""

IN_DOUBT_SECONDS = 30.0
"""Silence from the member after which the new node asks the cluster; longer than any define."""

CONTENDED_IN_DOUBT_SECONDS = 8.0
"""The same, once another define for that cluster is waiting."""

OUTCOME_QUERY_BACKOFF_SECONDS = (2.0, 60.0)
"""Back-off for asking the cluster for the outcome."""

MAX_RESOLVERS = 8
"""Number of endpoints that an in-doubt new node is given to query."""

MAX_CACHED_OUTCOMES = 64
"""Finished defines whose outcome is cached for duplicate messages."""

MAX_PENDING_DEFINES = 8
"""Defines of one node that may be in doubt at a time, each to another cluster."""

JOIN_TOPICS = (
    "dcm.enrol",
    "dcm.join_message",
    "dcm.verdict",
    "dcm.whereabouts",
    "dcm.called",
    "dcm.definition_gone",
    "dcm.moved_away",
)
"""Methods open to any key on the join port. Each authorizes its caller itself."""

MAX_COMMIT_BYTES = 3000
"""Maximum configuration bytes in a commit: join port messages are limited to 4 KiB, and five servers fit."""

MAX_COMMIT_ADDRESSES = 3
"""Addresses kept per other node in a trimmed commit."""

# --- join tokens ----------------------------------------------------------------------------------------------

TOKEN_LIFETIME_SECONDS = (60.0, 3600.0, 7 * 86400.0)
"""Minimum, default and maximum lifetime of a join token."""

MAX_VALID_TOKENS = 8
"""Maximum valid join tokens per node."""

MAX_STORED_TOKENS = 32
"""Join tokens that are remembered after they were used or expired, so that the audit log can say which it was."""

MAX_HANDSHAKES = 16
"""Maximum remembered token handshakes."""

# --- enrolment ------------------------------------------------------------------------------------------------

ENROL_BACKOFF_SECONDS = (0.1, 1.0)
"""Back-off between rounds while the reason for waiting stays the same."""

ENROL_REFUSED_BACKOFF_SECONDS = 5.0
"""Longest back-off after a refusal."""

ENROL_IDLE_SECONDS = 5.0
"""Interval at which an enrolled node looks for new addresses to answer on."""

HELLO_TIMEOUT_SECONDS, HELLO_RESEND_SECONDS = 1.0, 0.25
"""Timeout for a server's greeting, and the interval between retransmissions."""

HELLO_GRACE_SECONDS = 0.1
"""How long to wait for the other servers once a member has answered."""

MAX_HELLO_ADDRESSES = 4
"""Addresses tried per server name."""

MAX_HELLO_BYTES = 1200
"""Maximum size of a datagram."""

HELLO_RATE_LIMIT = (20.0, 40.0)
"""Datagrams answered per second and sender, and the burst size."""

ANNOUNCE_INTERVAL_SECONDS = 1.0
"""Longest interval between a member's announcements. Jitter can halve it."""

ANNOUNCING_CLIENTS = 8
"""Registry clients that announce themselves per interval, on average, however many there are."""

ANNOUNCE_LOOKUP_INTERVAL_SECONDS = 10.0
"""Interval at which a member resolves the names of the listed servers."""

BOOTSTRAP_LISTEN_SECONDS = 3.0
"""How long a node listens for announcements before it may bootstrap a cluster."""

ANNOUNCEMENT_TTL_SECONDS = 10.0
"""How long an announcement counts as recent."""

MAX_HEARD_MEMBERS = 16
"""Senders of announcements that are remembered."""

MAX_GREETED_HOSTS = 1024
"""The new hosts that a node remembers, so that only the first hello of each starts an enrolment round."""

MAX_CONCURRENT_ENROLMENTS = 2
"""Enrolments that one member coordinates at a time. More would only conflict over the next free node number."""

ENROL_TIMEOUT_SECONDS = 40.0
"""Timeout for an application; longer than a define."""

# --- calls to other components --------------------------------------------------------------------------------

READ_TIMEOUT_SECONDS = 3.0
"""Seconds for one read of the registry."""

WRITE_TIMEOUT_SECONDS = 5.0
"""Seconds for one transaction."""

PEER_TIMEOUT_SECONDS = 3.0
"""Seconds for one message between two DCMs and its answer: a dial takes up to 2 s."""

SERVER_CHANGE_TIMEOUT_SECONDS = 20.0
"""Timeout for a change of registry servers, including leadership transfer."""

PROBE_TIMEOUT_SECONDS = 1.5
"""Timeout for probing one address."""

HEALTH_TIMEOUT_SECONDS = 5.0
"""Timeout for a health report; longer than its probes."""

PROBED_NEIGHBOURS = 8
"""Nodes that each node probes in a health check."""

STATUS_TIMEOUT_SECONDS = 2.0
"""Timeout for a local component's status."""

CONTROL_TIMEOUT_SECONDS = 25.0
"""Seconds for another node to accept going online, or to be offline."""

LONG_POLL_SECONDS = 20.0
"""Duration of a long poll for configuration changes."""

WATCH_BACKOFF_SECONDS = (1.0, 8.0)
"""Back-off after an error of a long poll."""

BROKER_RETRY_SECONDS = 0.3
"""Retry delay for configuring the broker."""

DISK_RETRY_SECONDS = 5.0
"""Retry delay for writes that failed on a full disk, and the longest delay of a postponed write."""

LARGE_TABLE_NODES = 16
"""Above this many nodes, the local node table is written every `DISK_RETRY_SECONDS` seconds, not for each new node."""

RESPONSE_GRACE_SECONDS = 0.05
"""Delay that lets an undefined node respond before its broker drops its peers."""

UNDEFINE_LEAVE_TIMEOUT_SECONDS = 10.0
"""Timeout for a node that is being undefined to leave the view."""

FREE_SPACE_LIMITS_BYTES = (64 * 2**20, 512 * 2**20)
"""Free bytes for the state directory below which to report an error and a warning."""
