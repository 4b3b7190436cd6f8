"""Several real brokers in the test's own loop."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import covey
from covey.bus.messages import NodeInfo, Peer
from covey.bus.server.broker import Broker, BrokerSettings
from covey.bus.server.broker_service import run_broker

from support.nodes.with_fake_dcm import free_port


@asynccontextmanager
async def cluster(folder: Path, running: int = 3) -> AsyncIterator[list[covey.Connection]]:
    """Configure nodes n1 to n3, run the first `running` of them, and yield a connection to each."""
    port, buses = free_port(), []
    async with AsyncExitStack() as stack:
        for number in range(1, running + 1):
            settings = BrokerSettings(f"{folder}/{number}/run", (f"127.1.0.{number}/16",), port)
            broker, _ = await stack.enter_async_context(run_broker(settings))
            peers = {n: Peer(f"n{n}", (f"127.1.0.{n}:{port}",)) for n in (1, 2, 3) if n != number}
            broker.configure(NodeInfo(number, f"n{number}", f"id{number}", "c1", "lab", "boot"), peers)
            stack.callback(broker.router.check_invariants)
            buses.append(await stack.enter_async_context(covey.connect(folder / str(number))))
        yield buses


class Brokers:
    """Brokers that start, stop and learn of each other on request."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.port = folder, free_port()
        self.names = {1: "n1", 2: "n2"}
        self.running: dict[int, tuple[Broker, AsyncExitStack]] = {}

    async def start(self, number: int) -> None:
        stack = AsyncExitStack()
        settings = BrokerSettings(f"{self.folder}/{number}/run", (f"127.1.0.{number}/16",), self.port, lab=True)
        broker, _ = await stack.enter_async_context(run_broker(settings))
        self.running[number] = broker, stack
        self.configure()

    async def stop(self, number: int) -> None:
        broker, stack = self.running.pop(number)
        broker.router.check_invariants()
        await stack.aclose()

    def configure(self) -> None:
        for number, (broker, _) in self.running.items():
            peers = {n: Peer(name, (f"127.1.0.{n}:{self.port}",)) for n, name in self.names.items() if n != number}
            broker.configure(NodeInfo(number, self.names[number], f"id{number}", "c1", "lab", "boot"), peers)

    def remote_subscriptions(self, number: int) -> list[tuple[int, str]]:
        return self.running[number][0].router.fanout.remote_subscriptions()

    async def publish(self, number: int, body: object) -> None:
        """Publish from a client that exits at once."""
        async with covey.connect(self.folder / str(number)) as client:
            await client.publish("job.done", body)
