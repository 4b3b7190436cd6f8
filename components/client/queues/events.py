"""`publish(..., durable=True)`: stores an event in the subscribed queues, and then sends it as a plain event."""

import logging
import os
from functools import partial
from typing import Any

import msgspec
from covey.bus.headers import check_headers
from covey.bus.rpc.header_context import HeaderBlock, explicit_headers
from covey.bus.rpc.middleware import Message
from covey.components.interfaces.queue import DURABLE_HEADER, MAX_VALUE_BYTES, SERVICE, NewEvent, call_queue
from covey.config.fields.quantity_text import DurationLike
from covey.errors import CoveyError, NoSubscriber, not_run

from .producer import Producer, check_options

log = logging.getLogger(__name__)

_MARK_ONLY = {DURABLE_HEADER: "1"}
"""Marks the plain copy of a durable event. The dispatcher hears that copy too, and would otherwise store it again.

It is one object, because plain events share a batch only if their headers are the same object.
"""


class EventProducer(Producer):
    """Publishes durable events through one connection."""

    _METHOD = "publish"
    _SUBJECT = "an event of '{}'"
    _MAX_BYTES = MAX_VALUE_BYTES

    async def publish(
        self, topic: str, body: Any, cause: str, id: str | None, key: str | None, give_up_after: DurationLike | None
    ) -> None:
        """Publish an event as `Connection.publish` describes. Middleware sees both steps as one event."""
        options: dict[str, Any] = {} if key is None else {"key": key}
        check_options(options, self._METHOD)
        event = NewEvent(topic, os.urandom(12).hex() if id is None else id, **options)
        message = Message("event", topic, dict(explicit_headers.get()), body)
        await self.send(message, event.id, cause, give_up_after, partial(self._store_and_send, event))

    async def _store_and_send(
        self, event: NewEvent, headers: dict[str, str], body: msgspec.Raw, seconds: float
    ) -> None:
        plain_headers = _MARK_ONLY
        if headers:
            plain_headers = headers | _MARK_ONLY
            check_headers(plain_headers)
        await self.put(msgspec.structs.replace(event, body=body, job_headers=headers), seconds)
        await self._send_plain(event.topic, body, plain_headers)

    async def _send_plain(self, topic: str, body: msgspec.Raw, headers: dict[str, str]) -> None:
        try:
            with HeaderBlock(headers):
                await self._bus.publish(topic, body)
        except CoveyError as error:  # A plain event may always be lost.
            log.warning("the durable event %r has reached only the subscribed queues: %s", topic, error)

    async def _add(self, event: NewEvent, timeout: float) -> bool:
        published = await call_queue(self._bus, timeout=timeout).publish(**event.to_arguments())
        if not published.queues:  # A dispatcher of 0.10.0 sets `no_subscriber` only if no queue has ever subscribed.
            message = f"no queue is subscribed to {event.topic!r}, so the event was not published"
            error = NoSubscriber(message, "check the topic, and start its subscriber first; see `covey queue ls`")
            error.failed_call = f"{SERVICE}.{self._METHOD}"
            raise not_run(error)
        return published.created
