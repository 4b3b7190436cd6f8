"""Each segment of a recording can be read alone, and records its losses."""

import io
import random
from pathlib import Path
from typing import Any

import pytest
from covey.bus import codec
from covey.bus.capture import capture_file, pcapng
from covey.bus.capture.capture_file import END_TOPIC, STATE_TOPIC, Segments
from covey.bus.capture.record import Record, TapCounters, TapState
from covey.bus.messages import Envelope, Kind
from covey.bus.routine import PLAIN, WAITING
from covey.errors import InvalidFile
from msgspec.structs import replace
from support.bus.samples import tap_state


def state(node: int) -> TapState:
    body = codec.encode_item({"view": [1, 2]})
    retained = Record(9.0, node, "out", "event", f"liveness@{node}", "", "liveness.view", 0, "", len(body), body)
    return tap_state(node, [retained], classes=[{"name": "Disk", "version": 1, "attributes": []}])


def request(number: int, node: int = 1, **fields: Any) -> Record:
    body = codec.encode_item({"n": number})
    fields.setdefault("declared_class", PLAIN)
    addressing = ("client-1@1", "store", "store.put")
    return Record(
        10.0 + number, node, "out", "request", *addressing, number, "s", len(body), body, False, 2.5, **fields
    )


def read(path: Path) -> list[capture_file.RecordedMessage]:
    with path.open("rb") as file:
        return list(capture_file.read(file))


@pytest.mark.parametrize("size", [262_000, 262_144, 300_000])
def test_a_large_body_is_kept_whole_in_a_packet_that_wireshark_accepts(tmp_path: Path, size: int) -> None:
    body = codec.encode_item(random.Random(size).randbytes(size))
    records = [replace(request(1), body=body, size=len(body)), request(2)]
    segments = Segments(tmp_path / "a.pcapng")
    segments.open({1: state(1)})
    for record in records:
        segments.write(record)
    segments.close()
    assert [each.message.records[0] for each in read(segments.paths[0]) if not each.is_metadata] == records
    with segments.paths[0].open("rb") as file:
        assert max(len(each.data) for each in pcapng.read(file) if isinstance(each, pcapng.Packet)) <= 262_144


def test_a_recording_keeps_the_traffic_classes(tmp_path: Path) -> None:
    records = [request(1, declared_class=WAITING), replace(request(2), topic="registry.watch")]
    segments = Segments(tmp_path / "a.pcapng")
    segments.open({1: state(1)})
    for record in records:
        segments.write(record)
    segments.close()
    found = [each.message.records[0] for each in read(segments.paths[0]) if not each.is_metadata]
    assert [record.traffic_class for record in found] == [WAITING, PLAIN]


@pytest.mark.parametrize(
    ("topic", "marks", "expected"),
    [("registry.watch", (), WAITING), ("shop.health", ("routine",), "routine"), ("shop.order", (), PLAIN)],
)
def test_a_packet_of_an_earlier_release_has_the_class_that_it_had(topic: str, marks: Any, expected: str) -> None:
    envelope = codec.encode_envelope(Envelope(Kind.REQUEST, source="shop@1", topic=topic, request_ids=marks))
    data = len(envelope).to_bytes(2) + envelope
    header = pcapng.section(capture_file.APPLICATION) + pcapng.interface("node 1")
    (recorded,) = capture_file.read(io.BytesIO(header + pcapng.packet(pcapng.Packet(0, 1.0, data, len(data)))))
    assert recorded.message.records[0].traffic_class == expected


def test_a_large_body_in_the_packet_itself_is_read() -> None:
    """Earlier releases have recorded it so."""
    envelope = codec.encode_envelope(Envelope(Kind.EVENT, source="shop@1", topic="large"))
    body = codec.encode_item("x" * 300_000)
    data = len(envelope).to_bytes(2) + envelope + body
    header = pcapng.section(capture_file.APPLICATION) + pcapng.interface("node 1")
    (recorded,) = capture_file.read(io.BytesIO(header + pcapng.packet(pcapng.Packet(0, 1.0, data, len(data)))))
    assert recorded.message.body == body


def test_any_segment_can_be_read_alone_and_all_together(tmp_path: Path) -> None:
    segments = Segments(tmp_path / "a.pcapng", max_bytes=1500)
    records = [request(number, node=1 + number % 2) for number in range(1, 30)]
    for record in records:
        if not segments.paths or segments.full:
            segments.open({1: state(1), 2: state(2)})
        segments.write(record)
    segments.close()
    assert [path.name for path in segments.paths[:3]] == ["a.pcapng", "a-2.pcapng", "a-3.pcapng"]
    read_records = []
    for path in segments.paths:
        messages = read(path)
        metadata = [recorded for recorded in messages if recorded.is_metadata]
        assert [recorded.message.envelope.topic for recorded in metadata] == [STATE_TOPIC, "liveness.view"] * 2
        body = codec.decode_body(metadata[0].message.body)
        assert body["nodes"] == {2: "n3", 3: "n2"}
        assert body["classes"][0]["name"] == "Disk"
        read_records += [
            record for recorded in messages if not recorded.is_metadata for record in recorded.message.records
        ]
        assert path.stat().st_mode & 0o777 == 0o600
    assert read_records == records
    joined = io.BytesIO(b"".join(path.read_bytes() for path in segments.paths))
    assert [
        recorded.message.records[0] for recorded in capture_file.read(joined) if not recorded.is_metadata
    ] == records


def test_losses_are_recorded_in_the_file(tmp_path: Path) -> None:
    segments = Segments(tmp_path / "a.pcapng")
    segments.open({1: state(1)})
    segments.write(request(1, lost=4))
    segments.write(request(2))
    segments.end(1, TapCounters(matched=9), 3)
    segments.close()
    messages = read(segments.paths[0])
    assert [recorded.lost for recorded in messages] == [0, 0, 4, 0, 3]
    assert messages[-1].message.envelope.topic == END_TOPIC
    assert segments.lost == 7


def test_a_message_without_its_body_keeps_its_size(tmp_path: Path) -> None:
    segments = Segments(tmp_path / "a.pcapng")
    segments.open({1: state(1)})
    record = Record(10.0, 1, "in", "event", "dcm@2", "", "dcm.x", 0, "", 700, declared_class=PLAIN)
    segments.write(record)
    segments.close()
    assert read(segments.paths[0])[-1].message.records == [record]


def test_an_existing_file_is_not_overwritten(tmp_path: Path) -> None:
    (tmp_path / "a.pcapng").write_text("mine")
    with pytest.raises(FileExistsError):
        Segments(tmp_path / "a.pcapng").open({1: state(1)})
    assert (tmp_path / "a.pcapng").read_text() == "mine"


def test_files_from_other_programs_are_refused() -> None:
    with pytest.raises(InvalidFile, match="dumpcap"):
        list(capture_file.read(io.BytesIO(pcapng.section("dumpcap"))))
    section = pcapng.section(capture_file.APPLICATION)
    with pytest.raises(InvalidFile, match="eth0"):
        list(capture_file.read(io.BytesIO(section + pcapng.interface("eth0"))))
    packet = pcapng.packet(pcapng.Packet(0, 1.0, b"\0\2xx", 4))
    with pytest.raises(InvalidFile, match="an invalid packet"):
        list(capture_file.read(io.BytesIO(section + pcapng.interface("node 1") + packet)))


@pytest.mark.parametrize("topic", [STATE_TOPIC, capture_file.GAP_TOPIC])
def test_a_clients_retained_event_cannot_pose_as_the_recorders(topic: str, tmp_path: Path) -> None:
    snapshot = state(1)
    snapshot.records[0] = replace(snapshot.records[0], source="client-1@1", topic=topic)
    segments = Segments(tmp_path / "a.pcapng")
    segments.open({1: snapshot})
    segments.write(request(1))
    segments.close()
    envelopes = [recorded.message.envelope for recorded in read(segments.paths[0])]
    assert [(envelope.source, envelope.topic) for envelope in envelopes] == [
        ("bus@1", STATE_TOPIC),
        ("client-1@1", "store.put"),
    ]


@pytest.mark.parametrize(("caller", "is_routine"), [("failover@1", True), ("dcm@1", True), ("shop@1", False)])
def test_a_check_that_an_earlier_release_has_captured_is_routine_for_its_clients(caller: str, is_routine: bool) -> None:
    record = Record(10.0, 1, "in", "request", caller, "registry", "registry.get", 1, f"{caller}#1", 0)
    assert record.is_routine == is_routine
