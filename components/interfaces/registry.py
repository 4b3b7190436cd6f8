"""The methods and results of the service `registry`."""

from typing import Annotated, Any, Literal, Protocol

import msgspec
from covey.bus.counters import LinkLoad, TrafficCounters
from covey.bus.rpc.typed.interface import Interface
from covey.bus.rpc.typed.results import Maybe, Number, Result, one_of
from msgspec import UNSET

from .hold import Hold
from .registry_values import convert_value

Phase = Literal["offline", "stale", "reads", "writes"]
Consistency = Literal["linear", "stale"]
Prefix = str | tuple[str, ...]
"""One or more key prefixes."""


# --- arguments ---


class Operation(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One operation of a transaction. `value` is any JSON value, and is ignored for a delete.

    A put attaches the key to `lease`, or else detaches it.
    """

    op: Literal["put", "delete"]
    key: str
    value: object = None
    lease: str | None = None


class Comparison(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """True if the key was last modified at `mod_revision`. Revision 0 matches a missing key."""

    key: str
    mod_revision: int


# --- keys ---


class RegistryEntry(Result, frozen=True, omit_defaults=True):
    """A key with its JSON value. `mod_revision` is that of its last change, and `lease` the lease that it ends with."""

    key: str
    value: Any
    mod_revision: int
    lease: str | None = None

    def value_as[T](self, annotation: type[T]) -> T:
        """Return the value as a type such as `int`, `list[str]` or a model; raises Malformed if it does not fit.

        A string that does not fit is converted if it spells a value that does, as "false" and "8" do.
        """
        return convert_value(self.key, self.value, annotation)

    @property
    def guard(self) -> dict[str, object]:
        """A comparison for `txn` that is true until the key changes."""
        return {"key": self.key, "mod_revision": self.mod_revision}


class GetResult(Result, frozen=True):
    """A key with its JSON value, as of `revision`."""

    key: str
    value: Any
    revision: int
    mod_revision: int
    consistency: Consistency
    lease: Maybe[str] = UNSET


class ListResult(Result, frozen=True):
    """Keys in order, as of `revision`. `more` is set if the list is partial."""

    items: list[RegistryEntry]
    revision: int
    consistency: Consistency
    more: bool


class WatchEvent(Result, frozen=True):
    """A change of one key. `value` is None after a delete."""

    type: Literal["put", "delete"]
    key: str
    value: Any
    revision: int
    lease: Maybe[str] = UNSET


class WatchResult(Result, frozen=True, rename={"from_": "from"}):
    """Every matching change in a range of revisions."""

    from_: int
    to: int
    events: list[WatchEvent]


class WriteResult(Result, frozen=True):
    """The outcome of a transaction, which `succeeded` if all comparisons held. A put with a `ttl` names its lease."""

    revision: int
    succeeded: bool
    lease: Maybe[str] = UNSET


# --- system entries ---


class AppendResult(Result, frozen=True):
    """The log position of a system entry."""

    index: int
    epoch: int


class RetainedEntry(AppendResult, frozen=True):
    """A retained system entry."""

    slot: str
    body: bytes


class RetainedEntries(Result, frozen=True):
    """System entries as read in `epoch`. If `more` is set, resume from the last index."""

    entries: list[RetainedEntry]
    epoch: int
    more: bool


# --- leases ---


class LeaseResult(Result, frozen=True):
    """A lease's id, and its time to live in seconds."""

    lease: str
    ttl: Number


class RevokeResult(Result, frozen=True):
    """A lease that has ended, and the revision that deleted its keys."""

    lease: str
    revision: int


class _OwnedLease(LeaseResult, frozen=True):
    remaining: Number
    uid: int
    node: int


class LeaseDetails(_OwnedLease, frozen=True):
    """A lease with its remaining seconds, its owner and its keys."""

    keys: list[str]
    node_name: Maybe[str] = UNSET


class LeaseSummary(_OwnedLease, frozen=True):
    """A lease with its remaining seconds, its owner and the number of its keys."""

    key_count: int
    node_name: Maybe[str] = UNSET


# --- status ---


class ServerStatus(Result, frozen=True):
    """A registry server. `incarnation` is its log position, and `lag` the number of entries that it lacks.

    `disk_full` is the disk's error, and `write_seconds` the time that it has recently taken to make a write durable. A
    follower is `far_behind` while it needs a snapshot, or lacks a committed entry that is more than 3 s old. With
    `timed_out`, neither it nor the known primary responded in time: its real state is unknown, and `state` is "offline"
    so that no quorum relies on it.
    """

    number: int
    state: Annotated[str, one_of("primary", "follower", "learner", "damaged", "offline")]
    voter: bool
    incarnation: list[int] | None
    lag: int | None
    disk_full: Maybe[str] = UNSET
    name: Maybe[str] = UNSET
    write_seconds: Maybe[Number] = UNSET
    far_behind: Maybe[bool] = UNSET
    timed_out: Maybe[bool] = UNSET

    @property
    def is_caught_up(self) -> bool:
        """Whether it votes, and could take another server's place in the quorum without stalling writes."""
        return self.state in ("primary", "follower") and not self.far_behind


class EtcdProblem(Result, frozen=True):
    """Why a server cannot use etcd."""

    kind: Annotated[
        str, one_of("unreachable", "credentials", "no_space", "rolled_back", "missing", "obsolete", "unconfigured")
    ]
    message: str
    hint: str


class EtcdStatus(Result, frozen=True):
    """A server's connection to etcd. `endpoint` is the one in use."""

    endpoints: list[str]
    endpoint: str
    prefix: str
    problem: EtcdProblem | None


class FileDamage(Result, frozen=True):
    """A defect of a replica. `position` is the byte offset, or None if it is not tied to a file."""

    path: str
    position: int | None
    reason: str


class DirectLink(Result, frozen=True):
    """A direct link to another server. `silence` is the seconds since it last received data."""

    number: int
    up: bool
    silence: Number | None
    messages_out: int
    bytes_out: int
    messages_in: int
    bytes_in: int
    by_brokers: int
    lost: int
    malformed: int
    downs: int
    reason: str
    resent: int


class RegistrySummary(Result, frozen=True, kw_only=True):
    """The registry's part of the cluster status. Unknown values are None.

    `tolerates` counts the failures that the voters tolerate if all are healthy, and `tolerates_now` those that they
    still tolerate.
    """

    writable: bool
    phase: Phase
    incarnation: list[int] | None
    revision: int | None
    primary: int | None
    servers: list[ServerStatus]
    closed_because: Maybe[str | None] = UNSET
    tolerates: Maybe[int] = UNSET
    etcd: Maybe[EtcdStatus] = UNSET
    size_bytes: Maybe[int | None] = UNSET
    quota_bytes: Maybe[int | None] = UNSET
    tolerates_now: Maybe[int | None] = UNSET
    primary_name: Maybe[str | None] = UNSET
    leases: Maybe[int] = UNSET
    watches: Maybe[int] = UNSET  # Those that wait at the primary.
    keeps_refusing: Maybe[bool] = UNSET  # Present while the primary keeps refusing writes that exceed the quota.


class RegistryStatus(RegistrySummary, frozen=True, kw_only=True):
    """The registry as one node sees it."""

    closed_because: str | None
    tolerates: int
    engine: Annotated[str, one_of("embedded", "etcd")]
    epoch: int
    history_start: Maybe[int] = UNSET
    keys: Maybe[int] = UNSET
    format: Maybe[int] = UNSET
    state_hash: Maybe[str] = UNSET
    damaged: list[FileDamage]
    repaired: list[FileDamage]
    direct: Maybe[list[DirectLink]] = UNSET
    direct_refused: Maybe[dict[str, int]] = UNSET

    def summarize(self) -> RegistrySummary:
        """Return only the fields that the cluster status has."""
        return RegistrySummary(**{name: getattr(self, name) for name in RegistrySummary.__struct_fields__})


# --- administration ---


class ServersResult(Result, frozen=True):
    """The servers after the change that was committed at `index`. `servers` lists the voters."""

    index: int
    servers: list[int]
    learners: list[int]
    stopped: list[int]


class TransferResult(Result, frozen=True):
    """The primary after a leadership transfer."""

    primary: int
    epoch: int


class RollbackResult(Result, frozen=True):
    """The generation that continues from etcd's older data."""

    generation: int
    revision: int


class BackupTransfer(Result, frozen=True):
    """A snapshot of `size` bytes that `node` holds for `backup_part`."""

    node: int
    token: str
    size: int
    parts: int


HAND_OVER_SECONDS = 3.0
"""The longest that `avoid_leadership` waits for a successor."""


class RegistryMethods(Protocol):
    """The handlers are in `components/registry/service.py`."""

    # Keys
    async def get(self, *, key: str, consistency: Consistency = ...) -> GetResult: ...
    async def ls(
        self, *, prefix: Prefix, consistency: Consistency = ..., after: str = ..., limit: int = ...
    ) -> ListResult: ...
    async def watch(self, *, prefix: Prefix, from_revision: int = ..., wait: float = ...) -> WatchResult: ...
    async def put(
        self, *, key: str, value: Any, if_revision: int | None = ..., lease: str | None = ..., ttl: float | None = ...
    ) -> WriteResult: ...
    async def delete(self, *, key: str, if_revision: int | None = ...) -> WriteResult: ...
    async def txn(
        self,
        *,
        compare: tuple[Comparison, ...] = ...,
        then: tuple[Operation, ...] = ...,
        otherwise: tuple[Operation, ...] = ...,
        system: bool = ...,
    ) -> WriteResult: ...

    # System entries
    async def system(self, *, kind: str, since_index: int = ...) -> RetainedEntries: ...
    async def append_system(
        self, *, epoch: int, kind: str, body: bytes, slot: str = ..., keep: int = ...
    ) -> AppendResult: ...

    # Jobs
    async def add_job(
        self,
        *,
        queue: str,
        id: str,
        body: msgspec.Raw = ...,
        job_headers: dict[str, str] = ...,
        delay: float = ...,
        attempts: Maybe[int] = ...,
        timeout: Maybe[float | None] = ...,
        priority: Maybe[int] = ...,
        compressed_body: Maybe[bytes] = ...,
        key: Maybe[str] = ...,
        replace: Maybe[bool] = ...,
    ) -> bool | None: ...

    # Leases
    async def lease_grant(self, *, ttl: float, single_use: bool = ...) -> LeaseResult: ...
    async def lease_renew(self, *, lease: str) -> LeaseResult: ...
    async def lease_revoke(self, *, lease: str) -> RevokeResult: ...
    async def enqueue(self, *, key: str, value: Any, lease: str) -> ListResult: ...
    async def lease_ttl(self, *, lease: str) -> LeaseDetails: ...
    async def leases(self) -> list[LeaseSummary]: ...

    # Status and administration
    async def status(self) -> RegistryStatus: ...
    async def links(self, *, peer: int = ...) -> list[LinkLoad]: ...
    async def traffic(self) -> list[TrafficCounters]: ...
    async def backup(self, *, consistency: Consistency = ...) -> BackupTransfer: ...
    async def backup_part(self, *, token: str, part: int) -> bytes: ...
    async def define_server(self, *, server: int) -> ServersResult: ...
    async def undefine_server(self, *, server: int, forced: bool = ...) -> ServersResult: ...
    async def server_online(self, *, server: int) -> ServersResult: ...
    async def server_offline(self, *, server: int, forced: bool = ...) -> ServersResult: ...
    async def hand_over(self, *, to: int = ...) -> TransferResult: ...
    async def avoid_leadership(self, *, reason: str, avoid: bool = ...) -> None: ...
    async def accept_rollback(self, *, hold: Maybe[Hold | None] = ...) -> RollbackResult: ...

    # Between the registries of nodes
    async def avoids_leadership(self) -> bool: ...
    async def engines(self) -> list[str]: ...
    async def message(self, *, body: bytes) -> bytes | None: ...


call_registry = Interface("registry", RegistryMethods)
