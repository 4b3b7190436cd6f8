"""Bus traffic for the console, from live taps or from a recording."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from covey.cli.core.session import Session
from covey.cli.tap.filtering import filters
from covey.cli.tap.model.window import WHOLE_HISTORY_SECONDS
from covey.cli.tap.sources import recordings
from covey.cli.tap.sources.capture import Capture
from covey.cli.tap.views.view import View
from covey.components.client.built_in import BUILT_IN
from covey.errors import BadExpression, CoveyError

from .tap_views import BatchView, MessagesView, StepsView
from .words import is_words

FLUSH_SECONDS = 0.5
"""Interval between the batches of a live tap."""

Send = Callable[[str, Any], Awaitable[None]]


@dataclass(frozen=True)
class Search:
    """What the Bus page asks for: single messages, or with `brief`, calls, events and steps of jobs."""

    filter: str = ""
    payload: bool = False
    hides_routine: bool = False
    brief: bool = False

    def prepare(self, offset: int | None = None) -> tuple[BatchView, dict[str, Any]]:
        """Return a view and the tap arguments for it; raises BadExpression."""
        words = self.filter if _is_search_for_words(self.filter) else ""
        selection = "" if words else self.filter
        expression = filters.to_expression(selection)
        view = BatchView(expression, offset) if self.brief else MessagesView(self.payload, offset)
        view.words = words
        view.expression = expression
        names_traffic = words.startswith((*BUILT_IN, "controller")) or filters.names_traffic(expression)
        view.hides_routine = self.hides_routine and not names_traffic
        for hint in filters.filter_hints(selection):
            view.warn(f"hint: {hint}")
        return view, {"filter": expression, "payload": view.payloads is not None}


def _is_search_for_words(text: str) -> bool:
    """Whether a filter is plain words, or else neither valid nor meant as a comparison, as `ship (retry)` is."""
    if is_words(text):
        return True
    try:
        filters.to_expression(text)
    except BadExpression:
        return not any(sign in text for sign in "=<>")
    return False


async def follow(session: Session, view: BatchView, arguments: dict[str, Any], node: str | None, send: Send) -> None:
    """Send batches until the capture fails or the browser leaves. A slow browser gets fewer of them."""
    capture = Capture(session, view, arguments)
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


async def live_trace(session: Session, cause: str) -> dict[str, Any]:
    """Search the flight recorders of all nodes for a trace."""
    view = StepsView(cause)
    await _read_recorders(session, view, view.arguments, "all")
    return view.trace()


async def recent(session: Session, view: BatchView, arguments: dict[str, Any], node: str | None) -> dict[str, Any]:
    """Return the newest matches in the flight recorders as `data`, and `warnings`."""
    await _read_recorders(session, view, arguments, node)
    batch = view.batch()
    return {"data": batch, "warnings": batch.pop("warnings")}


async def _read_recorders(session: Session, view: View, arguments: dict[str, Any], node: str | None) -> None:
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

    async def page(self, search: Search, offset: int) -> dict[str, Any]:
        """Return one page of the matches."""
        view, arguments = search.prepare(offset)
        await self._read(arguments, view)
        return view.batch()

    async def trace(self, cause: str) -> dict[str, Any]:
        """Return the steps of a trace."""
        view = StepsView(cause)
        await self._read(view.arguments, view)
        return view.trace()

    async def _read(self, arguments: dict[str, Any], view: View) -> None:
        try:
            await asyncio.to_thread(recordings.show_recording, str(self.path), arguments, view)
        except OSError as error:
            raise CoveyError(f"cannot read {self.path.name}: {error.strerror}") from None
