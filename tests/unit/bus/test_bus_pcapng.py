"""pcapng files round-trip, can be read when truncated anywhere, and are refused when corrupt."""

import io
import struct

import pytest
from covey.bus.capture import pcapng
from covey.bus.capture.pcapng import Cut, Interface, Packet, Section
from covey.errors import InvalidFile
from hypothesis import given
from hypothesis import strategies as st

PACKETS = st.builds(
    Packet,
    st.just(0),
    st.integers(0, 2**50).map(lambda time: time / 1e6),
    st.binary(max_size=40),
    st.integers(0, 2**32 - 1),
    st.sampled_from(["in", "out", ""]),
    st.integers(0, 2**64 - 1),
)
HEAD = pcapng.section("me", "a comment") + pcapng.interface("eth0", "the first", "port 1")


def test_the_first_blocks_follow_the_format() -> None:
    assert HEAD[:4] == b"\x0a\x0d\x0d\x0a"
    assert struct.unpack_from("<I", HEAD, 8)[0] == 0x1A2B3C4D
    assert len(HEAD) % 4 == 0


@pytest.mark.slow
@given(st.lists(PACKETS, max_size=5))
def test_written_packets_are_read_back(packets: list[Packet]) -> None:
    data = HEAD + b"".join(map(pcapng.packet, packets))
    section, interface, *parsed = pcapng.read(io.BytesIO(data * 2))
    assert section == Section("me")
    assert interface == Interface("eth0", pcapng.LINK_TYPE)
    assert parsed == [*packets, section, interface, *packets]


def test_a_truncated_file_yields_its_complete_blocks() -> None:
    blocks = [HEAD, *(pcapng.packet(Packet(0, 1.5, bytes([n] * n), n, "in", n)) for n in range(3))]
    data = b"".join(blocks)
    ends = {sum(map(len, blocks[:count])) for count in range(1, 5)}
    for end in range(1, len(data)):
        parsed = list(pcapng.read(io.BytesIO(data[:end])))
        complete = sum(isinstance(block, Packet) for block in parsed)
        assert complete == sum(offset <= end for offset in ends) - (end >= len(HEAD))
        assert (parsed[-1] == Cut()) is (end not in ends and end != len(pcapng.section("me", "a comment")))


def test_a_big_endian_file_is_read() -> None:
    body = struct.pack(">IHHq", 0x1A2B3C4D, 1, 0, -1)
    section = struct.pack(">II", 0x0A0D0D0A, 28) + body + struct.pack(">I", 28)
    packet = struct.pack(">IIIIIII", 6, 36, 0, 0, 2_000_000, 2, 9) + b"ab\0\0" + struct.pack(">I", 36)
    assert list(pcapng.read(io.BytesIO(section + packet))) == [Section(""), Packet(0, 2.0, b"ab", 9)]


@pytest.mark.parametrize(
    "data",
    [
        b"covey: 1\nclasses:\n",
        HEAD + struct.pack("<III", 6, 12, 16),
        HEAD + struct.pack("<III", 6, 13, 13),
        HEAD + struct.pack("<II", 6, 2**31),
        HEAD + struct.pack("<IIIIIIII", 6, 32, 0, 0, 0, 9999, 0, 32),
    ],
)
def test_a_foreign_or_corrupt_file_is_refused(data: bytes) -> None:
    with pytest.raises(InvalidFile):
        list(pcapng.read(io.BytesIO(data)))


@pytest.mark.slow
@given(st.binary(max_size=200))
def test_any_bytes_are_read_or_refused(data: bytes) -> None:
    try:
        list(pcapng.read(io.BytesIO(HEAD + data)))
    except InvalidFile:
        pass
