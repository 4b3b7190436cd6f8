"""The record format shared by all registry files. Pure: no I/O.

    magic 4 | payload length 4 | kind 1 | term 8 | index 8 | payload | blake2b-16(previous digest, preceding fields)

Integers are big-endian. A log entry is hashed with the digest of the entry before it, so corruption and reordering
are detected, and equal digests imply equal log prefixes. Other kinds use a per-kind seed instead.
"""

import struct
from hashlib import blake2b
from mmap import mmap

import msgspec
from covey.bus.codec import DECODE_ERRORS

MAGIC = b"CVR1"
HEADER = struct.Struct(">4sIBQQ")
KIND_OFFSET = 8
# Up to this size, copying a payload to hash it in one call is faster than a memoryview.
MAX_COPIED_PAYLOAD_BYTES = 4096
DIGEST_BYTES = 16
INITIAL_DIGEST = bytes(DIGEST_BYTES)  # The first entry of a log is chained to this.


Encoded = bytes | mmap
"""An encoded record. A snapshot stays in the buffer that it was built in, because a copy would block for too long."""

# Kinds below 32 are log entries, which `entries.KINDS` lists. The others structure the files.
SEGMENT, BATCH, SNAPSHOT, IDENTITY, HARD_STATE, SYNC_MARK, TRUNCATION, COMMIT_HINT = range(32, 40)
SEEDS = {
    SEGMENT: b"segment",
    SNAPSHOT: b"snapshot",
    IDENTITY: b"identity",
    HARD_STATE: b"hard-state",
    SYNC_MARK: b"mark",
    TRUNCATION: b"cut",
    COMMIT_HINT: b"committed",
}


class BadRecord(Exception):
    """The bytes at `position` are not the expected record."""

    def __init__(self, position: int, reason: str) -> None:
        super().__init__(f"at byte {position}: {reason}")
        self.position = position
        self.reason = reason


class Record(msgspec.Struct, frozen=True, gc=False):
    """A decoded record that occupied bytes `position` to `end`."""

    kind: int
    term: int
    index: int
    payload: bytes
    digest: bytes
    position: int
    end: int


class _Vote(msgspec.Struct, frozen=True):
    """The payload of a HARD_STATE record."""

    voted_for: int | None


def compute_digest(previous_digest: bytes, *parts: bytes | memoryview) -> bytes:
    """Return the BLAKE2b digest of `previous_digest` followed by `parts`."""
    hasher = blake2b(previous_digest, digest_size=DIGEST_BYTES)
    for part in parts:
        hasher.update(part)
    return hasher.digest()


def encode(kind: int, term: int, index: int, payload: bytes, previous_digest: bytes) -> bytes:
    """Encode a record. Its last 16 bytes are its digest."""
    header = HEADER.pack(MAGIC, len(payload), kind, term, index)
    if len(payload) <= MAX_COPIED_PAYLOAD_BYTES:
        return header + payload + blake2b(previous_digest + header + payload, digest_size=DIGEST_BYTES).digest()
    return b"".join((header, payload, compute_digest(previous_digest, header, payload)))


def encode_hard_state(current_term: int, voted_for: int = 0) -> bytes:
    """Encode the current term and vote (0 for none)."""
    payload = msgspec.msgpack.encode(_Vote(voted_for or None))
    return encode(HARD_STATE, current_term, 0, payload, SEEDS[HARD_STATE])


def decode_vote(hard_state: Record) -> int:
    """Return the vote in a hard-state record, or 0. Raises `BadRecord`."""
    return decode_payload(hard_state, _Vote).voted_for or 0


def decode_payload[T](record: Record, expected: type[T]) -> T:
    """Decode a record's MessagePack payload. Raises `BadRecord`."""
    try:
        return msgspec.msgpack.decode(record.payload, type=expected)
    except DECODE_ERRORS as error:
        raise BadRecord(record.position, f"the record is intact but cannot be read: {error}") from None


def encode_truncation(index: int, term: int, digest: bytes) -> bytes:
    """Encode a truncation after entry `index`, which has this term and digest."""
    return encode(TRUNCATION, term, index, digest, SEEDS[TRUNCATION])


def encode_commit_hint(index: int) -> bytes:
    """Encode a commit hint: entries up to `index` may be applied after a restart."""
    return encode(COMMIT_HINT, 0, index, b"", SEEDS[COMMIT_HINT])


def digest_of(record: Encoded) -> bytes:
    return record[-DIGEST_BYTES:]


def kind_of(record: Encoded) -> int:
    """Return the kind of a trusted record, without verifying it."""
    return record[KIND_OFFSET]


def index_of(record: Encoded) -> int:
    """Return the index of a trusted record, without verifying it."""
    index: int = HEADER.unpack_from(record)[4]
    return index


def decode_trusted(data: bytes) -> Record:
    """Decode a trusted record without verifying its digest."""
    _, _, kind, term, index = HEADER.unpack_from(data)
    return Record(kind, term, index, data[HEADER.size : -DIGEST_BYTES], data[-DIGEST_BYTES:], 0, len(data))


def to_bytes(record: Record) -> bytes:
    """Return the bytes that a record was decoded from."""
    header = HEADER.pack(MAGIC, len(record.payload), record.kind, record.term, record.index)
    return b"".join((header, record.payload, record.digest))


def payload_of(record: bytes) -> bytes:
    """Return the payload of a trusted record, without verifying it."""
    return record[HEADER.size : -DIGEST_BYTES]


def decode(data: bytes | memoryview, position: int, previous_digest: bytes, kind: int | None = None) -> Record:
    """Decode and verify the record at `position`, chained to `previous_digest`. Raises `BadRecord`."""
    data_length = len(data)
    payload_start = position + HEADER.size
    if payload_start > data_length:
        raise BadRecord(
            position, f"truncated: {data_length - position} bytes remain, a record header needs {HEADER.size}"
        )
    magic, length, actual_kind, term, index = HEADER.unpack_from(data, position)
    if magic != MAGIC:
        raise BadRecord(position, "invalid record header")
    end = payload_start + length + DIGEST_BYTES
    if end > data_length:
        raise BadRecord(position, f"truncated: the record ends at byte {end}, the file at byte {data_length}")
    stored_digest = bytes(data[end - DIGEST_BYTES : end])
    if length <= MAX_COPIED_PAYLOAD_BYTES:
        content = data[position : payload_start + length]
        is_valid = blake2b(b"".join((previous_digest, content)), digest_size=DIGEST_BYTES).digest() == stored_digest
    else:
        is_valid = compute_digest(previous_digest, memoryview(data)[position : payload_start + length]) == stored_digest
    if not is_valid:
        raise BadRecord(position, "checksum mismatch: the record is corrupt or out of sequence")
    if kind is not None and actual_kind != kind:
        raise BadRecord(position, f"expected a record of kind {kind}, found kind {actual_kind}")
    return Record(
        actual_kind, term, index, bytes(data[payload_start : payload_start + length]), stored_digest, position, end
    )


def decode_parts(header: bytes, payload: bytes, digest: bytes, kind: int) -> Record | None:
    """Like `decode_single` for a file that was read in three parts, but without copying. None means invalid."""
    if len(header) != HEADER.size or compute_digest(SEEDS[kind], header, payload) != digest:
        return None
    magic, length, actual_kind, term, index = HEADER.unpack(header)
    if (magic, length, actual_kind) != (MAGIC, len(payload), kind):
        return None
    return Record(kind, term, index, payload, digest, 0, HEADER.size + length + DIGEST_BYTES)


def decode_single(data: bytes, kind: int) -> Record:
    """Decode a file that holds exactly one record of `kind`. Raises `BadRecord`."""
    record = decode(data, 0, SEEDS[kind], kind)
    if record.end != len(data):
        raise BadRecord(record.end, f"{len(data) - record.end} unexpected bytes follow the record")
    return record
