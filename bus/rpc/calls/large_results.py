"""Transfer listings that exceed the size of a bus message.

The service keeps the encoded result for a short time and raises `TooLarge` with a token in its details.
`fetch_complete` fetches the parts; other callers get the error.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
from covey.errors import NotFound, TooLarge

MAX_DIRECT_BYTES = 15 * 1024 * 1024
"""Size up to which a result is returned as it is."""

PART_BYTES = 4 * 1024 * 1024
"""Bytes per part."""

RETENTION_SECONDS = 60.0
"""Seconds for which a result can be fetched."""

MAX_STORED_RESULTS = 4
"""Maximum results kept at once. A further one displaces the oldest."""


class LargeResults:
    """The results that wait to be fetched."""

    def __init__(self) -> None:
        self._stored: dict[str, bytes] = {}

    def return_or_store[T](self, result: T) -> T:
        """Return a result that fits a message. Keep a larger one and raise TooLarge."""
        data = msgspec.msgpack.encode(result)
        if len(data) <= MAX_DIRECT_BYTES:
            return result
        token = os.urandom(16).hex()  # `secrets` would slow down the start of every command.
        self._stored[token] = data
        if len(self._stored) > MAX_STORED_RESULTS:
            del self._stored[next(iter(self._stored))]
        asyncio.get_running_loop().call_later(RETENTION_SECONDS, self._stored.pop, token, None)
        hint = "narrow it with a selection or a node, or fetch it with resources.part"
        raise TooLarge(f"the listing has {len(data)} bytes", hint, token=token, parts=-(-len(data) // PART_BYTES))

    def part(self, token: str, index: int) -> bytes:
        """Return one part. The last one releases the result."""
        data = self._stored.get(token, b"")
        if not 0 <= index * PART_BYTES < len(data):
            raise NotFound("the listing has expired or has no such part", "request the listing again")
        if (index + 1) * PART_BYTES >= len(data):
            del self._stored[token]
        return data[index * PART_BYTES : (index + 1) * PART_BYTES]


async def fetch_complete(first: Awaitable[Any], call: Callable[..., Awaitable[Any]]) -> Any:
    """Return the result of the call `first`. If it is large, `call("part", …)` must reach the same service."""
    try:
        return await first
    except TooLarge as error:
        if "token" not in error.details:
            raise
        token, count = error.details["token"], error.details["parts"]
    return msgspec.msgpack.decode(b"".join([await call("part", token=token, index=index) for index in range(count)]))
