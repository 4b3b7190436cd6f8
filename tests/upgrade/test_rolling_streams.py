"""Streams work between versions since 0.8.0. One that involves 0.7.0 is refused, and its method does not run."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import covey
import pytest
from support.bus.brokers import Brokers
from upgrade.releases import V0_7, V0_8, since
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

RELEASED_READER = """
import sys, covey

with covey.connect_sync(sys.argv[1]) as bus, bus.stream("current", "count", node=int(sys.argv[2])) as stream:
    print("ready", list(stream), sep="\\n", flush=True)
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


@pytest.mark.parametrize("release", since(V0_8))
async def test_each_version_reads_a_stream_of_the_other(release: str, folder: Path) -> None:
    brokers = Brokers(folder)
    await brokers.start(NEW)
    async with (
        run_released(release, RELEASED_BROKER, folder, OLD, brokers.port),
        run_released(release, RELEASED_PROVIDER, folder / str(OLD)),
        covey.connect(folder / str(NEW)) as new,
        new.serve("current", {"count": count}),
    ):
        assert await read(new, "released", OLD) == [1]
        async with run_released(release, RELEASED_READER, folder / str(OLD), NEW) as output:
            assert await output.readline() == b"[1]\n"
    await brokers.stop(NEW)
