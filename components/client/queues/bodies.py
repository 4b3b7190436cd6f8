"""How a job's body is compressed, and its limits. Pure: no I/O."""

from collections.abc import Iterable
from itertools import chain
from typing import Any

import lz4.block
import msgspec
from covey.bus.values.arrays.layout import check_extension
from covey.components.interfaces.queue import NewEvent, NewJob
from covey.errors import BadArguments, TooLarge

MAX_BODY_BYTES = 8 * 2**20
MAX_MARKED_BYTES = 7 * 2**20
"""A worker of 0.10.0 gets a body with marks in two forms, which must fit into one message."""
MAX_COMPRESSED_BYTES = 750 * 1024
"""In base64, and with the job's headers and options, this fits into a registry value."""
MAX_DEPTH = 64
"""A value that only just decodes in one program could make a whole response undecodable for another."""
MAX_STORING_BYTES = 2**20
"""While a connection has this much of its new jobs in flight, its further ones wait."""
MAX_WAITING_BYTES = 32 * 2**20
"""How much of them may wait on the node. covey's client lets them wait in the program instead."""

INVALID_BODY = "the job's body is invalid"
"""Begins the message of a job that has failed for that reason."""

_CONTAINERS = frozenset({dict, list, tuple})


def compress(encoded: bytes | msgspec.Raw) -> bytes:
    """Return an encoded body as an LZ4 block, which follows its size in four little-endian bytes. Raises TooLarge."""
    check_size("a job's body has", len(encoded), MAX_BODY_BYTES)
    compressed: bytes = lz4.block.compress(encoded)
    check_size("a job's body compresses to", len(compressed), MAX_COMPRESSED_BYTES)
    return compressed


def read_size(compressed: bytes) -> int:
    """Return the size that a compressed body claims to have; raises TooLarge."""
    size = int.from_bytes(compressed[:4], "little")
    check_size("a job's body has", size, MAX_BODY_BYTES)
    return size


def decompress(compressed: bytes) -> bytes:
    """Reverse `compress`; raises TooLarge or BadArguments."""
    read_size(compressed)
    try:
        encoded: bytes = lz4.block.decompress(compressed)
    except (lz4.block.LZ4BlockError, ValueError) as error:
        raise BadArguments(f"a job's body cannot be decompressed: {error}") from None
    return encoded


def count_body_bytes(messages: Iterable[NewJob | NewEvent]) -> int:
    """Return the size of the bodies of new jobs or events, as they are sent."""
    return sum(len(each.body) + len(getattr(each, "compressed_body", None) or b"") for each in messages)


def check_size(subject: str, size: int, limit: int) -> None:
    """Raise TooLarge if a size exceeds its limit. `subject` begins the message."""
    if size > limit:
        message = f"{subject} {size} bytes, at most {limit} are allowed"
        raise TooLarge(message, "store large data in a file, and pass its path")


def check_value(encoded: bytes | msgspec.Raw) -> None:
    """Raise BadArguments or TooLarge unless every worker can decode a body or a result."""
    too_deep = f"a job's body or result is nested more than {MAX_DEPTH} levels deep"
    try:
        level: list[Any] = [msgspec.msgpack.decode(encoded, ext_hook=check_extension)]
    except RecursionError:
        raise TooLarge(too_deep) from None
    except (ValueError, TypeError, msgspec.DecodeError) as error:
        raise BadArguments(f"a job's body or result cannot be decoded: {error}") from None
    if len(encoded) > MAX_MARKED_BYTES and msgspec.msgpack.encode(level[0]) != bytes(encoded):
        check_size("a job's body has secrets or unset fields, and", len(encoded), MAX_MARKED_BYTES)
    for _ in range(MAX_DEPTH + 1):
        containers = [value for value in level if type(value) in _CONTAINERS]
        if not containers:
            return
        level = [*chain(*containers), *chain(*(each.values() for each in containers if type(each) is dict))]
    raise TooLarge(too_deep)
