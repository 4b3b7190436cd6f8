"""`publish(..., durable=True)`: stores an event in the subscribed queues, and then sends it as a plain event."""

from __future__ import annotations

import logging
import os
from contextlib import nullcontext
from typing import Any, cast

import msgspec

from ....bus.headers import check_headers
from ....bus.rpc.client import encode_body
from ....bus.rpc.header_context import HeaderBlock, explicit_headers, skips_middleware
from ....bus.rpc.middleware import Message, Wrapping, select_middleware
from ....bus.rpc.services.service import current_cause
from ....errors import CoveyError
from ...interfaces.queue import DURABLE_HEADER, Added, NewEvent, call_queue
from .calls import CALL_TIMEOUT_SECONDS, require_events
from .producer import Producer

log = logging.getLogger(__name__)

_MARK_ONLY = {DURABLE_HEADER: "1"}
"""Plain events share a batch only if their headers are the same object."""


class EventProducer(Producer):
    """Publishes durable events through one connection."""

    async def publish(self, topic: str, body: Any, cause: str, id: str | None) -> None:
        """Publish an event as `Connection.publish` describes. Middleware sees both steps as one event."""
        event_id = os.urandom(12).hex() if id is None else id
        message = Message("event", topic, dict(explicit_headers.get()), body)
        middleware = () if skips_middleware.get() else select_middleware(self._bus.middleware, "outgoing")
        cause_token = current_cause.set(cause) if cause else None
        try:
            async with Wrapping(middleware, "outgoing", message) if middleware else nullcontext():
                encoded = msgspec.Raw(encode_body(topic, body))  # Other tasks may change the body between the steps.
                await self._store_and_send(NewEvent(topic, event_id, encoded, message.headers))
        except CoveyError as error:
            error.details["id"] = event_id
            raise
        finally:
            if cause_token:
                current_cause.reset(cause_token)

    async def _store_and_send(self, event: NewEvent) -> None:
        plain_headers = _MARK_ONLY
        if event.job_headers:
            plain_headers = event.job_headers | _MARK_ONLY
            check_headers(plain_headers)
        await self.put(event)
        try:
            with HeaderBlock(plain_headers):
                await self._bus.publish(event.topic, event.body)
        except CoveyError as error:  # The event is stored, and a plain event may always be lost.
            log.warning("the event %r is in its queues, but other subscribers have missed it: %s", event.topic, error)

    async def _add_one(self, arguments: dict[str, Any]) -> Added:
        return await require_events(call_queue(self._bus, timeout=CALL_TIMEOUT_SECONDS).publish(**arguments))

    async def _add_all(self, encoded: list[msgspec.Raw]) -> list[bool]:
        events = cast(list[NewEvent], encoded)
        results = await call_queue(self._bus, timeout=CALL_TIMEOUT_SECONDS).publish_all(events=events)
        return [result is not None for result in results]
