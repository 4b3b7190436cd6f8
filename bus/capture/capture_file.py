"""Tap recordings as pcapng files, split into self-contained segments.

A packet holds one item: the envelope's length (two bytes, big-endian), the envelope and the body. Each segment starts
with a snapshot, as events marked `welcome`: node names, class descriptions and retained events. Losses are stored as
the drop count of the next packet; a closing event carries each node's final losses.

A body that is too large for Wireshark is all in the packet's `overflow`. A reader that does not know those options thus
sees a body that was not captured, and never a part of one.
"""

import os
import re
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, BinaryIO, NamedTuple

import msgspec
from covey.bus import codec
from covey.bus.messages import Envelope, Kind, NodeInfo
from covey.bus.streams import START_SUFFIX
from covey.errors import InvalidFile, Malformed

from . import pcapng
from .record import CapturedMessage, Record, TapCounters, TapState

APPLICATION = "covey tap 1"
"""The application name and format version in each section header."""

STATE_TOPIC = "tap.state"
"""A node's first packet in a segment: `{node, nodes, classes}` from `bus.tap_state`."""

END_TOPIC = "tap.end"
"""`{counters}` of a node's tap: its last packet."""

GAP_TOPIC = "tap.gap"
"""`{node, since, until, reason, counted}`: a time during which the node could not be reached."""

MAX_TIME = 253_370_764_800
"""The latest Unix time in a recording: the start of the year 9999, which can be shown in any time zone."""

_LENGTH_BYTES = 2
_UNDELIVERED = "undelivered: "  # It begins the comment of an event that reached nobody.
_RETAINED = "retained"  # In `request_ids`, it marks a copy of a retained event. Others have their traffic class.


class _Field(msgspec.Struct):
    name: str
    type: str
    unit: str = ""
    fields: list[_Field] = []
    values: _Field | None = None


class _Action(msgspec.Struct):
    name: str
    arguments: list[_Field] = []
    result: list[_Field] = []


class _Class(msgspec.Struct):
    name: str
    version: int
    attributes: list[_Field]
    actions: list[_Action] = []
    nodes: list[int] = []


class _State(msgspec.Struct):
    """The parts of a `STATE_TOPIC` body that readers rely on."""

    node: NodeInfo
    nodes: dict[int, str]
    classes: list[_Class]


class _Gap(msgspec.Struct):
    """The body of `GAP_TOPIC`."""

    node: int
    since: Annotated[float, msgspec.Meta(ge=0, le=MAX_TIME)]
    until: Annotated[float, msgspec.Meta(ge=0, le=MAX_TIME)]
    reason: str
    counted: bool


_METADATA_TYPES = {STATE_TOPIC: ("segment header", _State), GAP_TOPIC: ("gap marker", _Gap)}


class RecordedMessage(NamedTuple):
    """A recorded message and the number lost before it. `is_metadata` marks snapshot and closing events."""

    message: CapturedMessage
    lost: int
    is_metadata: bool


class Segments:
    """Write a recording to `path`, then to numbered files beside it as the size or time limit is reached."""

    def __init__(self, path: Path, max_bytes: float = float("inf"), max_seconds: float = float("inf")) -> None:
        self.paths: list[Path] = []
        self.lost = 0
        self._path = path
        self._limits = max_bytes, max_seconds
        self._written = 0
        self._opened_at = 0.0
        self._file: BinaryIO | None = None
        self._interfaces: dict[int, int] = {}
        self._names: dict[int, str] = {}

    @property
    def full(self) -> bool:
        """Whether the next segment should be opened."""
        return self._written > self._limits[0] or time.monotonic() - self._opened_at > self._limits[1]

    def open(self, states: Mapping[int, TapState]) -> None:
        """Start a segment with each node's `bus.tap_state`; raises OSError, and never overwrites a file."""
        number = len(self.paths) + 1
        path = self._path if number == 1 else self._path.with_stem(f"{self._path.stem}-{number}")
        # It is private, because it contains bodies and headers.
        file = os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb")
        self.close()
        self._file, self._written, self._opened_at = file, 0, time.monotonic()
        self.paths.append(path)
        self._interfaces = {}
        self._write(pcapng.section(APPLICATION, "Messages that passed covey's brokers. `covey tap read` shows them."))
        for node, state in states.items():
            self._names |= {**state.nodes, node: state.node.name}
            self._add_interface(node)
        for node, state in states.items():
            self._write_metadata(
                node, STATE_TOPIC, {"node": state.node, "nodes": state.nodes, "classes": state.classes}
            )
            for record in state.records:
                self._write_record(record, is_metadata=True)
        # The snapshot does not count. If it exceeded the limit, every message would start a new segment.
        self._written = 0

    def write(self, record: Record) -> None:
        self.lost += record.lost
        self._write_record(record)

    def end(self, node: int, counters: TapCounters, lost: int) -> None:
        """Write a node's final counters and the number of messages lost after its last one."""
        self.lost += lost
        self._write_metadata(node, END_TOPIC, {"counters": counters}, lost)

    def gap(self, node: int, gap: Mapping[str, Any]) -> None:
        """Mark a time during which a node could not be reached."""
        self._write_metadata(node, GAP_TOPIC, dict(gap))

    def flush(self) -> None:
        """Pass what is buffered to the kernel, where readers see it and it outlasts this process."""
        if self._file and not self._file.closed:
            self._file.flush()

    def close(self) -> None:
        """Close the file."""
        if self._file:
            self._file.close()

    def _add_interface(self, node: int) -> None:
        self._interfaces[node] = len(self._interfaces)
        self._write(pcapng.interface(f"node {node}", self._names.get(node, "")))

    def _write_metadata(self, node: int, topic: str, body: dict[str, Any], lost: int = 0) -> None:
        data = codec.encode_item(body)
        addressing = (f"bus@{node}", "", topic)
        self._write_record(
            Record(time.time(), node, "out", "event", *addressing, 0, "", len(data), data, lost=lost), is_metadata=True
        )

    def _write_record(self, record: Record, is_metadata: bool = False) -> None:
        """Write a record as one packet: the length of the envelope, an envelope for this item alone, and the body."""
        if record.node not in self._interfaces:  # The node was unreachable when the segment began.
            self._add_interface(record.node)
        mark = _RETAINED if record.retained else record.traffic_class
        envelope_frame = codec.encode_envelope(
            Envelope(
                Kind[record.kind.upper()],
                (record.id,) if record.id else (),
                record.source,
                record.destination,
                record.topic,
                budget=record.budget,
                compressed=record.compressed,
                welcome=is_metadata,  # In a recording, the flag of retained events marks metadata.
                causes=(record.cause,) if record.cause else (),
                request_ids=(mark,),
                headers=(record.headers,) if record.headers else (),
            )
        )
        body = record.body or b""
        data = b"".join((len(envelope_frame).to_bytes(_LENGTH_BYTES), envelope_frame, body))
        # The original length includes a body that was not captured, so that a reader still learns its size.
        size = len(data) + max(record.size - len(body), 0)
        direction: pcapng.Direction = "in" if record.direction == "in" else "out"
        interface, comment = self._interfaces[record.node], record.undelivered and _UNDELIVERED + record.undelivered
        packet = pcapng.Packet(interface, record.at, data, size, direction, record.lost, comment)
        if len(data) > pcapng.MAX_PACKET_BYTES:
            packet = packet._replace(data=data[: -len(body)], overflow=data[-len(body) :])
        self._write(pcapng.packet(packet))

    def _write(self, block: bytes) -> None:
        assert self._file is not None
        self._file.write(block)
        self._written += len(block)


def read(file: BinaryIO) -> Iterator[RecordedMessage | pcapng.Cut]:
    """Yield the messages of a recording, then `Cut` if it is truncated; raises InvalidFile if foreign or corrupt.

    Tools such as mergecap rewrite the section header, so a recording is recognized by its interfaces. The packets of
    other interfaces, such as a merged network capture, are skipped.
    """
    nodes: list[int | None] = []
    foreign_reason, has_nodes = "", False
    for block in pcapng.read(file):
        match block:
            case pcapng.Section(application):
                nodes = []
                if application != APPLICATION and application.startswith("covey tap "):
                    raise InvalidFile(f"the recording has the unknown format {application!r}", "upgrade covey")
                if application != APPLICATION:
                    writer = f"by {application!r}" if application else "by another program"
                    foreign_reason = f"the file was written {writer}, not by `covey tap`"
            case pcapng.Interface(name):
                nodes.append(_node_of_interface(block))
                has_nodes = has_nodes or nodes[-1] is not None
                foreign_reason = foreign_reason or f"the recording has an interface {name!r}, which is not a node"
            case pcapng.Packet(interface):
                if interface >= len(nodes):
                    raise InvalidFile("the recording has an invalid packet: unknown interface")
                if (node := nodes[interface]) is not None and (recorded := _decode_packet(block, node)):
                    yield recorded
            case pcapng.Cut():
                yield block
    # Only now is it certain that no section has a node's interface, as a merged file would.
    if foreign_reason and not has_nodes:
        raise InvalidFile(foreign_reason, "Wireshark may open it")


def _node_of_interface(interface: pcapng.Interface) -> int | None:
    match = re.fullmatch(r"node (\d{1,9})", interface.name)
    return int(match[1]) if match and interface.link_type == pcapng.LINK_TYPE else None


def _decode_packet(packet: pcapng.Packet, node: int) -> RecordedMessage | None:
    data = packet.data + packet.overflow
    body_start = _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES])
    try:
        envelope = codec.decode_envelope(data[_LENGTH_BYTES:body_start])
    except Malformed as error:
        raise InvalidFile(f"the recording has an invalid packet: {error.message}") from None
    # If the packet ends after the envelope but was originally longer, its body was not captured.
    body = data[body_start:] if len(data) > body_start or packet.size == body_start else None
    if packet.at > MAX_TIME:
        raise InvalidFile("the recording has an invalid packet: its time is out of range")
    if envelope.welcome and envelope.topic in _METADATA_TYPES:
        if not envelope.source.startswith("bus@"):
            return None  # A client's retained event has the same topic as one of the recorder's.
        _check_metadata(envelope, body)
    message = CapturedMessage(
        packet.at, node, packet.direction, envelope, envelope.source, body, packet.size - body_start
    )
    mark = envelope.request_ids[0] if envelope.request_ids else ""  # Up to 0.10.0, most packets have none.
    message.is_retained = mark == _RETAINED
    if not message.is_retained:
        message.traffic_classes = {envelope.topic.removesuffix(START_SUFFIX): mark}
    if packet.comment.startswith(_UNDELIVERED):
        message.undelivered = packet.comment.removeprefix(_UNDELIVERED)
    return RecordedMessage(message, packet.lost, envelope.welcome)


def _check_metadata(envelope: Envelope, body: bytes | None) -> None:
    """Check one of the recorder's own events, so that readers can use its body as plain data."""
    noun, expected = _METADATA_TYPES[envelope.topic]
    try:
        msgspec.convert(codec.decode_body(body or b""), expected)
    except (Malformed, *codec.DECODE_ERRORS) as error:
        raise InvalidFile(f"the recording has an invalid {noun}: {error}") from None
