"""A stream that involves a node or a provider of 0.7.0 is refused clearly, and its method does not run."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import covey
import pytest
from support.bus.brokers import Brokers
from upgrade.releases import V0_7
from upgrade.test_rolling_headers import NEW, OLD, RELEASED_BROKER, run_released

pytestmark = pytest.mark.long

RELEASED_PROVIDER = """
import signal, sys, covey

def count():
    yield 1

with covey.connect_sync(sys.argv[1]) as bus, bus.serve("released", {"count": count}):
    print("ready", flush=True)
    signal.pause()
"""


def count() -> Iterator[int]:
    yield 1


async def read(bus: covey.Connection, service: str, node: int) -> list[int]:
    async with bus.stream(service, "count", node=node) as stream:
        return [item async for item in stream]


async def test_streams_need_new_providers_and_nodes(folder: Path) -> None:
    brokers = Brokers(folder)
    await brokers.start(NEW)
    async with (
        run_released(V0_7, RELEASED_BROKER, folder, OLD, brokers.port),
        run_released(V0_7, RELEASED_PROVIDER, folder / str(NEW)),
        covey.connect(folder / str(OLD)) as old,
        covey.connect(folder / str(NEW)) as new,
        old.serve("current", {"count": count}),
    ):
        with pytest.raises(covey.CoveyError, match="the result cannot be sent"):
            await new.call("released", "count")
        for bus, service, node, message in (
            (new, "released", NEW, "does not support streams"),
            (new, "current", OLD, "the provider's node is too old"),
            (old, "current", OLD, "this node is too old"),
        ):
            with pytest.raises(covey.CoveyError, match=message) as raised:
                await read(bus, service, node)
            assert not raised.value.may_have_run
    await brokers.stop(NEW)
