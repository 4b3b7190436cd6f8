"""A reader and writer for the subset of pcapng that recordings use (draft-ietf-opsawg-pcapng, 4.1 to 4.3).

It supports section headers, interfaces, and packets with direction and drop count; other blocks are skipped. Files may
be concatenated. A truncated file yields its complete blocks, then `Cut`.
"""

import struct
from collections.abc import Iterator
from typing import BinaryIO, Literal, NamedTuple

from covey.errors import InvalidFile

Direction = Literal["in", "out", ""]

_SECTION, _INTERFACE, _PACKET = 0x0A0D0D0A, 1, 6
_MAGIC = 0x1A2B3C4D

# Option codes. Except for the comment, their meaning depends on the type of the block.
_COMMENT = 1
_SECTION_APPLICATION = 4
_INTERFACE_NAME, _INTERFACE_DESCRIPTION, _INTERFACE_TIME_RESOLUTION, _INTERFACE_FILTER = 2, 3, 9, 11
_PACKET_FLAGS, _PACKET_DROP_COUNT = 2, 4
_CUSTOM_BINARY = 2989  # Tools such as mergecap copy it. It may be repeated.

_ENTERPRISE = 32473
"""Begins each custom option. covey has no enterprise number, so this is the one for examples (RFC 5612)."""

_CUSTOM_DATA_BYTES = 65_000

MAX_PACKET_BYTES = 262_144
"""Wireshark takes a file for corrupt from the first packet that has more data."""

# The size of the fixed fields at the start of a block's body.
_SECTION_FIELDS_BYTES, _INTERFACE_FIELDS_BYTES, _PACKET_FIELDS_BYTES = 16, 8, 20

LINK_TYPE = 147
"""LINKTYPE_USER0: an application-specific packet format."""

MAX_BLOCK_BYTES = 64 * 1024 * 1024
"""Maximum block size in bytes. A larger block means that the file is corrupt."""

_DIRECTION_BITS: dict[Direction, int] = {"": 0, "in": 1, "out": 2}
_DIRECTIONS: dict[int, Direction] = {bits: name for name, bits in _DIRECTION_BITS.items()}
_packet_header = struct.Struct("<IIIIIII")
_packet_options = struct.Struct("<HHI")
_packet_lost = struct.Struct("<HHQ")
_END_OF_OPTIONS = bytes(4)


class Section(NamedTuple):
    """The start of a self-contained part of a file."""

    application: str


class Interface(NamedTuple):
    """A capture source. Packets refer to it by its index in the section."""

    name: str
    link_type: int


class Packet(NamedTuple):
    """A packet. `at` is Unix time, `size` the original length, and `lost` the drop count since the previous one.

    `overflow` continues `data` in custom options, which do not count towards `MAX_PACKET_BYTES`.
    """

    interface: int
    at: float
    data: bytes
    size: int
    direction: Direction = ""
    lost: int = 0
    comment: str = ""
    overflow: bytes = b""


class Cut(NamedTuple):
    """Marks a file that ends inside a block."""


Block = Section | Interface | Packet | Cut


def section(application: str, comment: str = "") -> bytes:
    """Return the block that begins a section; its length is left open."""
    body = struct.pack("<IHHq", _MAGIC, 1, 0, -1)
    options = _encode_options((_SECTION_APPLICATION, application.encode()), (_COMMENT, comment.encode()))
    return _encode_block(_SECTION, body + options)


def interface(name: str, description: str = "", filter: str = "") -> bytes:
    """Return an interface block with the default time resolution of microseconds."""
    body = struct.pack("<HHI", LINK_TYPE, 0, 0)
    # The option's first byte gives the type of the filter, and 0 means a string.
    filter_option = b"\0" + filter.encode() if filter else b""
    options = _encode_options(
        (_INTERFACE_NAME, name.encode()),
        (_INTERFACE_DESCRIPTION, description.encode()),
        (_INTERFACE_FILTER, filter_option),
    )
    return _encode_block(_INTERFACE, body + options)


def packet(captured: Packet) -> bytes:
    """Return the block of a packet."""
    time = round(captured.at * 1e6)
    data = captured.data
    rest = data + bytes(-len(data) % 4) + _packet_options.pack(_PACKET_FLAGS, 4, _DIRECTION_BITS[captured.direction])
    if captured.lost:
        rest += _packet_lost.pack(_PACKET_DROP_COUNT, 8, captured.lost)
    custom = [
        (_CUSTOM_BINARY, struct.pack("<I", _ENTERPRISE) + captured.overflow[start : start + _CUSTOM_DATA_BYTES])
        for start in range(0, len(captured.overflow), _CUSTOM_DATA_BYTES)
    ]
    rest += _encode_options((_COMMENT, captured.comment.encode()), *custom) or _END_OF_OPTIONS
    total = _packet_header.size + len(rest) + 4
    header = _packet_header.pack(
        _PACKET, total, captured.interface, time >> 32, time & 0xFFFFFFFF, len(data), captured.size
    )
    return b"".join((header, rest, total.to_bytes(4, "little")))


def read(file: BinaryIO) -> Iterator[Block]:
    """Yield the blocks of a file; raises InvalidFile if it is corrupt or not pcapng."""
    order: Literal["<", ">"] = "<"
    offset = 0
    ticks: list[int] = []  # Ticks per second, for each interface of the section.
    while header := _read_exactly(file, 8):
        if offset == 0 and not _SECTION.to_bytes(4).startswith(header[:4]):
            raise InvalidFile("not a pcapng file", "`covey tap --write FILE` makes one")
        if len(header) < 8:
            yield Cut()
            return
        # This reads the same in both byte orders. The next word reveals the order.
        if header[:4] == b"\x0a\x0d\x0d\x0a":
            magic = _read_exactly(file, 4)
            if len(magic) < 4:
                yield Cut()
                return
            order = "<" if magic == _MAGIC.to_bytes(4, "little") else ">"
            if int.from_bytes(magic, "little" if order == "<" else "big") != _MAGIC:
                raise _corrupt_error(offset, "missing byte-order magic")
        else:
            magic = b""
        kind, total = struct.unpack(f"{order}II", header)
        if total < 12 + len(magic) or total % 4 or total > MAX_BLOCK_BYTES:
            raise _corrupt_error(offset, f"a block of {total} bytes")
        rest = _read_exactly(file, total - 8 - len(magic))
        if len(rest) < total - 8 - len(magic):
            yield Cut()
            return
        if struct.unpack(f"{order}I", rest[-4:])[0] != total:
            raise _corrupt_error(offset, "a block whose two lengths differ")
        try:
            block = _parse_block(kind, magic + rest[:-4], order, ticks)
        except (struct.error, KeyError) as error:
            raise _corrupt_error(offset, f"invalid block ({error})") from None
        if block is not None:
            yield block
        offset += total


def _parse_block(kind: int, body: bytes, order: str, ticks: list[int]) -> Block | None:
    """Decode a block's body, or return None for an unsupported type. `order` is the byte order for `struct`.

    `ticks` holds the ticks per second of each interface. A section block clears it, and an interface block adds to it.
    """
    if kind == _SECTION:
        ticks.clear()
        options = _read_options(body[_SECTION_FIELDS_BYTES:], order)
        return Section(options.get(_SECTION_APPLICATION, b"").decode(errors="replace"))
    if kind == _INTERFACE:
        link_type = struct.unpack_from(f"{order}H", body)[0]
        options = _read_options(body[_INTERFACE_FIELDS_BYTES:], order)
        # The resolution is an exponent: of 2 if its top bit is set, or else of 10. The default is microseconds.
        (resolution,) = struct.unpack("B", options.get(_INTERFACE_TIME_RESOLUTION, b"\x06"))
        ticks.append(2 ** (resolution & 0x7F) if resolution & 0x80 else 10**resolution)
        return Interface(options.get(_INTERFACE_NAME, b"").decode(errors="replace"), link_type)
    if kind != _PACKET:
        return None
    number, high, low, captured, size = struct.unpack_from(f"{order}IIIII", body)
    rest = body[_PACKET_FIELDS_BYTES:]
    if captured > len(rest):
        raise KeyError(f"{captured} bytes captured, {len(rest)} there")
    padding = -captured % 4
    options = _read_options(rest[captured + padding :], order)
    flags = struct.unpack(f"{order}I", options[_PACKET_FLAGS])[0] if _PACKET_FLAGS in options else 0
    lost = struct.unpack(f"{order}Q", options[_PACKET_DROP_COUNT])[0] if _PACKET_DROP_COUNT in options else 0
    at = (high << 32 | low) / (ticks[number] if number < len(ticks) else 10**6)
    comment = options.get(_COMMENT, b"").decode(errors="replace")
    overflow = options.get(_CUSTOM_BINARY, b"")
    return Packet(number, at, rest[:captured], size, _DIRECTIONS.get(flags & 3, ""), lost, comment, overflow)


def _encode_options(*options: tuple[int, bytes]) -> bytes:
    """Encode the options that have a value, followed by the end marker."""
    present = [(code, value[:0xFFFF]) for code, value in options if value]
    parts = [struct.pack("<HH", code, len(value)) + value + bytes(-len(value) % 4) for code, value in present]
    return b"".join(parts) + _END_OF_OPTIONS if parts else b""


def _read_options(data: bytes, order: str) -> dict[int, bytes]:
    """Return the first value of each option. The data of covey's custom options is joined."""
    options: dict[int, bytes] = {}
    custom = []
    offset = 0
    while offset + 4 <= len(data):
        code, length = struct.unpack_from(f"{order}HH", data, offset)
        if code == 0:
            break
        value = data[offset + 4 : offset + 4 + length]
        options.setdefault(code, value)
        if code == _CUSTOM_BINARY and value.startswith(struct.pack(f"{order}I", _ENTERPRISE)):
            custom.append(value[4:])
        offset += 4 + length + -length % 4
    return options | {_CUSTOM_BINARY: b"".join(custom)}


def _encode_block(kind: int, body: bytes) -> bytes:
    total = len(body) + 12
    return struct.pack("<II", kind, total) + body + struct.pack("<I", total)


def _read_exactly(file: BinaryIO, size: int) -> bytes:
    """Read `size` bytes, or fewer at the end of the file. A pipe may deliver them in parts."""
    parts = []
    while size and (part := file.read(size)):
        parts.append(part)
        size -= len(part)
    return b"".join(parts)


def _corrupt_error(offset: int, reason: str) -> InvalidFile:
    return InvalidFile(f"the file is corrupt at byte {offset}: {reason}", "the data before this point was read")
