"""The registry's messages, local events and client requests. Any component may import this module.

An index counts log entries, a revision counts transactions that changed something, and an epoch is a Raft term.
"""

from mmap import mmap
from typing import Any, ClassVar, Literal

import msgspec
from covey.bus.machine import Message
from covey.components.interfaces.registry import (
    AppendResult,
    Consistency,
    GetResult,
    LeaseDetails,
    LeaseResult,
    LeaseSummary,
    ListResult,
    Phase,
    Prefix,
    RegistryStatus,
    RetainedEntries,
    RevokeResult,
    ServersResult,
    TransferResult,
    WatchResult,
    WriteResult,
)
from covey.components.interfaces.registry import Comparison as Comparison  # noqa: PLC0414
from covey.components.interfaces.registry import Operation as Operation  # noqa: PLC0414
from covey.components.queue.job_keys import JobUsage

Change = Literal["define", "undefine", "start", "stop"]
SERVICE = "registry"
LEADING_TOPIC = "registry.leading"
PHASE_TOPIC = "registry.phase"


# --- kinds of client request ---


class RegistryRequest[Result](msgspec.Struct, frozen=True):
    """A client request that yields a `Result` on every engine.

    A node forwards it to the primary by calling the RPC `method`, so its fields must be that method's arguments.
    """

    method: ClassVar[str]
    changes_state: ClassVar[bool] = False  # If the response is lost, the outcome is unknown.


class StoreQuery[Result](RegistryRequest[Result], frozen=True):
    """A read that `requests/queries.py` executes, once the engine has confirmed its leadership."""


class LeaseQuery[Result](RegistryRequest[Result], frozen=True):
    """Like `StoreQuery`, but it needs the primary's lease timers, and `requests/leases.py` executes it."""


class Write[Result](RegistryRequest[Result], frozen=True):
    """A change of the replicated state. If it may be retried and `id` is empty, the first node generates one."""

    changes_state = True

    id: str


# --- finding the primary ---


class Leading(Message, frozen=True):
    """The current primary as known to the sender; `primary` is 0 if unknown.

    The response to `FindPrimary`. Each change is also pushed to recent pollers and published on `registry.leading`.
    Receivers must ignore an older epoch, except for `primary` 0 from their own node, which reports lost contact.
    """

    epoch: int
    primary: int
    phase: Phase
    writable: bool
    index: int = 0  # The commit index, used only for `Transact.since`. A change of it alone is not announced.
    generation: int = msgspec.field(name="gen", default=0)  # The newest that the sender knows.


class FindPrimary(Message, frozen=True):
    """Poll for the current primary. Repeated until a `Leading` arrives."""


# --- system entries, which liveness and groups commit ---


class AppendSystem(Message, RegistryRequest[AppendResult], frozen=True):
    """Commit a component's entry if `epoch` is still current. Valid only on the primary's node.

    The response is `SystemAppended` or `SystemRefused`. Retries with the same `id` are applied once. Each `(kind,
    slot)` retains its last `keep` entries; 0 clears the slot.
    """

    method = "append_system"

    id: str
    epoch: int
    kind: str
    slot: str
    body: bytes
    keep: int = 1


class SystemAppended(Message, frozen=True):
    """The `AppendSystem` with this `id` is durable at `index`."""

    id: str
    index: int
    epoch: int


class SystemRefused(Message, frozen=True):
    """The request with this `id` was rejected and nothing was appended. `epoch` is the current epoch, or 0."""

    id: str
    epoch: int
    reason: str


class ReadSystem(Message, frozen=True):
    """Read the retained system entries of one kind. The response is `SystemRead` or `SystemRefused`."""

    id: str
    kind: str


class SystemRead(Message, frozen=True):
    """Committed entries `(slot, index, epoch, body)` in index order, as read in `epoch`."""

    id: str
    entries: tuple[tuple[str, int, int, bytes], ...]
    epoch: int = 0


AnyMessage = Leading | FindPrimary | AppendSystem | SystemAppended | SystemRefused | ReadSystem | SystemRead


# --- local events, which are inputs of the state machines ---


class GroupFormed(msgspec.Struct, frozen=True):
    """This server joined the group `sys.registry`, so user writes may be enabled."""


class PeerDown(msgspec.Struct, frozen=True):
    """This node's broker lost its link to the node with this number."""

    node: int


class NodePolled(msgspec.Struct, frozen=True):
    """A node polled for the primary and has already received its response."""

    node: int


class GenerationSeen(msgspec.Struct, frozen=True):
    """Other nodes report this generation, which makes older replicas obsolete."""

    generation: int


class SnapshotWritten(msgspec.Struct, frozen=True):
    """The snapshot at `index` is durable and the log files were trimmed."""

    index: int


class SnapshotFailed(msgspec.Struct, frozen=True):
    """The snapshot at `index` could not be written. The log is intact."""

    index: int
    reason: str


class DiskSpaceExhausted(msgspec.Struct, frozen=True):
    """The disk is full, and all writes in flight were discarded."""

    reason: str


class ReluctanceChanged(msgspec.Struct, frozen=True):
    """Whether this server wants to lead only if no other can."""

    is_reluctant: bool


class ShuttingDown(msgspec.Struct, frozen=True):
    """This server is shutting down gracefully. A primary transfers leadership first."""


class ServersChanged(msgspec.Struct, frozen=True):
    """The server list in the local configuration changed."""

    servers: tuple[int, ...]


# --- client requests ---


class Transact(Write[WriteResult], frozen=True):
    """Atomically apply `then` if all comparisons match, else `otherwise`.

    Reusing a non-empty `id` returns the earlier result. A `system` transaction is accepted before user writes are
    enabled, so that a single server with a new identity can boot. `since` is an index committed before `id` was first
    used, or 0. If newer results have been evicted, the request fails with `registry.request_expired`.
    """

    method = "txn"

    compare: tuple[Comparison, ...] = ()
    then: tuple[Operation, ...] = ()
    otherwise: tuple[Operation, ...] = ()
    system: bool = False
    since: int = 0


class AddJob(Transact, frozen=True):
    """A transaction that creates a job's key, if that fits. A `follow_up` comes from a running job."""

    follow_up: bool = False


class JobRefusal(msgspec.Struct, frozen=True):
    """The error of one of `AddJobs`. The fields are the arguments of `from_wire`."""

    code: str
    message: str
    hint: str
    details: dict[str, Any]
    may_have_run: bool


class AddJobs(RegistryRequest[list[bool | JobRefusal]], frozen=True):
    """Puts that a node passes to the primary in one call. Each has its own request id, and its own result."""

    method = "add_jobs"
    changes_state = True

    jobs: list[AddJob]


class Caller(msgspec.Struct, frozen=True):
    """Who made a lease request, as verified by the node that received it."""

    uid: int = -1
    role: int = 0
    node: int = 0


class LeasedTransact(Transact, frozen=True):
    """A transaction that attaches keys to leases. If one of them does not exist, nothing is written."""

    caller: Caller = Caller()


class GrantLease(Write[LeaseResult], frozen=True):
    """Create a lease of `ttl` seconds. A `single_use` lease ends with its last key."""

    method = "lease_grant"

    ttl: float
    caller: Caller
    single_use: bool = False


class RenewLease(LeaseQuery[LeaseResult], frozen=True):
    """Restart a lease's time to live."""

    method = "lease_renew"

    lease: str
    caller: Caller


class RevokeLease(Write[RevokeResult], frozen=True):
    """End a lease and delete its keys in one revision."""

    method = "lease_revoke"

    lease: str
    caller: Caller


class ShowLease(LeaseQuery[LeaseDetails], frozen=True):
    """Read a lease's remaining time, owner and keys."""

    method = "lease_ttl"

    lease: str


class ListLeases(LeaseQuery[list[LeaseSummary]], frozen=True):
    """List all leases."""

    method = "leases"


class TransactionBatch(msgspec.Struct, frozen=True):
    """A batch of transactions. Returns one result or `CoveyError` for each."""

    transactions: list[Transact]


class ReadJobUsage(StoreQuery[JobUsage], frozen=True):
    """Read how much of their shares the jobs take."""

    method = "job_usage"


class Get(StoreQuery[GetResult], frozen=True):
    """Read one key."""

    method = "get"

    key: str
    consistency: Consistency = "linear"


class List(StoreQuery[ListResult], frozen=True):
    """List the keys under `prefix` in order, starting after `after`, up to `limit` (0 for all)."""

    method = "ls"

    prefix: Prefix
    consistency: Consistency = "linear"
    after: str = ""
    limit: int = 0


class Watch(RegistryRequest[WatchResult], frozen=True):
    """Wait up to `wait` seconds for changes under `prefix`, starting at `from_revision`.

    Returns a contiguous batch, which is empty on timeout. Resume at `to + 1`. Revision 0 returns
    an empty batch immediately, which gives the current position.
    """

    method = "watch"

    prefix: Prefix
    from_revision: int
    wait: float


class ListSystem(StoreQuery[RetainedEntries], frozen=True):
    """Read the retained system entries of one kind after `since_index`."""

    method = "system"

    kind: str
    since_index: int = 0


class Status(RegistryRequest[RegistryStatus], frozen=True):
    """Report this replica's phase, log position, revision, primary, servers and damage."""

    method = "status"


class ChangeServers(Write[ServersResult], frozen=True):
    """Add, remove, start or stop one registry server.

    Returns once the change is committed. A new server is a learner at that point and is promoted automatically.
    """

    method = "change_servers"

    change: Change
    server: int
    forced: bool = False


class TransferLeadership(RegistryRequest[TransferResult], frozen=True):
    """Transfer leadership to node `to`, or to the most up-to-date voter if 0."""

    method = "hand_over"
    changes_state = True

    to: int = 0


class Backup(RegistryRequest[mmap], frozen=True):
    """Take a snapshot on the primary, or a stale one of any replica, and return its record."""

    method = "backup"

    consistency: Consistency = "linear"
