"""Bus traffic for the console, from live taps or from a recording."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from ...config.expressions.expression import parse
from ...errors import CoveyError, Denied
from ..core.session import Session
from ..tap.commands import WHOLE_HISTORY_SECONDS
from ..tap.filtering import filters
from ..tap.sources import recordings
from ..tap.sources.capture import Capture
from .tap_views import BatchView, StepsView

FLUSH_SECONDS = 0.5
"""Interval between the batches of a live tap."""

Send = Callable[[str, Any], Awaitable[None]]


def _tap_arguments(view: BatchView, filter: str) -> dict[str, Any]:
    """Return the tap arguments for a filter or topic pattern, and adapt the view to it."""
    for hint in filters.filter_hints(filter):
        view.warn(f"hint: {hint}")
    expression = filters.to_expression(filter)
    if view.hides_routine and filters.names_traffic(expression):
        view.hides_routine = False
    return {"filter": expression, "payload": view.payloads is not None}


async def follow(session: Session, view: BatchView, filter: str, node: str | None, send: Send) -> None:
    """Send batches until the capture fails or the browser leaves. A slow browser gets fewer of them."""
    capture = Capture(session, view, _tap_arguments(view, filter))
    await capture.attach(node)
    reading = asyncio.create_task(capture.follow(lambda _: None))
    try:
        while not reading.done():
            await send("batch", view.batch() | {"lost_nodes": [tap.node for tap in capture.taps if tap.outage]})
            await asyncio.wait([reading], timeout=FLUSH_SECONDS)
    finally:
        capture.stop_requested.set()
        error = await asyncio.shield(reading)  # It detaches the taps.
    if error:
        raise error


async def live_trace(session: Session, cause: str, trusted: bool) -> dict[str, Any]:
    """Search the flight recorders of all nodes for a trace."""
    view = StepsView(trusted, cause)
    await _read_recorders(session, view, view.arguments, "all")
    return view.trace()


async def recent(session: Session, view: BatchView, filter: str, node: str | None) -> dict[str, Any]:
    """Return the newest matching messages in the flight recorders as `data`, and `warnings`."""
    await _read_recorders(session, view, _tap_arguments(view, filter), node)
    batch = view.batch()
    return {"data": batch, "warnings": batch.pop("warnings")}


async def _read_recorders(
    session: Session, view: BatchView | StepsView, arguments: dict[str, Any], node: str | None
) -> None:
    """Feed `view` all messages in the flight recorders that match the tap `arguments`."""
    capture = Capture(session, view, {**arguments, "last": WHOLE_HISTORY_SECONDS})
    await capture.attach(node)
    if error := await capture.follow(on_error=lambda _: None):
        raise error


class Recording:
    """A recording, which is read again for each request, so that its size does not matter for memory."""

    def __init__(self, path: Path) -> None:
        """Raises InvalidFile or OSError."""
        self.path = path
        next(recordings.read_messages(str(path)))

    async def page(self, filter: str, payload: bool, offset: int, trusted: bool) -> dict[str, Any]:
        """Return one page of the matching messages. No broker is there to enforce a role, so it is done here."""
        view = BatchView(payload, offset=offset)
        arguments = _tap_arguments(view, filter)
        if not trusted and (payload or (filter and filters.reads_payload(parse(arguments["filter"])))):
            raise Denied("seeing headers or message bodies needs the token", "open the URL that `covey web` printed")
        await self._read(arguments, view)
        return view.batch()

    async def trace(self, cause: str, trusted: bool) -> dict[str, Any]:
        """Return the steps of a trace."""
        view = StepsView(trusted, cause)
        await self._read(view.arguments, view)
        return view.trace()

    async def _read(self, arguments: dict[str, Any], view: BatchView | StepsView) -> None:
        try:
            await asyncio.to_thread(recordings.show_recording, str(self.path), arguments, view)
        except OSError as error:
            raise CoveyError(f"cannot read {self.path.name}: {error.strerror}") from None
