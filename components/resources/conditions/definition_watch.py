"""Watch the registry for changes to condition definitions."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import msgspec

from ....bus.rpc.client import Client
from ....bus.rpc.retry_delay import RetryDelay
from ...registry.watch import RegistryChange, RegistryWatch
from ..messages import ConditionsChanged
from ..model.condition_definitions import BUILT_IN_CONDITIONS, CONDITIONS_PREFIX, Condition

log = logging.getLogger(__name__)

POLL_SECONDS = 30.0
"""Long poll duration in seconds."""

RETRY_SECONDS = (1.0, 8.0)
"""Back-off in seconds."""


async def watch_conditions(bus: Client, feed: Callable[[Any], None]) -> None:
    """Feed `ConditionsChanged` initially and after each change, until cancelled."""
    stored: dict[str, RegistryChange] = {}
    async for batch in RegistryWatch(
        bus, CONDITIONS_PREFIX, poll=POLL_SECONDS, retry=RetryDelay(*RETRY_SECONDS)
    ).batches():
        if batch.is_listing:
            stored.clear()
        for change in batch.changes:
            if change.type == "put":
                stored[change.key] = change
            else:
                stored.pop(change.key, None)
        feed(_decode_conditions(stored))


def _decode_conditions(stored: dict[str, RegistryChange]) -> ConditionsChanged:
    conditions = {name: (condition, 0) for name, condition in BUILT_IN_CONDITIONS.items()}
    for key, change in sorted(stored.items()):
        name = key.removeprefix(CONDITIONS_PREFIX)
        try:
            conditions[name] = (msgspec.convert(change.value, Condition), change.revision)
        except msgspec.ValidationError as error:  # A newer version may have written it.
            conditions.pop(name, None)
            log.warning("cannot decode condition %s: %s", name, error)
    return ConditionsChanged(conditions)
