"""Reads the envelopes in the flight recorders for a support bundle. Bodies and headers are never requested."""

import tempfile
from collections import deque
from collections.abc import Mapping
from pathlib import Path

from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import Record, TapState
from covey.bus.messages import NodeInfo
from covey.bus.server.interface import BrokerMethods
from msgspec.structs import replace

RECENT_SECONDS = 3600.0

MAX_RECORDS = 200_000
"""Messages in a bundle. Each node has an equal share, for its newest messages."""


async def read_envelopes(broker: BrokerMethods, node: int, limit: int) -> list[Record]:
    """Return up to `limit` of a node's newest messages."""
    tap = (await broker.tap_attach(last=RECENT_SECONDS)).tap
    records: deque[Record] = deque(maxlen=limit)
    while True:
        batch = await broker.tap_next(tap=tap)
        records.extend(replace(record, node=node) for record in batch.records)
        if not batch.counters.past:  # No recorded message is left to read.
            break
    await broker.tap_detach(tap=tap)
    return list(records)


def encode_recording(records: Mapping[int, list[Record]], names: Mapping[int, str]) -> bytes:
    """Return one recording of all nodes, in the order of their own clocks. Raises OSError."""
    states = {
        node: TapState(NodeInfo(node, names[node]), dict(names), classes=[], records=[]) for node in sorted(records)
    }
    with tempfile.TemporaryDirectory() as directory:
        segments = Segments(Path(directory) / "traffic.pcapng")
        try:
            segments.open(states)
            for record in sorted((each for part in records.values() for each in part), key=lambda each: each.at):
                segments.write(record)
        finally:
            segments.close()
        return segments.paths[0].read_bytes()
