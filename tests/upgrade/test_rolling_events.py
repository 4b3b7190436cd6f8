"""The order of retained events, and `latest=True`, beside a broker of the previous release."""

from collections.abc import AsyncIterator
from pathlib import Path

import covey
import pytest
from support.bus.brokers import Brokers
from upgrade.test_rolling_streams import NEW, OLD, RELEASED_BROKER, run_released

pytestmark = pytest.mark.long


@pytest.fixture
async def brokers(folder: Path) -> AsyncIterator[Brokers]:
    brokers = Brokers(folder)
    await brokers.start(NEW)
    try:
        async with run_released(RELEASED_BROKER, folder, OLD, brokers.port):
            for node, other in ((OLD, NEW), (NEW, OLD)):
                async with covey.connect(folder / str(node)) as bus:
                    await bus.wait_for_service("bus", node=other)
            yield brokers
    finally:
        await brokers.stop(NEW)


@pytest.mark.parametrize("latest", [False, True])
@pytest.mark.parametrize("joiner", [OLD, NEW])
@pytest.mark.parametrize(("first", "second"), [(OLD, NEW), (NEW, OLD)])
async def test_a_late_joiner_ends_with_the_newest_event(
    brokers: Brokers, first: int, second: int, joiner: int, latest: bool
) -> None:
    await brokers.publish(first, "old")
    await brokers.publish(second, "new")
    async with (
        covey.connect(brokers.folder / str(joiner)) as bus,
        bus.subscribe("job.*", node="all", latest=latest) as events,
    ):
        bodies = [(await anext(events)).body]
        for node in (OLD, NEW):  # A response follows that node's retained events.
            await bus.call("bus", "ping", node=node)
        await bus.publish("job.end", "end")
        await bus.flush()
        while bodies[-1] != "end":
            bodies.append((await anext(events)).body)
        assert bodies in (["old", "new", "end"], ["new", "end"])
        assert events.missed == 0


@pytest.mark.parametrize("viewer", [OLD, NEW])
@pytest.mark.parametrize("camera", [OLD, NEW])
async def test_a_slow_viewer_gets_the_newest_event(brokers: Brokers, viewer: int, camera: int) -> None:
    async with (
        covey.connect(brokers.folder / str(viewer)) as bus,
        covey.connect(brokers.folder / str(camera)) as publisher,
        bus.subscribe("frame", node=camera, latest=True) as events,
    ):
        for number in range(10):
            await publisher.publish("frame", number)
            await publisher.flush()
        await bus.call("bus", "ping", node=camera)
        assert ((await anext(events)).body, events.missed) == (9, 0)
        assert "unexpected" not in (await bus.call("bus", "status"))["counters"]
