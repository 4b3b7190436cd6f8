"""The replies of the result backend `rpc://`. They are events, so a caller that has gone leaves no queue behind."""

import re
from collections.abc import Mapping
from typing import Any

from celery import current_app
from celery.backends.rpc import RPCBackend

TRANSIENT = 1
"""The `delivery_mode` of a message that need not be stored."""

_REPLY_QUEUE = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def is_transient(message: Mapping[str, Any]) -> bool:
    """Return whether a message need not be stored."""
    return bool(message["properties"].get("delivery_mode") == TRANSIENT)


def is_reply_queue(queue: str) -> bool:
    """Return whether a queue has the kind of name that Celery gives a caller's own: a UUID."""
    return _REPLY_QUEUE.fullmatch(queue) is not None


def is_reply(message: Mapping[str, Any], queue: str) -> bool:
    """Return whether a message for a queue is such a reply."""
    if not is_reply_queue(queue) or "task" in message["headers"]:
        return False
    if is_transient(message):
        return True
    # With `result_persistent`, a reply is not transient. Any other program's message for such a queue must be stored.
    return "correlation_id" in message["properties"] and isinstance(current_app.backend, RPCBackend)


def to_reply_exchange(queue: str) -> str:
    """Return the exchange in the topic of a queue's replies. There are sixteen, so a caller gets few of the others'."""
    return f"replies-{queue[0]}"
