"""Watch the registry for changes to the definitions of conditions, responses and silences."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from ....bus import wall_clock
from ....bus.rpc.client import Client
from ....bus.rpc.retry_delay import RetryDelay
from ....errors import CoveyError
from ...interfaces.registry import call_registry, last_recovery_time
from ...registry.watch import RegistryChange, RegistryWatch
from ..definitions import (
    CLEARED_KEY,
    CONDITIONS_PREFIX,
    NODE_DOWN,
    RESPONSES_PREFIX,
    Condition,
    Response,
    built_in_conditions,
    with_built_in_responses,
)
from ..messages import ConditionsChanged
from ..silences import SILENCES_PREFIX, decode_silences

log = logging.getLogger(__name__)

POLL_SECONDS = 30.0
"""Long poll duration in seconds."""

RETRY_SECONDS = (1.0, 8.0)
"""Back-off in seconds."""

RECENT_RECOVERY_SECONDS = 86_400.0
"""A node that starts later than this after a recovery of the registry does not restate its alerts."""


async def watch_conditions(bus: Client, feed: Callable[[Any], None]) -> None:
    """Feed `ConditionsChanged` initially and after each change, until cancelled."""
    stored: dict[str, RegistryChange] = {}
    prefixes, recovered_at = (CONDITIONS_PREFIX, RESPONSES_PREFIX, SILENCES_PREFIX, CLEARED_KEY), 0
    async for batch in RegistryWatch(bus, prefixes, poll=POLL_SECONDS, retry=RetryDelay(*RETRY_SECONDS)).batches():
        if batch.is_listing:  # A recovery makes every watch list its keys again.
            stored.clear()
            recovered_at = await fetch_recovery_time(bus)
        for change in batch.changes:
            if change.type == "put":
                stored[change.key] = change
            else:
                stored.pop(change.key, None)
        definitions = decode_definitions({key: (change.value, change.revision) for key, change in stored.items()})
        is_recent = wall_clock.now().timestamp() < recovered_at + RECENT_RECOVERY_SECONDS
        feed(msgspec.structs.replace(definitions, recovered_at=recovered_at if is_recent else 0))


async def fetch_recovery_time(bus: Client) -> int:
    """Wait until the time of the last recovery of the registry is known, and return it."""
    while True:
        with suppress(CoveyError):
            if (time := last_recovery_time(await call_registry(bus).status())) is not None:
                return time
        await asyncio.sleep(RETRY_SECONDS[0])


def decode_definitions(stored: Mapping[str, tuple[Any, int]]) -> ConditionsChanged:
    """Decode registry values, each with its revision, and add the built-in conditions."""
    node_down, _ = stored.get(CONDITIONS_PREFIX + NODE_DOWN, (None, 0))
    conditions = {name: (condition, 0) for name, condition in built_in_conditions(node_down).items()}
    responses, undecodable = {}, set()
    for key, (value, revision) in sorted(stored.items()):
        if (name := key.removeprefix(CONDITIONS_PREFIX)) != key:
            try:
                conditions[name] = (msgspec.convert(value, Condition), revision)
            except msgspec.ValidationError as error:  # A newer version may have written it.
                conditions.pop(name, None)
                undecodable.add(name)
                log.warning("cannot decode condition %s: %s", name, error)
        elif (name := key.removeprefix(RESPONSES_PREFIX)) != key:
            responses[name] = decode_response(value)
    for name, (condition, revision) in conditions.items():
        conditions[name] = (with_built_in_responses(name, condition, responses), revision)
    silences = decode_silences(value for key, (value, _) in stored.items() if key.startswith(SILENCES_PREFIX))
    _, cleared_revision = stored.get(CLEARED_KEY, (None, 0))
    return ConditionsChanged(
        conditions, responses, cleared_revision, tuple(silences), undecodable=frozenset(undecodable)
    )


def decode_response(value: Any) -> Response:
    """Decode a response. One that only a newer version understands has no action, so its attempts fail visibly."""
    try:
        return msgspec.convert(value, Response)
    except msgspec.ValidationError:
        return Response(on="both")
