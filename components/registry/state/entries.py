"""Log entry types and their encoding. Pure: no I/O.

Each entry carries a log time in milliseconds. It advances only while a primary is active, never decreases and is
independent of the wall clock. It is the only time the store uses.
"""

from typing import Any

import msgspec
from covey.bus.codec import DECODE_ERRORS

from . import records
from .lease_table import Lease


class Bootstrap(msgspec.Struct, frozen=True, array_like=True):
    """The first entry of a log: the cluster id and the initial keys."""

    cluster_id: str
    generation: int
    then: tuple[tuple[str, bytes | None], ...]


class TermStarted(msgspec.Struct, frozen=True, array_like=True):
    """The first entry of a leader's term. Committing it commits all earlier entries."""

    primary: int


class WritesOpened(msgspec.Struct, frozen=True, array_like=True):
    """Enables user writes in this epoch."""


class Transaction(msgspec.Struct, frozen=True, array_like=True):
    """A transaction: apply `then` if every `(key, mod_revision)` matches, else `otherwise`.

    An operation is `(key, packed value)`, or `(key, None)` to delete. See `Transact` for `system` and `since`.
    """

    id: str
    compare: tuple[tuple[str, int], ...]
    then: tuple[tuple[str, bytes | None], ...]
    otherwise: tuple[tuple[str, bytes | None], ...]
    system: bool = False
    since: int = 0


class LeasedTransaction(Transaction, frozen=True, array_like=True):
    """A transaction whose branches attach keys to leases, given as `(key, lease id)`. Never batched."""

    then_leases: tuple[tuple[str, str], ...] = ()
    otherwise_leases: tuple[tuple[str, str], ...] = ()


class LeaseGrant(msgspec.Struct, frozen=True, array_like=True):
    """A new lease, whose id is the entry's index. The first one moves the store to format 2."""

    id: str
    lease: Lease


class LeaseRevocation(msgspec.Struct, frozen=True, array_like=True):
    """Ends leases, on request or because they expired. Each one's keys are deleted in one revision."""

    id: str
    leases: tuple[str, ...]


class BatchedTransactions(msgspec.Struct, frozen=True, array_like=True):
    """The transactions of one event loop iteration, batched into one entry. Each gets its own revision."""

    transactions: tuple[Transaction, ...]


class SystemEntry(msgspec.Struct, frozen=True, array_like=True):
    """A component's system entry. The slot retains its last `keep` entries; 0 clears it."""

    id: str
    kind: str
    slot: str
    body: bytes
    keep: int


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """A membership change, effective as soon as it is appended. Applying it updates the server list key.

    Only `voters` count toward a quorum. `learners` are catching up. `stopped` were taken offline by an operator.
    """

    voters: tuple[int, ...]
    learners: tuple[int, ...] = ()
    stopped: tuple[int, ...] = ()


class ReplicaDamaged(msgspec.Struct, frozen=True, array_like=True):
    """Records that the replica of `server` was damaged in run `run_id`.

    The entry is committed without that server, and only a snapshot that includes it may rebuild the replica. This
    covers every vote and acknowledgement that the lost replica gave.
    """

    server: int
    run_id: int


Body = (
    Bootstrap
    | TermStarted
    | WritesOpened
    | Transaction
    | BatchedTransactions
    | SystemEntry
    | Configuration
    | ReplicaDamaged
    | LeaseGrant
    | LeaseRevocation
)
RequestBody = Transaction | SystemEntry | LeaseGrant | LeaseRevocation
"""The bodies that carry a request id."""

KINDS: dict[type[Any], int] = {
    Bootstrap: 1,
    TermStarted: 2,
    WritesOpened: 3,
    Transaction: 4,
    SystemEntry: 5,
    Configuration: 6,
    ReplicaDamaged: 7,
    BatchedTransactions: 8,
    LeaseGrant: 9,
    LeaseRevocation: 10,
    LeasedTransaction: 11,
}
CONFIGURATION_KIND = KINDS[Configuration]
_decoders: dict[int, msgspec.msgpack.Decoder[Any]] = {
    kind: msgspec.msgpack.Decoder(tuple[int, body])  # type: ignore[valid-type]
    for body, kind in KINDS.items()
}
_pack = msgspec.msgpack.Encoder().encode


class Entry(msgspec.Struct, frozen=True):
    """A decoded log entry."""

    term: int
    index: int
    time: int
    body: Body


class UnknownEntry(Exception):
    """An intact record holds an entry that this version cannot decode."""


def transactions(body: Body) -> tuple[Transaction, ...]:
    """Return the transactions in an entry body, in order."""
    if isinstance(body, BatchedTransactions):
        return body.transactions
    return (body,) if isinstance(body, Transaction) else ()


def encode(entry: Entry, previous_digest: bytes) -> bytes:
    """Encode an entry as a record chained to the digest `previous_digest`."""
    payload = _pack((entry.time, entry.body))
    return records.encode(KINDS[type(entry.body)], entry.term, entry.index, payload, previous_digest)


def decode(record: records.Record) -> Entry:
    """Decode an entry. Raises `UnknownEntry` if it was written by a newer version."""
    decoder = _decoders.get(record.kind)
    if decoder is None:
        raise UnknownEntry(f"entry {record.index} has unknown kind {record.kind}")
    try:
        time, body = decoder.decode(record.payload)
    except DECODE_ERRORS as error:
        raise UnknownEntry(f"entry {record.index} cannot be read: {error}") from error
    return Entry(record.term, record.index, time, body)
