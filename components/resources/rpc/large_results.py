"""Transfer listings that exceed the size of a bus message.

The service keeps the encoded result for a short time and raises `TooLarge` with a token in its details. `whole` fetches
the parts; a caller that knows nothing of this gets the error.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import msgspec

from ....errors import NotFound, TooLarge

T = TypeVar("T")

DIRECT = 15 * 1024 * 1024
"""Size up to which a result is returned as it is."""

PART = 4 * 1024 * 1024
"""Bytes per part."""

KEPT = 60.0
"""Seconds for which a result can be fetched."""

MOST_KEPT = 4
"""Maximum results kept at once. A further one displaces the oldest."""


class LargeResults:
    """The results that wait to be fetched."""

    def __init__(self) -> None:
        self._kept: dict[str, bytes] = {}

    def offer(self, result: T) -> T:
        """Return a result that fits a message. Keep a larger one and raise TooLarge."""
        data = msgspec.msgpack.encode(result)
        if len(data) <= DIRECT:
            return result
        token = secrets.token_hex(16)
        self._kept[token] = data
        if len(self._kept) > MOST_KEPT:
            del self._kept[next(iter(self._kept))]
        asyncio.get_running_loop().call_later(KEPT, self._kept.pop, token, None)
        hint = "narrow it with a selection or a node, or fetch it with resources.part"
        raise TooLarge(f"the listing has {len(data)} bytes", hint, token=token, parts=-(-len(data) // PART))

    def part(self, token: str, index: int) -> bytes:
        """Return one part. The last one releases the result."""
        data = self._kept.get(token, b"")
        if not 0 <= index * PART < len(data):
            raise NotFound("the listing has expired or has no such part", "request the listing again")
        if (index + 1) * PART >= len(data):
            del self._kept[token]
        return data[index * PART : (index + 1) * PART]


async def whole(first: Awaitable[Any], call: Callable[..., Awaitable[Any]]) -> Any:
    """Return the result of the call `first`. If it is large, `call("part", …)` must reach the same service."""
    try:
        return await first
    except TooLarge as problem:
        if "token" not in problem.details:
            raise
        token, count = problem.details["token"], problem.details["parts"]
    return msgspec.msgpack.decode(b"".join([await call("part", token=token, index=index) for index in range(count)]))
