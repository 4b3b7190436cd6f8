"""What covey stores in etcd under `PREFIX/CLUSTER_ID/`. Pure: no I/O.

Names are relative to that root. Values are JSON, except that a system entry's opaque body follows a line of JSON.
"""

from typing import NamedTuple
from urllib.parse import quote

import msgspec
from covey.components.records.registry_keys import pack_value, unpack_value
from covey.components.registry.state.lease_table import Lease

FORMAT = 1

CLUSTER = "cluster"  # A `Header`, which a bootstrap or restore writes last.
LOADING = "loading"  # Present while a bootstrap or restore is incomplete.
HALTED = "halted"  # Present once a server has seen that etcd lost writes.
PRIMARY = "primary"  # The election key: a `PrimaryRecord` on the primary's session. Its create revision is the epoch.
SUCCESSOR = "successor"  # A `Successor`.
CHALLENGE = "challenge"  # Present while a server suspects that the primary has crashed.
FORGOTTEN = "forgotten"  # The revision of the newest request record that was deleted.
SERVERS = "servers/"  # One key for each connected server, attached to its session.
REQUESTS = "requests/"  # An `Outcome` for each request id.
SYSTEM = "system/"  # An `EntryHeader` and a body for each system entry.
LEASES = "leases/"  # A `LeaseRecord` for each lease, attached to the etcd lease that groups its keys.
KEYS = "keys"  # The registry key follows this prefix.
KEYS_START, KEYS_END = KEYS + "/", KEYS + "0"  # The range of those names; "0" is the character after the slash.

MAX_BATCH_OPERATIONS = 120
"""Operations per transaction in covey's own writes. etcd's default limit is 128."""

MAX_BATCH_BYTES = 1 << 20
"""Target size of such a transaction. etcd's default limit is 1.5 MiB."""

BACKING_LEASE_TTL_SECONDS = 100 * 365 * 86_400
"""The time to live of the etcd lease behind a registry lease. The primary decides when it ends."""

encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder().decode


class Row(NamedTuple):
    """An etcd key with etcd's own revisions and lease id. `value` is None for a deletion."""

    name: str
    value: bytes | None
    modified: int
    created: int = 0
    lease: int = 0


class Header(msgspec.Struct, frozen=True):
    """Marks the cluster's data as complete.

    The offsets are added to etcd's revisions. They are 0 until a restore, after which they keep revisions, fencing
    tokens and epochs above all earlier ones.
    """

    format: int = FORMAT
    generation: int = 0
    revision_offset: int = 0
    epoch_offset: int = 0


class PrimaryRecord(msgspec.Struct, frozen=True):
    """The primary, and whether it has enabled user writes."""

    node: int
    writable: bool = False


class Successor(msgspec.Struct, frozen=True):
    """The server that should campaign first. The transfer is `blind` if the primary could reach no other server."""

    node: int = 0
    blind: bool = False


class Outcome(msgspec.Struct, frozen=True, omit_defaults=True):
    """A request's result. Its revision is that of the record."""

    succeeded: bool
    epoch: int = 0
    lease: str = ""


class EntryHeader(msgspec.Struct, frozen=True, omit_defaults=True):
    """Describes a system entry. Its index is `index` if it was restored, else its revision plus `offset`."""

    kind: str
    slot: str
    epoch: int
    keep: int
    offset: int = 0
    index: int = 0


class LeaseRecord(msgspec.Struct, frozen=True):
    """A registry lease. Once it has `ended`, any server may revoke the etcd lease."""

    ttl: float
    uid: int
    role: int
    node: int
    single_use: bool = False
    ended: bool = False


class StoredServer(msgspec.Struct, frozen=True):
    """The part of a registry server's node definition that identifies its host."""

    name: str
    id: str
    addresses: tuple[str, ...] = ()
    port: int = 0
    key: str = ""


class StoredCluster(NamedTuple):
    """A cluster whose keys are under `root`. It is `running` while one of its servers is connected to etcd."""

    id: str
    name: str
    root: str
    servers: tuple[StoredServer, ...]
    running: bool


def prefix_of(prefix: str) -> str:
    """Return the prefix of all clusters' etcd keys."""
    return f"{prefix.rstrip('/')}/"


def root_of(prefix: str, cluster_id: str) -> str:
    """Return the prefix of all of a cluster's etcd keys."""
    return f"{prefix_of(prefix)}{cluster_id}/"


def entry_name(kind: str, unique: str) -> str:
    """Return the name of a system entry."""
    return f"{SYSTEM}{quote(kind, safe='')}/{unique}"


def entry_value(header: EntryHeader, body: bytes) -> bytes:
    """Encode a system entry."""
    return encode(header) + b"\n" + body


def lease_value(lease: Lease, ended: bool = False) -> bytes:
    """Encode a lease's record."""
    return encode(LeaseRecord(**msgspec.structs.asdict(lease), ended=ended))


def to_json(packed: bytes) -> bytes:
    """Convert a registry value to the form in which etcd stores it."""
    return encode(unpack_value(packed))


def from_json(key: str, text: bytes) -> bytes:
    """Convert a stored value to the packed form. What another program wrote and is not JSON reads as a string."""
    try:
        return pack_value(key, _decode(text))
    except Exception:
        return msgspec.msgpack.encode(text.decode(errors="replace"))
