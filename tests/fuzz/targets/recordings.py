"""Recordings, as `covey tap read` and `covey top --recording` show them.

An input is a file, or a list of packets: the time in microseconds, the envelope without its version, and the body.
"""

import io
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout
from itertools import islice
from pathlib import Path
from typing import Annotated

import msgspec
from covey.bus.capture import capture_file, pcapng
from covey.bus.messages import PROTOCOL, Envelope, Kind
from covey.cli.core.options import Settings
from covey.cli.core.output import Stream
from covey.cli.tap.sources.recordings import show_recording
from covey.cli.tap.views.pairs import PairView
from covey.cli.tap.views.view import View
from covey.cli.top.playback import RecordingSampler
from covey.cli.top.tables import render_sample
from fuzz.harness import pack, released_files, unpack

Packets = list[
    tuple[Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)], Annotated[bytes, msgspec.Meta(max_length=9999)], bytes]
]
MAX_SAMPLES = 20
"""A playback lasts as long as the recording did."""


def seeds() -> Iterator[bytes]:
    for file in released_files("recording.pcapng"):
        yield file
        messages = [recorded.message for recorded in capture_file.read(io.BytesIO(file))]
        yield pack([(round(message.at * 1e6), pack(message.envelope), message.body or b"") for message in messages])
    size = {"name": "Size", "type": "integer", "unit": "By"}
    owner = {"name": "Owner", "type": "record", "fields": [{"name": "Age", "type": "duration", "unit": "s"}]}
    action = {"name": "grow", "arguments": [size], "result": [size]}
    disk = {"name": "Disk", "version": 1, "nodes": [1], "attributes": [size, owner], "actions": [action]}
    state = {"node": {"number": 1, "name": "n1", "cluster_name": "lab"}, "nodes": {2: "n2"}, "classes": [disk]}
    gap = {"node": 1, "since": 1.0, "until": 2.0, "reason": "bus.timeout", "counted": True}
    values = {"Size": 20_000, "Owner": {"Age": 100.0}}
    read = {"topic": "controller.disk.read", "ids": (1,), "budget": 1.0}
    packets = [
        (Envelope(Kind.EVENT, source="bus@1", topic=capture_file.STATE_TOPIC, welcome=True), state),
        (Envelope(Kind.EVENT, source="bus@1", topic=capture_file.GAP_TOPIC, welcome=True), gap),
        (Envelope(Kind.EVENT, topic="liveness.view"), {"members": [{"number": 2, "name": "n2", "state": "online"}]}),
        (Envelope(Kind.REQUEST, source="a@1", destination="b@1", **read), {"cls": "Disk", "key": {"Size": 1}}),
        (Envelope(Kind.REPLY, source="b@1", destination="a@1", **read), {"attributes": values}),
        (Envelope(Kind.REQUEST, topic="resources.act"), {"cls": "Disk", "action": "grow", "arguments": values}),
        (Envelope(Kind.ERROR, (2,), topic="registry.get"), {"code": "core.error", "message": "m"}),
    ]
    yield pack([(10**15 + index * 10**6, pack(envelope), pack(body)) for index, (envelope, body) in enumerate(packets)])


def assemble(packets: Packets) -> bytes:
    blocks = [pcapng.section(capture_file.APPLICATION), pcapng.interface("node 1")]
    for microseconds, envelope, body in packets:
        data = (len(envelope) + 1).to_bytes(2) + bytes([PROTOCOL]) + envelope + body
        blocks.append(pcapng.packet(pcapng.Packet(0, microseconds / 1e6, data, len(data), "in")))
    return b"".join(blocks)


def parse(data: bytes, directory: Path) -> bool:
    path = directory / "recording.pcapng"
    packets = unpack(data, Packets)
    path.write_bytes(assemble(packets) if packets else data)
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        view = View(Stream(Settings(output="json")), payload=True)
        show_recording(str(path), {}, view)
        show_recording(str(path), {"pairs": True}, PairView(Stream(Settings(output="table")), payload=True))
        for sample in islice(RecordingSampler(str(path), 2.0)._samples, MAX_SAMPLES):
            render_sample(sample)
    return view.lines > 0
