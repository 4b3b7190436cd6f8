"""Watch the registry for changes to the definitions of conditions and responses."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from ....bus.rpc.client import Client
from ....bus.rpc.retry_delay import RetryDelay
from ...registry.watch import RegistryChange, RegistryWatch
from ..messages import ConditionsChanged
from ..model.condition_definitions import (
    CLEARED_KEY,
    CONDITIONS_PREFIX,
    NODE_DOWN,
    RESPONSES_PREFIX,
    Condition,
    Response,
    built_in_conditions,
)

log = logging.getLogger(__name__)

POLL_SECONDS = 30.0
"""Long poll duration in seconds."""

RETRY_SECONDS = (1.0, 8.0)
"""Back-off in seconds."""


async def watch_conditions(bus: Client, feed: Callable[[Any], None]) -> None:
    """Feed `ConditionsChanged` initially and after each change, until cancelled."""
    stored: dict[str, RegistryChange] = {}
    async for batch in RegistryWatch(
        bus, (CONDITIONS_PREFIX, RESPONSES_PREFIX, CLEARED_KEY), poll=POLL_SECONDS, retry=RetryDelay(*RETRY_SECONDS)
    ).batches():
        if batch.is_listing:
            stored.clear()
        for change in batch.changes:
            if change.type == "put":
                stored[change.key] = change
            else:
                stored.pop(change.key, None)
        feed(decode_definitions({key: (change.value, change.revision) for key, change in stored.items()}))


def decode_definitions(stored: Mapping[str, tuple[Any, int]]) -> ConditionsChanged:
    """Decode registry values, each with its revision, and add the built-in conditions."""
    node_down, _ = stored.get(CONDITIONS_PREFIX + NODE_DOWN, (None, 0))
    conditions = {name: (condition, 0) for name, condition in built_in_conditions(node_down).items()}
    responses = {}
    for key, (value, revision) in sorted(stored.items()):
        if (name := key.removeprefix(CONDITIONS_PREFIX)) != key:
            try:
                conditions[name] = (msgspec.convert(value, Condition), revision)
            except msgspec.ValidationError as error:  # A newer version may have written it.
                conditions.pop(name, None)
                log.warning("cannot decode condition %s: %s", name, error)
        elif (name := key.removeprefix(RESPONSES_PREFIX)) != key:
            responses[name] = decode_response(value)
    return ConditionsChanged(conditions, responses, stored.get(CLEARED_KEY, (None, 0))[1])


def decode_response(value: Any) -> Response:
    """Decode a response. One that only a newer version understands has no action, so its attempts fail visibly."""
    try:
        return msgspec.convert(value, Response)
    except msgspec.ValidationError:
        return Response(on="both")
