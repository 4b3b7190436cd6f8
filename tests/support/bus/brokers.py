"""Several real brokers in the test's own loop."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import covey
from covey.bus.messages import NodeInfo, Peer
from covey.bus.server.broker import BrokerSettings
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
