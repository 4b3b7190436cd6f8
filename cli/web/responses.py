"""HTTP responses: JSON, errors, server-sent events, and limits on concurrent requests."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from aiohttp import web
from covey.errors import CoveyError, Overloaded

from .status import error_body
from .traffic import Send

STALL_SECONDS = 30.0
"""How long a browser may leave a stream unread before it is disconnected."""

_STATUS_BY_EXIT_CODE = {2: 400, 3: 503, 4: 404, 5: 403, 6: 503, 7: 504, 8: 409, 9: 503, 10: 400}


def json_response(body: Any, status: int = 200) -> web.Response:
    return web.Response(text=json.dumps(body), status=status, content_type="application/json")


def error_response(error: CoveyError, status: int | None = None) -> web.Response:
    """Return an error, by default with the HTTP status that corresponds to its exit code."""
    default_status = 503 if isinstance(error, Overloaded) else _STATUS_BY_EXIT_CODE.get(error.exit_code, 502)
    return json_response(error_body(error), status or default_status)


async def event_stream(request: web.Request, produce: Callable[[Send], Awaitable[None]]) -> web.StreamResponse:
    """Stream the events that `produce` sends. An error before the first one becomes an ordinary error response."""
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"})

    async def send(event: str, data: Any) -> None:
        if not response.prepared:
            await response.prepare(request)
        try:
            async with asyncio.timeout(STALL_SECONDS):
                await response.write(f"event: {event}\ndata: {json.dumps(data)}\n\n".encode())
        except TimeoutError:
            if request.transport is not None:
                request.transport.abort()
            raise ConnectionResetError from None

    with suppress(ConnectionError):
        try:
            await produce(send)
        except CoveyError as error:
            if not response.prepared:
                raise
            await send("error", error_body(error))
    return response


class Slots:
    """Limits concurrent requests."""

    def __init__(self, noun: str, limit: int) -> None:
        self._noun = noun
        self._limit = limit
        self._taken = 0

    @contextmanager
    def take(self) -> Iterator[None]:
        """Hold a slot; raises Overloaded."""
        if self._taken >= self._limit:
            raise Overloaded(f"the console is already serving {self._limit} {self._noun}", "close a tab, or retry")
        self._taken += 1
        try:
            yield
        finally:
            self._taken -= 1
