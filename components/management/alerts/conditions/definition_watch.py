"""Watch the registry for changes to the definitions of conditions, responses and silences."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import msgspec
from covey.bus.rpc.client import Client
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.components.client.registry.mirror import RegistryMirror
from covey.components.client.registry.watch import RegistryBatch, RegistryWatch
from covey.components.client.trusted_clock import TrustedClock
from covey.components.interfaces.conditions import SILENCES_PREFIX
from covey.components.interfaces.registry import call_registry
from covey.components.management.alerts.definitions import (
    CLEARED_KEY,
    CONDITIONS_PREFIX,
    NODE_DOWN,
    RESPONSES_PREFIX,
    Condition,
    Response,
    built_in_conditions,
    with_built_in_responses,
)
from covey.components.management.alerts.messages import ConditionsChanged
from covey.components.management.alerts.silences import decode_silences
from covey.components.policy.registry_health import last_recovery_time
from covey.errors import CoveyError

UNDECODABLE_RESPONSE = Response(on="both")
"""Stands in for a response that only a newer version understands. It has no action, so its attempts fail visibly."""

POLL_SECONDS = 30.0

RETRY_SECONDS = (1.0, 8.0)
"""The first and the longest delay after a failure."""

RECENT_RECOVERY_SECONDS = 86_400.0
"""A node that starts later than this after a recovery of the registry does not restate its alerts."""


async def watch_conditions(
    bus: Client, clock: TrustedClock, feed: Callable[[ConditionsChanged], Awaitable[None]]
) -> None:
    """Feed `ConditionsChanged` initially and after each change, until cancelled."""
    await clock.wait_until_checked()  # By a wrong clock, the silences could seem to have ended.
    mirror = DefinitionMirror()
    prefixes, recovered_at = (CONDITIONS_PREFIX, RESPONSES_PREFIX, SILENCES_PREFIX, CLEARED_KEY), 0
    async for batch in RegistryWatch(bus, prefixes, poll=POLL_SECONDS, retry=RetryDelay(*RETRY_SECONDS)).batches():
        if batch.is_listing:  # A recovery makes every watch list its keys again.
            recovered_at = await fetch_recovery_time(bus)
        definitions = mirror.apply(batch)
        is_recent = clock.now().timestamp() < recovered_at + RECENT_RECOVERY_SECONDS
        await feed(msgspec.structs.replace(definitions, recovered_at=recovered_at if is_recent else 0))


async def fetch_recovery_time(bus: Client) -> int:
    """Wait until the time of the last recovery of the registry is known, and return it."""
    while True:
        with suppress(CoveyError):
            if (time := last_recovery_time(await call_registry(bus).status())) is not None:
                return time
        await asyncio.sleep(RETRY_SECONDS[0])


class DefinitionMirror:
    """A copy of the conditions, responses and silences."""

    def __init__(self) -> None:
        self._conditions = RegistryMirror[Condition](CONDITIONS_PREFIX, Condition)
        self._responses = RegistryMirror[Response](RESPONSES_PREFIX, Response)
        self._silences = RegistryMirror[Any](SILENCES_PREFIX)
        self._clearing = RegistryMirror[Any](CLEARED_KEY)

    def apply(self, batch: RegistryBatch) -> ConditionsChanged:
        """Apply a batch, and return all definitions together with the built-in conditions."""
        for mirror in (self._conditions, self._responses, self._silences, self._clearing):
            mirror.apply(batch)
        stored, undecodable = self._conditions, frozenset(self._conditions.problems)
        placeholders = dict.fromkeys(self._responses.problems, UNDECODABLE_RESPONSE)
        responses = dict(sorted((self._responses.values | placeholders).items()))
        built_in = built_in_conditions(msgspec.to_builtins(stored.values.get(NODE_DOWN)))
        all_conditions = built_in | dict(sorted(stored.values.items()))
        conditions = {
            name: (with_built_in_responses(name, condition, responses), stored.revisions.get(name, 0))
            for name, condition in all_conditions.items()
            if name not in undecodable
        }
        silences = tuple(decode_silences(self._silences.values.values()))
        return ConditionsChanged(
            conditions, responses, self._clearing.revisions.get("", 0), silences, undecodable=undecodable
        )


def decode_response(value: Any) -> Response:
    try:
        return msgspec.convert(value, Response)
    except msgspec.ValidationError:
        return UNDECODABLE_RESPONSE
