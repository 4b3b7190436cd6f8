"""Under random restarts and disconnects, received plus missed events equal those published, in order and once each."""

import asyncio
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest
from covey.bus.messages import NodeInfo, Peer
from covey.bus.rpc.client import Client, connect
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.errors import CoveyError
from support.bus.local_broker import break_connection
from support.nodes.with_fake_dcm import free_port

STEPS = 12
ACTIONS = ("publish", "publish", "publish", "program", "again", "cut reader", "cut publisher", "restart 1", "restart 2")


class RandomFaults:
    """Two nodes. The subscriber is on the first, and the publishers on `publisher_node`."""

    def __init__(self, folder: Path, seed: int, publisher_node: int) -> None:
        self.folder, self.publisher_node, self.port = folder, publisher_node, free_port()
        self.random = Random(seed)
        self.published: Counter[tuple[str, str]] = Counter()  # By name and topic. Each event's body is this count.
        self.received: defaultdict[tuple[str, str], list[tuple[int, int]]] = defaultdict(list)
        self._brokers: dict[int, Any] = {}

    async def start(self, number: int) -> None:
        settings = BrokerSettings(f"{self.folder}/{number}/run", (f"127.1.0.{number}/16",), self.port)
        self._brokers[number] = run_broker(settings)
        broker, _ = await self._brokers[number].__aenter__()
        await asyncio.sleep(self.random.choice([0, 0.1]))  # The DCM configures a broker a little after it starts.
        other = 3 - number
        peers = {other: Peer("", (f"127.1.0.{other}:{self.port}",))}
        broker.configure(NodeInfo(number, f"n{number}", f"i{number}", "c1", "lab", "b"), peers)

    async def stop(self, number: int) -> None:
        await self._brokers[number].__aexit__(None, None, None)

    async def publish(self, client: Client, topic: str) -> None:
        for _ in range(self.random.randint(1, 5)):
            with suppress(CoveyError):  # The broker may be down.
                await client.publish(topic, self.published[client.name, topic] + 1)
                self.published[client.name, topic] += 1

    async def perform(self, action: str, reader: Client, publishers: list[Client]) -> None:
        if action == "publish":
            await self.publish(self.random.choice(publishers), self.random.choice(["app.x", "app.y"]))
        elif action in ("program", "again"):
            async with connect(self.folder / str(self.publisher_node), name="svc" * (action == "again")) as program:
                await self.publish(program, "app.x")
                await program.call("bus", "ping")
        elif action.startswith("cut"):
            client = reader if action == "cut reader" else publishers[0]
            with suppress(CoveyError):
                await client.call("bus", "ping")
                break_connection(client)
        else:
            await self.stop(int(action[-1]))
            await asyncio.sleep(self.random.random() * 0.2)
            await self.start(int(action[-1]))

    async def listen(self, events: Any) -> None:
        async for event in events:
            self.received[event.source.partition("@")[0], event.topic].append((event.body, event.missed))

    async def run(self) -> None:
        directory = self.folder / str(self.publisher_node)
        async with (
            connect(self.folder / "1") as reader,
            connect(directory) as first,
            connect(directory) as second,
            reader.subscribe("app.*", node=self.publisher_node) as events,
        ):
            listening = asyncio.ensure_future(self.listen(events))
            for _ in range(STEPS):
                await self.perform(self.random.choice(ACTIONS), reader, [first, second])
                await asyncio.sleep(self.random.choice([0, 0.02, 0.3]))
            async with asyncio.timeout(30):
                while not all(self.complete(key) for key in self.published):
                    for client in (first, second):
                        for topic in ("app.x", "app.y"):
                            await self.publish(client, topic)
                    await asyncio.sleep(0.2)
            listening.cancel()

    def complete(self, key: tuple[str, str]) -> bool:
        """Whether every published event was received or reported as missed. Fails if more were accounted for."""
        reported = self.received[key]
        bodies = [body for body, _ in reported]
        assert bodies == sorted(set(bodies)), (key, reported)
        accounted = len(reported) + sum(missed for _, missed in reported)
        assert not bodies or accounted == bodies[-1], (key, reported)
        return accounted == self.published[key]


@pytest.mark.slow
@pytest.mark.parametrize("at", [1, 2])
@pytest.mark.parametrize("seed", [111, 120, 155])
async def test_every_published_event_is_received_or_reported_as_missed(
    folder: Path, seed: int, at: int, request: pytest.FixtureRequest
) -> None:
    if at == 2:
        request.getfixturevalue("slow_transit")
    faults = RandomFaults(folder, seed, at)
    for number in (1, 2):
        await faults.start(number)
    try:
        await faults.run()
    finally:
        for number in (1, 2):
            await faults.stop(number)
