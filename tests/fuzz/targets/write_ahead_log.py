"""A registry replica's files, from loading to replay. A replica is recovered, or reported as damaged.

An input is a `Replica`, which gives the payload of each record. All checksums are computed from it.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import msgspec
from covey.components.records.registry_keys import SERVERS_KEY
from covey.components.registry.raft.replay import recover
from covey.components.registry.settings import Settings
from covey.components.registry.state import entries, records
from covey.components.registry.state.lease_table import Lease, lease_id_at
from covey.components.registry.state.store import Image
from covey.components.registry.storage import layout, loader, wal_segments
from covey.components.registry.storage.contents import Identity
from covey.components.registry.storage.wal_sync_mark import SLOT_BYTES, SYNC_MARK_FILE, SyncMark
from fuzz.harness import pack, unpack
from fuzz.snapshots import make_snapshot, released_images

SALT = bytes(16)
Number = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
Row = tuple[Annotated[int, msgspec.Meta(ge=0, le=255)], Number, Number, bytes]
"""A record's kind, term, index and payload."""


class Replica(msgspec.Struct, array_like=True):
    cluster_id: str
    identity: bytes
    hard_state: bytes
    sync_mark: bytes
    image: bytes  # Without one, there is no snapshot.
    segment_header: bytes
    first_index: Number
    batches: list[tuple[bytes, list[Row]]]  # An empty batch header is replaced by the correct one.
    tail: bytes  # This follows the last batch as it is, like a torn write.


def seeds() -> Iterator[bytes]:
    servers = (SERVERS_KEY, pack({"servers": [1], "primary": 1}))
    yield make_seed("c", 1, 0, 0, b"", [entries.Bootstrap("c", 1, (servers,))])
    for data in released_images():
        image = msgspec.msgpack.decode(data, type=Image)
        yield make_seed(image.cluster_id, image.generation, image.epoch, image.index, data, [])


def make_seed(
    cluster_id: str, generation: int, term: int, index: int, image: bytes, bodies: list[entries.Body]
) -> bytes:
    lease_id = lease_id_at(index + len(bodies) + 1)
    put = entries.Transaction("a", (("/app/a", 0),), (("/app/a", b"\1"),), (("/app/a", None),))
    bodies = [
        *bodies,
        entries.LeaseGrant("b", Lease(10.0, 0, 2, 1, True)),
        entries.LeasedTransaction("c", (), (("/app/b", b"\1"),), (), then_leases=(("/app/b", lease_id),)),
        entries.TermStarted(2),
        entries.WritesOpened(),
        put,
        entries.BatchedTransactions((put, msgspec.structs.replace(put, id="d"))),
        entries.SystemEntry("e", "view", "slot", b"\1", 2),
        entries.Configuration((1, 2), (3,), (2,)),
        entries.ReplicaDamaged(2, 1),
        entries.LeaseRevocation("f", (lease_id,)),
    ]
    rows = [(entries.KINDS[type(body)], term, at, pack((at, body))) for at, body in enumerate(bodies, index + 1)]
    last = index + len(rows)
    control = [(records.TRUNCATION, term, last, b""), (records.COMMIT_HINT, 0, last, b"")]
    header = pack(wal_segments.SegmentHeader(cluster_id, generation, SALT, 1, records.INITIAL_DIGEST, None))
    identity, mark = Identity(cluster_id, generation, "server", "disk"), SyncMark(0, 1, 0, b"")
    files = pack(identity), pack({"voted_for": 1}), pack(mark)
    batches = [(b"", rows[:2]), (b"", rows[2:] + control)]
    return pack(Replica(cluster_id, *files, image, header, index + 1, batches, records.MAGIC + bytes(30)))


def seal(kind: int, payload: bytes, index: int = 0) -> bytes:
    return records.encode(kind, 1000, index, payload, records.SEEDS[kind])


def assemble_segment(replica: Replica) -> bytes:
    data = seal(records.SEGMENT, replica.segment_header, replica.first_index)
    next_index = replica.first_index
    digests = {next_index - 1: records.INITIAL_DIGEST}
    for number, (batch_header, rows) in enumerate(replica.batches, 1):
        first_index, batch = next_index, []
        for kind, term, index, payload in rows:
            if kind == records.TRUNCATION:
                payload, next_index = payload or digests.get(index, b""), index + 1
            previous = records.SEEDS.get(kind) or digests.get(next_index - 1, b"")
            batch.append(records.encode(kind, term, index, payload, previous))
            if kind not in records.SEEDS:
                digests[index], next_index = records.digest_of(batch[-1]), index + 1
        if batch_header:
            data += records.encode(records.BATCH, 0, first_index, batch_header, SALT) + b"".join(batch)
        else:
            # A record without a kind stands for raw bytes within the batch.
            batch = [row[3] if row[0] == 0 else record for row, record in zip(rows, batch, strict=True)]
            data += wal_segments.encode_batch(number, first_index, batch, SALT)
    return data + replica.tail


def parse(data: bytes, directory: Path) -> bool:
    replica = unpack(data, Replica)
    if replica is None:
        return False
    directory /= "registry"
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    (directory / layout.IDENTITY_FILE).write_bytes(seal(records.IDENTITY, replica.identity))
    (directory / layout.HARD_STATE_FILE).write_bytes(seal(records.HARD_STATE, replica.hard_state))
    (directory / SYNC_MARK_FILE).write_bytes(2 * seal(records.SYNC_MARK, replica.sync_mark).ljust(SLOT_BYTES, b"\0"))
    wal_segments.segment_path(directory, 1).write_bytes(assemble_segment(replica))
    if replica.image:
        snapshot = make_snapshot(replica.image)
        layout.snapshot_path(directory, records.index_of(snapshot)).write_bytes(snapshot)
    return not recover(loader.load(directory, replica.cluster_id)[0], Settings()).damaged
