"""Registry snapshots for the fuzz targets: seeds, and the repair of the state hash and the checksum."""

from collections.abc import Iterator
from contextlib import suppress

import msgspec
from covey.components.records.registry_keys import SERVERS_KEY
from covey.components.registry.state import records
from covey.components.registry.state.store import Image, Store
from fuzz.harness import pack, released_files, unpack


def released_images() -> Iterator[bytes]:
    """Yield the state in each release's backup, reduced to what a restore reads so that it is parsed quickly."""
    for file in released_files("registry.backup"):
        payload = records.payload_of(file.partition(b"\n")[2])
        image = msgspec.msgpack.decode(payload[records.DIGEST_BYTES :], type=Image)
        leased = {key for _, _, keys in image.leases for key in keys}
        items = [row for row in image.items if row[0].startswith(("/cluster/", "/nodes/")) or row[0] in leased]
        assert SERVERS_KEY in dict(items)
        yield pack(msgspec.structs.replace(image, items=items, system=image.system[:1], requests=image.requests[:2]))


def make_snapshot(data: bytes) -> bytes:
    """Return a snapshot record with a valid checksum. If `data` is an image, its state hash is corrected too."""
    term = index = 1
    if image := unpack(data, Image):
        store = Store()
        with suppress(ValueError):  # The parser under test has to refuse these rows too.
            store.load_rows(image.items, image.system, image.requests, image.leases)
        store.format = image.format
        data = pack(msgspec.structs.replace(image, state_hash=store.compute_hash().to_bytes(16)))
        term, index = max(image.epoch, 0), max(image.index, 0)
    return records.encode(records.SNAPSHOT, term, index, records.INITIAL_DIGEST + data, records.SEEDS[records.SNAPSHOT])
