"""The transport between component, guard and worker: a line of JSON for each message, on a Unix socket."""

import asyncio
from collections.abc import AsyncIterator, Callable

import msgspec

MAX_LINE_BYTES = 64 * 1024 * 1024

HEARTBEAT_SECONDS = 1.0
"""The longest time between the lines of a guard or a worker."""

HUNG_HEARTBEATS = 30
"""Missed heartbeats after which a guard or a worker is killed."""


class PeerHung(Exception):
    """The other process has missed too many heartbeats."""


def encode_line(message: msgspec.Struct) -> bytes:
    return msgspec.json.encode(message) + b"\n"


async def read_lines(reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    """Yield complete lines until the connection ends."""
    while (line := await reader.readline()).endswith(b"\n"):
        yield line


async def read_timely_lines(
    reader: asyncio.StreamReader,
    on_missed: Callable[[int], None] = lambda _: None,
    is_starting: Callable[[], bool] = lambda: False,
) -> AsyncIterator[bytes]:
    """Like `read_lines`, but raises PeerHung. `on_missed` gets the number of heartbeats missed since the last line.

    Heartbeats are counted instead of timed, so that a pause of this process does not count against the other.
    No heartbeat is due while the other process `is_starting`.
    """
    missed = 0
    while missed < HUNG_HEARTBEATS:
        try:
            async with asyncio.timeout(HEARTBEAT_SECONDS):
                line = await reader.readline()
        except TimeoutError:
            if not is_starting():
                missed += 1
                on_missed(missed)
            continue
        if not line.endswith(b"\n"):
            return
        missed = 0
        yield line
    raise PeerHung
