"""Missed events are reported, even for a source that the subscriber has never received from."""

import asyncio
import os
import signal
import sys
from pathlib import Path

import pytest
from covey.bus.messages import Kind
from covey.bus.rpc.client import connect
from covey.bus.rpc.events import subscription
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.server.events import retained
from covey.bus.transport import flow_control
from covey.errors import BadArguments

SLEEPER = """
import asyncio, sys
from covey.bus.rpc.client import connect
async def main():
    async with connect(sys.argv[1]) as bus, bus.subscribe("app.*") as events:
        print("ready", flush=True)
        got = missed = 0
        async for event in events:
            if event.topic == "app.alarm":
                got, missed = got + 1, missed + event.missed
                if event.body == "last":
                    print(got, missed, event.welcome, flush=True)
                    break
asyncio.run(main())
"""


@pytest.mark.slow
async def test_a_stopped_subscriber_learns_what_it_missed_of_a_new_topic(folder: Path) -> None:
    async with run_broker(BrokerSettings(f"{folder}/run")), connect(folder) as bus:
        child = await asyncio.create_subprocess_exec(
            sys.executable, "-c", SLEEPER, str(folder), stdout=asyncio.subprocess.PIPE
        )
        assert child.stdout
        try:
            assert await child.stdout.readline() == b"ready\n"
            os.kill(child.pid, signal.SIGSTOP)
            for _ in range(flow_control.WINDOW_BYTES // 20_000):
                await bus.publish("app.much", bytes(20_000))
                await asyncio.sleep(0)
            for number in range(1, 701):
                await bus.publish("app.alarm", "last" if number == 700 else number)
            await bus.call("bus", "status")
            os.kill(child.pid, signal.SIGCONT)
            got, missed, welcome = (await child.stdout.readline()).split()
            assert int(got) + int(missed) == 700 and welcome == b"False"
            await child.wait()
        finally:
            if child.returncode is None:
                child.kill()
                await child.wait()


@pytest.mark.slow
async def test_unread_events_are_reported_to_the_subscriber_and_counted(folder: Path) -> None:
    async with (
        run_broker(BrokerSettings(f"{folder}/run")),
        connect(folder) as bus,
        connect(folder) as reader,
        reader.subscribe("app.*") as events,
    ):
        total = 3 * subscription.MAX_QUEUED_EVENTS
        for number in range(1, total + 1):
            await bus.publish("app.first", number)
            if number % 1000 == 0:
                await bus.call("bus", "status")  # The subscriber's loop runs, but its program reads nothing.
        for number in range(1, 501):
            await bus.publish("app.late", number)
        counted = 0
        while counted <= total / 3:
            counted = (await bus.call("bus", "status"))["counters"].get("events_unread", 0)
        accounted = {"app.first": 0, "app.late": 0}
        last = 0
        while accounted["app.first"] < total or last < 500:
            event = await anext(events)
            accounted[event.topic] += 1 + event.missed
            last = event.body if event.topic == "app.late" else last
        assert accounted == {"app.first": total, "app.late": 500}


async def test_evicted_frames_are_missed_once_and_only_by_earlier_subscriptions(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retained, "MAX_RETAINED_BYTES", 35_000)
    try_add = flow_control.Window.try_add

    def refuse_events(window: flow_control.Window, kind: Kind, size: int) -> bool:
        return kind is not Kind.EVENT and try_add(window, kind, size)

    async def publish_round() -> None:
        for number in range(5):
            await camera.publish(f"cam.{number}", bytes(10_000))
            await camera.flush()

    async def read_losses(events: subscription.Subscription, count: int) -> dict[str, int]:
        return {event.topic[-1]: event.missed for event in [await anext(events) for _ in range(count)]}

    async with (
        run_broker(BrokerSettings(f"{folder}/run")),
        connect(folder) as bus,
        connect(folder) as camera,
        bus.subscribe("cam.*") as events,
    ):
        with monkeypatch.context() as patch:
            patch.setattr(flow_control.Window, "try_add", refuse_events)
            for _ in range(3):
                await publish_round()
        bus._send_ack()
        assert await read_losses(events, 3) == {"2": 2, "3": 2, "4": 2}
        async with bus.subscribe("cam.0") as later:
            await publish_round()
            assert await read_losses(later, 1) == {"0": 0}
        assert await read_losses(events, 5) == {"0": 3, "1": 3, "2": 0, "3": 0, "4": 0}
        assert (events.missed, events.missed_is_exact) == (12, True)


async def test_calls_with_very_long_trace_ids_are_answered(folder: Path) -> None:
    async with run_broker(BrokerSettings(f"{folder}/run")), connect(folder) as bus, connect(folder) as provider:
        async with provider.serve("echo", {"say": lambda word: word}):
            calls = (bus.call("echo", "say", word=number, cause=f"{number}" + "é" * 1480) for number in range(24))
            assert await asyncio.gather(*calls) == list(range(24))
            with pytest.raises(BadArguments):
                await bus.call("echo", "say", nothing=1)
        assert (await bus.call("bus", "status"))["counters"]["error bus.bad_arguments"] == 1
