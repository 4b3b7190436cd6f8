"""Nodes with real brokers and real components in one process, under a fake DCM that only tracks their progress."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from covey.bus.messages import NodeInfo, Peer
from covey.bus.rpc.client import Client, connect
from covey.bus.rpc.component_context import ComponentContext, Local
from covey.bus.server.broker import Broker, BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.cli.lab import ports
from covey.components.registry import create

from support.nodes.local import make_local

CLUSTER = "c-1"
Mains = dict[str, Callable[[ComponentContext], Coroutine[Any, Any, None]]]

MAX_RESERVED_PORTS = 16
"""More than one test uses."""

_reservations: deque[ports.PortReservation] = deque()


def free_port() -> int:
    """Return a port that is free, like the next two, on the loopback addresses that tests use.

    Neither the kernel nor another worker hands it out, even while the test's nodes are stopped.
    """
    if len(_reservations) == MAX_RESERVED_PORTS:
        _reservations.popleft().release()
    _reservations.append(ports.choose(range(1, 10)))
    return _reservations[-1].port


class Node:
    """One node: a broker, its components, and the boot steps and functions that they have reported."""

    def __init__(self, directory: Path, number: int, broker: Broker, mains: Mains, settings: dict[str, Any]) -> None:
        self.number, self.broker = number, broker
        paths = {"state_dir": str(directory), "folder": str(directory / CLUSTER)}
        self.local = make_local(number, **paths, cluster_id=CLUSTER, boot_id=f"b{number}", settings=settings)
        self.steps: list[int] = []
        self.functions = {"dcm.local"}
        self.changed = asyncio.Condition()
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self.buses: dict[str, Client] = {}
        self._mains = mains

    def ping(self) -> None:
        """Respond to a health check."""

    def start(self, name: str) -> None:
        async def run() -> None:
            async with connect(endpoint=self.broker.endpoint, name=name, component=True) as bus:
                self.buses[name] = bus
                await self._mains[name](Context(name, bus, self))

        self.tasks[name] = asyncio.create_task(run(), name=f"{name}@{self.number}")

    async def stop(self, name: str) -> None:
        task = self.tasks.pop(name)
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task

    async def until(self, function: str) -> None:
        """Wait until a function is ready. Raises the error of a component that fails first."""
        async with self.changed:
            await self.changed.wait_for(lambda: function in self.functions or self.failed())
        if failed := self.failed():
            raise failed

    def failed(self) -> BaseException | None:
        return next((task.exception() for task in self.tasks.values() if task.done()), None)


class Context(ComponentContext):
    """A component context that reports to the fake DCM."""

    def __init__(self, name: str, bus: Client, node: Node) -> None:
        super().__init__(name, bus, node.local)
        self._node = node

    async def refresh(self) -> Local:
        return self.local

    async def step(self, number: int, event: str, how: str = "done") -> None:
        self._node.steps.append(number)

    async def need(self, function: str) -> None:
        await self._node.until(function)

    async def ready(self, *functions: str) -> None:
        async with self._node.changed:
            self._node.functions.update(functions)
            self._node.changed.notify_all()


@asynccontextmanager
async def node(
    directory: Path,
    number: int,
    port: int,
    others: Iterable[int],
    mains: Mains,
    settings: dict[str, Any] | None = None,
) -> AsyncIterator[Node]:
    """Run a node's broker and components; node 1 has the registry."""
    state = directory / f"n{number}"
    async with run_broker(BrokerSettings(f"{state}/run", (f"127.1.0.{number}/16",), port)) as (broker, _):
        peers = {other: Peer(f"n{other}", (f"127.1.0.{other}:{port}",)) for other in others}
        broker.configure(NodeInfo(number, f"n{number}", f"id{number}", CLUSTER, "blue", f"b{number}"), peers)
        instance = Node(state, number, broker, mains, settings or {})
        Path(instance.local.folder).mkdir(parents=True)
        if number == 1:
            record = {"number": 1, "name": "n1", "id": "id1", "definition_id": "d", "addresses": [], "port": port}
            create(Path(instance.local.folder), cluster_id=CLUSTER, cluster_name="blue", node=record, servers=[1])
        async with (
            connect(endpoint=broker.endpoint, name="dcm", component=True) as dcm,
            dcm.serve("dcm", {"ping": instance.ping}),
        ):
            for name in mains:
                instance.start(name)
            try:
                yield instance
            finally:
                for name in list(instance.tasks):
                    await instance.stop(name)
