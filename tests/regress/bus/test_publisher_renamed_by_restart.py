"""A broker that has lost its state renames its clients. Subscribers must still recognise their events."""

import asyncio
import shutil
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from covey.bus.rpc.client import connect
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from support.waiting import wait_until


@pytest.mark.parametrize("restarts", [1, 2])
async def test_the_last_event_of_a_renamed_publisher_is_not_repeated(folder: Path, restarts: int) -> None:
    settings = BrokerSettings(f"{folder}/run")
    async with AsyncExitStack() as broker, AsyncExitStack() as clients, asyncio.timeout(60):
        await broker.enter_async_context(run_broker(settings))
        for _ in range(3):  # These use up the names that the next broker assigns.
            async with connect(folder):
                pass
        publisher, subscriber = [await clients.enter_async_context(connect(folder)) for _ in range(2)]
        events = await clients.enter_async_context(subscriber.subscribe("job.done"))
        first_name = publisher.name
        for number in range(3):
            await publisher.publish("job.done", number)
            assert (await anext(events)).body == number

        for number in range(3, 3 + restarts):
            epoch = events._receiver.losses[""].epoch
            await broker.aclose()
            shutil.rmtree(folder / "run")
            restarted, _ = await broker.enter_async_context(run_broker(settings))
            retained = restarted.router.fanout.retained.events
            await wait_until(lambda retained=retained: any(topic == "job.done" for *_, topic in retained))
            await wait_until(lambda epoch=epoch: events._receiver.losses[""].epoch != epoch)
            assert publisher.name != first_name
            await publisher.publish("job.done", number)
            event = await anext(events)
            assert (event.body, event.missed) == (number, 0)
