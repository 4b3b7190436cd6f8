"""Workers for soak.py: callers, publishers, and subscribers that count received and missed events."""

import asyncio
from collections import Counter
from typing import Any

from covey.bus.rpc.client import Client, connect
from covey.errors import CoveyError, Overloaded
from lib.bus_common import (
    BURST_EVENTS,
    PAYLOAD,
    SharedProgress,
    clock,
    read_commands,
    respond,
    run_worker,
    wait_for_exit,
)

IDLE_TIMEOUT_SECONDS = 10.0
"""A reader stops waiting for the remaining events after this long without one."""


async def caller(options: dict[str, Any]) -> None:
    """For each command, send `count` requests to the services in turn, `in_flight` at a time."""
    async with connect(options["state"]) as bus:
        for service in options["services"]:
            await bus.wait_for_service(service)
        async for command in read_commands():
            numbers = iter(range(command["count"]))
            outcomes: Counter[str] = Counter()
            await asyncio.gather(
                *(_send_requests(bus, options["services"], numbers, outcomes) for _ in range(command["in_flight"]))
            )
            respond(**outcomes)


async def _send_requests(bus: Client, services: list[str], numbers: Any, outcomes: Counter[str]) -> None:
    for number in numbers:
        try:
            if await bus.call(services[number % len(services)], "echo", text=PAYLOAD) == PAYLOAD:
                outcomes["answered"] += 1
            else:
                outcomes["wrong answer"] += 1
        except CoveyError as error:
            outcomes[error.code] += 1


async def publisher(options: dict[str, Any]) -> None:
    """Publish on one topic, staying within the window of the readers in `slots`."""
    shared = SharedProgress(options["shared"])
    sent = 0
    text = "x" * options["size"]
    async with connect(options["state"]) as bus:
        async for command in read_commands():
            for _ in range(command["count"]):
                sent += 1
                while True:
                    try:
                        await bus.publish(options["topic"], {"number": sent, "text": text})
                        break
                    except Overloaded:
                        await asyncio.sleep(0.001)
                if sent % BURST_EVENTS == 0:
                    await asyncio.sleep(0)
                    await shared.wait_for_window(sent, slots=options["slots"])
            respond(sent=sent)


class Reader:
    """Counts events per topic; redelivered events are counted separately."""

    def __init__(self, options: dict[str, Any]) -> None:
        self._shared = SharedProgress(options["shared"])
        self._slots: dict[str, int] = options["slots"]
        self.last_number: Counter[str] = Counter()
        self.received: Counter[str] = Counter()
        self.missed: Counter[str] = Counter()
        self.redelivered = self.sequence_errors = 0
        self.last_event_time = clock()

    async def read(self, events: Any) -> None:
        async for event in events:
            topic, number = event.topic, event.body["number"]
            self.last_event_time = clock()
            if number <= self.last_number[topic]:
                self.redelivered += 1
                self.sequence_errors += not getattr(event, "welcome", False)  # Only retained events repeat.
                continue
            self.missed[topic] += event.missed
            # The reported number of missed events must match the gap exactly.
            self.sequence_errors += number != self.last_number[topic] + event.missed + 1
            self.received[topic] += 1
            self.last_number[topic] = number
            if topic in self._slots and number % BURST_EVENTS == 0:
                self._shared.write(self._slots[topic], number)

    async def wait(self, until: dict[str, int]) -> None:
        """Wait until the last event of each topic was read."""
        self.last_event_time = clock()
        while any(self.last_number[topic] < number for topic, number in until.items()):
            if clock() > self.last_event_time + IDLE_TIMEOUT_SECONDS:
                return
            await asyncio.sleep(0.01)


async def reader(options: dict[str, Any]) -> None:
    """Read a subscription. Respond to each command with the counts, once the events in `until` have been read."""
    counter = Reader(options)
    async with connect(options["state"], name=options["name"]) as bus, bus.subscribe(options["subscription"]) as events:
        reader_task = asyncio.create_task(counter.read(events))
        async for command in read_commands():
            await counter.wait(command["until"])
            respond(
                received=counter.received,
                missed=counter.missed,
                known=counter.redelivered,
                wrong=counter.sequence_errors,
            )
        reader_task.cancel()


async def watcher(options: dict[str, Any]) -> None:
    """Respond to each command with the broker's counters."""
    async with connect(options["state"]) as bus:
        async for _ in read_commands():
            respond(**(await bus.call("bus", "status"))["counters"])


async def status(options: dict[str, Any]) -> None:
    """Stand in for the DCM, whose status `covey top` requests first. It gets everything else from the broker."""

    def cluster_status() -> dict[str, Any]:
        registry = {"phase": "writes", "writable": True, "servers": []} | dict.fromkeys(
            ("incarnation", "revision", "primary")
        )
        view = {"id": None, "members": []}
        state = {"node_state": "online", "reason": "", "quorate": True}
        return {"name": None, "id": None, "nodes": [], "registry": registry, "view": view, **state}

    async with connect(options["state"]) as bus, bus.serve("dcm", {"cluster_status": cluster_status}):
        await wait_for_exit()


if __name__ == "__main__":
    run_worker({"status": status, "caller": caller, "publisher": publisher, "reader": reader, "watcher": watcher})
