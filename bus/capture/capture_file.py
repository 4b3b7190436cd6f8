"""Tap recordings as pcapng files, split into self-contained segments.

A packet holds one item: the header length (two bytes, big-endian), the header frame and the body. Each segment starts
with a snapshot, as events marked `welcome`: node names, class descriptions and retained events. Losses are stored as
the drop count of the next packet; a closing event carries each node's final losses.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from ...errors import InvalidFile, Malformed
from .. import codec
from ..messages import Header, Kind
from . import pcapng
from .record import CapturedMessage, Record

APPLICATION = "covey tap 1"
"""The application name and format version in each section header."""

STATE_TOPIC = "tap.state"
"""A node's first packet in a segment: `{node, nodes, classes}` from `bus.tap_state`."""

END_TOPIC = "tap.end"
"""`{counters}` of a node's tap: its last packet."""

GAP_TOPIC = "tap.gap"
"""`{node, since, until, reason, counted}`: a time during which the node could not be reached."""

_LENGTH = 2


class RecordedMessage(NamedTuple):
    """A recorded message and the number lost before it. `is_metadata` marks snapshot and closing events."""

    message: CapturedMessage
    lost: int
    is_metadata: bool


class Segments:
    """Write a recording to `path`, then to numbered files beside it as the size or time limit is reached."""

    def __init__(self, path: Path, most_bytes: float = float("inf"), most_seconds: float = float("inf")) -> None:
        self.paths: list[Path] = []
        self.lost = 0
        self._path = path
        self._most = most_bytes, most_seconds
        self._written = 0
        self._began = 0.0
        self._file: BinaryIO | None = None
        self._interfaces: dict[int, int] = {}

    @property
    def full(self) -> bool:
        """Whether the next segment should be opened."""
        return self._written > self._most[0] or time.monotonic() - self._began > self._most[1]

    def open(self, states: Mapping[int, Mapping[str, Any]]) -> None:
        """Start a segment with each node's `bus.tap_state`; raises OSError, and never overwrites a file."""
        number = len(self.paths) + 1
        path = self._path if number == 1 else self._path.with_stem(f"{self._path.stem}-{number}")
        file = os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb")  # bodies are in it
        self.close()
        self._file, self._written, self._began = file, 0, time.monotonic()
        self.paths.append(path)
        self._interfaces = {}
        self._write(pcapng.section(APPLICATION, "Messages that passed covey's brokers. `covey tap read` shows them."))
        for node, state in states.items():
            self._add_interface(node, str(state["node"]["name"]))
        for node, state in states.items():
            self._tell(node, STATE_TOPIC, {name: state[name] for name in ("node", "nodes", "classes")})
            for found in state["records"]:
                self._put(Record(**found), told=True)
        self._written = 0  # only messages count: where its beginning is longer than it may be, each would get a file

    def write(self, record: Record) -> None:
        """Write a record."""
        self.lost += record.lost
        self._put(record)

    def end(self, node: int, counters: Mapping[str, int], lost: int) -> None:
        """Write a node's final counters and the number of messages lost after its last one."""
        self.lost += lost
        self._tell(node, END_TOPIC, {"counters": dict(counters)}, lost)

    def gap(self, node: int, gap: Mapping[str, Any]) -> None:
        """Mark a time during which a node could not be reached."""
        self._tell(node, GAP_TOPIC, dict(gap))

    def close(self) -> None:
        """Close the file."""
        if self._file:
            self._file.close()

    def _add_interface(self, node: int, name: str = "") -> None:
        self._interfaces[node] = len(self._interfaces)
        self._write(pcapng.interface(f"node {node}", name))

    def _tell(self, node: int, topic: str, body: dict[str, Any], lost: int = 0) -> None:
        data = codec.encode_item(body)
        place = (f"bus@{node}", "", topic)
        self._put(Record(time.time(), node, "out", "event", *place, 0, "", len(data), data, lost=lost), told=True)

    def _put(self, record: Record, told: bool = False) -> None:
        if record.node not in self._interfaces:  # it was unreachable when the segment began
            self._add_interface(record.node)
        head = codec.encode_header(
            Header(
                Kind[record.kind.upper()],
                (record.id,) if record.id else (),
                record.source,
                record.destination,
                record.topic,
                budget=record.budget,
                compressed=record.compressed,
                welcome=told,
                causes=(record.cause,) if record.cause else (),
            )
        )
        body = record.body or b""
        data = b"".join((len(head).to_bytes(_LENGTH), head, body))
        size = len(data) + max(record.size - len(body), 0)
        way: pcapng.Direction = "in" if record.direction == "in" else "out"
        self._write(
            pcapng.packet(pcapng.Packet(self._interfaces[record.node], record.at, data, size, way, record.lost))
        )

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
    foreign, ours = "", False
    for block in pcapng.read(file):
        match block:
            case pcapng.Section(application):
                nodes = []
                if application != APPLICATION and application.startswith("covey tap "):
                    raise InvalidFile(f"the recording has the unknown format {application!r}", "upgrade covey")
                if application != APPLICATION:
                    by = f"by {application!r}" if application else "by another program"
                    foreign = f"the file was written {by}, not by `covey tap`"
            case pcapng.Interface(name):
                nodes.append(_node(block))
                ours = ours or nodes[-1] is not None
                foreign = foreign or f"the recording has an interface {name!r}, which is not a node"
            case pcapng.Packet(interface):
                if interface >= len(nodes):
                    raise InvalidFile("the recording has an invalid packet: unknown interface")
                if (node := nodes[interface]) is not None:
                    yield _seen(block, node)
            case pcapng.Cut():
                yield block
    if foreign and not ours:
        raise InvalidFile(foreign, "Wireshark may open it")


def _node(interface: pcapng.Interface) -> int | None:
    found = re.fullmatch(r"node (\d{1,9})", interface.name)
    return int(found[1]) if found and interface.link_type == pcapng.LINK_TYPE else None


def _seen(packet: pcapng.Packet, node: int) -> RecordedMessage:
    data = packet.data
    begin = _LENGTH + int.from_bytes(data[:_LENGTH])
    try:
        header = codec.decode_header(data[_LENGTH:begin])
    except Malformed as problem:
        raise InvalidFile(f"the recording has an invalid packet: {problem.message}") from None
    body = data[begin:] if len(data) > begin or packet.size == begin else None
    message = CapturedMessage(packet.at, node, packet.direction, header, header.source, body, packet.size - begin)
    return RecordedMessage(message, packet.lost, header.welcome)
