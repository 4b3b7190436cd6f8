"""The blocks of a pcapng file and the packets in them. The slower target `recordings` covers the viewers."""

import io
from collections.abc import Iterator
from pathlib import Path

from covey.bus import codec
from covey.bus.capture import capture_file, pcapng
from covey.bus.messages import Envelope, Kind
from fuzz.harness import released_files


def seeds() -> Iterator[bytes]:
    yield from released_files("recording.pcapng")
    envelope = codec.encode_envelope(Envelope(Kind.EVENT, topic="a"))
    data = len(envelope).to_bytes(2) + envelope + b"\1"
    packet = pcapng.packet(pcapng.Packet(0, 1e9, data, len(data), "in", lost=1))
    yield pcapng.section(capture_file.APPLICATION) + pcapng.interface("node 1", "n1", "size > 1") + packet


def parse(data: bytes, _directory: Path) -> bool:
    items = list(capture_file.read(io.BytesIO(data)))
    records = [item.message.records for item in items if isinstance(item, capture_file.RecordedMessage)]
    return any(records)
