"""Watch the registry for changes to condition definitions."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import msgspec

from ....bus.rpc.client import Client
from ....bus.rpc.retry_delay import RetryDelay, jittered
from ....errors import CoveyError
from ...registry.client import read_all
from ..messages import ConditionsKnown
from ..model.condition_definitions import BUILT_IN, CONDITIONS, Condition

log = logging.getLogger(__name__)

LONG_POLL = 30.0
"""Long poll duration in seconds."""

RETRY = (1.0, 8.0)
"""Back-off in seconds."""


async def follow(bus: Client, feed: Callable[[Any], None]) -> None:
    """Feed `ConditionsKnown` initially and after each change, until cancelled."""
    position: int | None = None
    retry = RetryDelay(*RETRY)
    while True:
        try:
            if position is None:
                position = int((await bus.call("registry", "watch", prefix=CONDITIONS, from_revision=0))["to"])
                feed(await _known(bus))
            batch = await bus.call(
                "registry",
                "watch",
                prefix=CONDITIONS,
                from_revision=position + 1,
                wait=jittered(LONG_POLL),
                timeout=LONG_POLL + 10,
            )
            position = int(batch["to"])
            retry.reset()
            if batch["events"]:
                feed(await _known(bus))
        except CoveyError as problem:  # also that the changes since then are no longer kept
            log.info("cannot watch conditions: %s", problem)
            position = None
            await retry.wait()


async def _known(bus: Client) -> ConditionsKnown:
    found = {name: (condition, 0) for name, condition in BUILT_IN.items()}
    for item in await read_all(bus, CONDITIONS):
        name = item["key"].removeprefix(CONDITIONS)
        try:
            found[name] = (msgspec.convert(item["value"], Condition), item["mod_revision"])
        except msgspec.ValidationError as problem:  # of a newer version
            found.pop(name, None)
            log.warning("cannot decode condition %s: %s", name, problem)
    return ConditionsKnown(found)
