"""Runs complete inline nodes in the calling process on a virtual clock, for `covey.testing`.

The event loop runs only during a call, so nothing happens between two lines of a test.
"""

import asyncio
import json
import shutil
import tempfile
import threading
import time
from collections.abc import Awaitable, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec
from covey.bus import wall_clock
from covey.bus.lease_clock import inject_lease_clock, lease_clock
from covey.bus.rpc.client import opened
from covey.bus.virtual_clock import VirtualClockLoop
from covey.components.client.connection import Connection, hosted_nodes
from covey.components.client.locks.queue import lock_prefix
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.registry import call_registry
from covey.components.interfaces.resources import ACTOR_LOCKS, ActorStatus, call_resources
from covey.config.fields.quantities import validate_duration
from covey.config.loading.error_messages import suggestion_hint
from covey.config.node import NodeConfig
from covey.errors import CoveyError, Timeout, UsageError
from covey.plugins.manager import PluginManager

from .inline import run_node

SHIPPED = ("adapter", "filesystem", "host", "network", "process", "service")
"""Built-in controllers that run by default. They inspect the host, so tests disable them."""

ON_REQUEST = ("exec", "file", "ocf", "postgresql")
"""Built-in controllers that have resources only when they have options or declarations."""

MAX_CLOCK_SPEEDUP = 20.0
"""Maximum ratio of virtual to real time with several nodes, whose messages take real time."""

COMPONENTS_WAIT_SECONDS = 60.0
"""Virtual seconds to wait for plugin components to start."""

ACTOR_WAIT_SECONDS = 60.0
"""Virtual seconds to wait for a controller's actor."""

STUCK_AFTER_SECONDS = 3600.0
"""Virtual seconds after which a coroutine is assumed to be stuck."""


def with_timeout(service: str, method: str, arguments: dict[str, Any]) -> dict[str, Any]:
    """Leave the timeout of an action to the node, which enforces its deadline, unless the test gives one."""
    return {"timeout": None, **arguments} if (service, method) == ("resources", "run") else arguments


class Clock:
    """The virtual clock of hosted nodes. `covey.now()` starts at the real time and follows it."""

    def __init__(self) -> None:
        self._runner = asyncio.Runner(loop_factory=VirtualClockLoop)
        loop = self._runner.get_loop()
        assert isinstance(loop, VirtualClockLoop)
        self.loop = loop
        self._epoch = time.time() - loop.now
        self._restore = wall_clock.inject(lambda: self._epoch + loop.now)
        boot = lease_clock() - loop.now
        self._restore_leases = inject_lease_clock(lambda: boot + loop.now)

    @property
    def now(self) -> float:
        """Seconds since the beginning of the test."""
        return self.loop.now

    def advance(self, duration: str | float) -> None:
        """Advance by "30s", "5m" or a number of seconds, running everything that becomes due."""
        self.loop.run_until_complete(
            asyncio.sleep(validate_duration(duration) if isinstance(duration, str) else duration)
        )

    def jump(self, duration: str | float) -> None:
        """Move only `covey.now()`, for example by "30d". No timer fires, so `advance` to the next poll afterwards."""
        self._epoch += validate_duration(duration) if isinstance(duration, str) else duration

    def run[T](self, story: Awaitable[T]) -> T:
        """Run a coroutine alongside the nodes and return its result. Raises Timeout after one virtual hour."""
        return self.loop.run_until_complete(_run_with_limit(story))

    def close(self) -> None:
        """Cancel the remaining tasks and close the loop."""
        try:
            self._runner.close()
        finally:
            self._restore()
            self._restore_leases()


class HostedNode:
    """An online node. `bus` is an async connection to it and `state` is its state directory."""

    def __init__(self, number: int, state: Path, bus: Connection, clock: Clock) -> None:
        self.number = number
        self.name = f"n{number}"
        self.state = state
        self.bus = bus
        self.clock = clock

    def call(self, service: str, verb: str, /, **arguments: Any) -> Any:
        """Call an RPC method and return its result, or raise its error. An action may take until its deadline."""
        return self.clock.run(self.bus.call(service, verb, **with_timeout(service, verb, arguments)))

    def set_labels(self, labels: Mapping[str, str]) -> Any:
        """Replace the labels in the node's file, reload it, and return the result.

        The cluster must have been started with `labels`, and any paths in its options must be absolute.
        """
        file = self.state.with_suffix(".yaml")
        if not file.exists():
            raise UsageError("this cluster was started without labels", "pass labels={}")
        settings = json.loads(file.read_text())
        settings["node"]["labels"] = dict(labels)
        _write_node_file(file, settings)
        return msgspec.to_builtins(self.run(call_dcm(self.bus, timeout=COMPONENTS_WAIT_SECONDS).reload()))

    def run[T](self, story: Awaitable[T]) -> T:
        """Run a coroutine while the node runs, and return its result."""
        return self.clock.run(story)


class HostedCluster:
    """A cluster of online nodes. Iterate over it, or index it by node number."""

    def __init__(self, nodes: Sequence[HostedNode]) -> None:
        self._nodes = nodes

    def __iter__(self) -> Iterator[HostedNode]:
        return iter(self._nodes)

    def __getitem__(self, number: int) -> HostedNode:
        if not 1 <= number <= len(self._nodes):
            raise IndexError(f"there is no node {number}: node numbers are 1 to {len(self._nodes)}")
        return self._nodes[number - 1]

    def actor(self, controller: str) -> HostedNode:
        """Return the node that acts for a controller's cluster-scoped classes, once it has discovered them.

        Raises Timeout if there is none.
        """
        node = self[self[1].run(self._wait_for_actor(controller)).node or 0]
        node.run(call_resources(node.bus, timeout=ACTOR_WAIT_SECONDS).refresh())
        return node

    def take_over(self, controller: str) -> HostedNode:
        """Take the lock from a controller's actor as if it were cut off, and return the next one, as `actor` does."""
        self[1].run(self._revoke_lock(controller))
        return self.actor(controller)

    async def _revoke_lock(self, controller: str) -> None:
        previous = await self._wait_for_actor(controller)
        holder = await self[1].bus.lock_holder(ACTOR_LOCKS + controller)
        assert holder is not None
        await call_registry(self[1].bus).delete(key=lock_prefix(holder.name) + holder.lease)
        await self._wait_for_actor(controller, after=previous.token or 0)

    async def _wait_for_actor(self, controller: str, after: int = 0) -> ActorStatus:
        """Wait for an actor whose fencing token is greater than `after`."""
        reason = "it has no class with `scope: cluster`"
        with suppress(TimeoutError):
            async with asyncio.timeout(ACTOR_WAIT_SECONDS):
                while True:
                    for actor in await call_resources(self[1].bus).actors():
                        if actor.controller == controller and (actor.token or 0) > after:
                            return actor
                        reason = actor.reason if actor.controller == controller else reason
                    await asyncio.sleep(0.1)
        raise Timeout(f"no node acts for the controller {controller}: {reason}")


@contextmanager
def hosted_cluster(
    clock: Clock,
    adapters: Sequence[Sequence[str]],
    port: int,
    controllers: Mapping[str, Mapping[str, Any]] | None = None,
    *,
    components: Mapping[str, Mapping[str, Any]] | None = None,
    middleware: Sequence[str] = (),
    per_node: Mapping[int, Mapping[str, Mapping[str, Any]]] | None = None,
    labels: Mapping[int, Mapping[str, str]] | None = None,
) -> Iterator[HostedCluster]:
    """Run a cluster with one node per entry of `adapters`.

    `controllers`, `components` and `middleware` are those keys of the node file, and `per_node` replaces entries of
    `controllers` by node number. `labels` are by node number too. Plugin components have started or failed when the
    cluster is yielded. Raises UsageError for a plugin that is not installed, or a node that does not exist.
    """
    by_node = {number: dict(controllers or {}) for number in range(1, len(adapters) + 1)}
    for number in (*(per_node or ()), *(labels or ())):
        if number not in by_node:
            raise UsageError(f"there is no node {number!r}", f"node numbers are 1 to {len(adapters)}")
    for number, settings in (per_node or {}).items():
        by_node[number] |= settings
    _require_installed("controller", sorted({name for settings in by_node.values() for name in settings}))
    _require_installed("component", components or ())
    memory = Path("/dev/shm")
    directory = Path(tempfile.mkdtemp(prefix="cv", dir=memory if memory.is_dir() else None))
    stack = AsyncExitStack()
    clock.loop.fastest = MAX_CLOCK_SPEEDUP if len(adapters) > 1 else 0.0
    disabled = {name: {"enabled": False} for name in (*SHIPPED, *ON_REQUEST, "app", "plugin")}
    sections = {
        number: {"controllers": {**disabled, **settings}, "components": components or {}, "middleware": middleware}
        for number, settings in by_node.items()
    }
    try:
        nodes = clock.run(_start_cluster(clock, directory, adapters, port, sections, labels, stack))
        yield HostedCluster(nodes)
    finally:
        clock.run(stack.aclose())
        shutil.rmtree(directory)


def _require_installed(kind: str, names: Iterable[str]) -> None:
    for name in names:
        installed = [plugin.name for plugin in PluginManager().candidates(f"covey.{kind}s")]
        if name not in installed:
            raise UsageError(f"no {kind} '{name}' is installed", suggestion_hint(name, installed))


async def _run_with_limit[T](awaitable: Awaitable[T]) -> T:
    try:
        async with asyncio.timeout(STUCK_AFTER_SECONDS) as limit:
            return await awaitable
    except TimeoutError:
        if not limit.expired():
            raise
        raise Timeout(
            f"the coroutine did not finish in {STUCK_AFTER_SECONDS:g} s of virtual time", "check what it is waiting for"
        ) from None


async def _start_cluster(
    clock: Clock,
    directory: Path,
    adapters: Sequence[Sequence[str]],
    port: int,
    sections: Mapping[int, Mapping[str, Any]],
    labels: Mapping[int, Mapping[str, str]] | None,
    stack: AsyncExitStack,
) -> list[HostedNode]:
    nodes: list[HostedNode] = []
    for number, addresses in enumerate(adapters, 1):
        settings: dict[str, Any] = {
            "node": {
                "name": f"n{number}",
                "state_dir": str(directory / f"n{number}"),
                "identity": {"value": f"machine-{number}"},
                "adapters": addresses,
                "port": port,
            },
            "security": {"mode": "open"},
            "isolation": "inline",
            **sections[number],
        }
        file = None
        if labels is not None:
            # Labels change by a reload, which needs a file.
            file = directory / f"n{number}.yaml"
            settings["node"]["labels"] = dict(labels.get(number, {}))
            _write_node_file(file, settings)
        bus = await _start_node(NodeConfig.model_validate(settings, context={"file": file}), stack)
        state = directory / f"n{number}"
        hosted_nodes[state] = threading.current_thread(), clock.loop
        stack.callback(hosted_nodes.pop, state)
        nodes.append(HostedNode(number, state, bus, clock))
    first, *others = nodes
    await _wait_until_online(first, call_dcm(first.bus).cluster_define(name="test"))
    for node, addresses in zip(others, adapters[1:], strict=True):
        address = f"{addresses[0].partition('/')[0]}:{port}"
        await _wait_until_online(
            node, call_dcm(first.bus).node_define(address=address, name=node.name, number=node.number)
        )
    for node in nodes:
        await call_dcm(node.bus, timeout=2 * COMPONENTS_WAIT_SECONDS).components_settled(wait=COMPONENTS_WAIT_SECONDS)
    return nodes


def _write_node_file(file: Path, settings: Mapping[str, Any]) -> None:
    file.write_text(json.dumps(settings, ensure_ascii=False, default=str))


async def _start_node(config: NodeConfig, stack: AsyncExitStack) -> Connection:
    """Start a node that ends with `stack`, and connect to it."""
    shutdown = asyncio.Event()
    listening: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    running = asyncio.ensure_future(run_node(config, shutdown, listening))

    async def end() -> None:
        shutdown.set()
        await running

    stack.push_async_callback(end)
    await asyncio.wait((running, listening), return_when=asyncio.FIRST_COMPLETED)
    if not listening.done():
        # This raises the error that kept the node from listening.
        running.result()
    bus = await stack.enter_async_context(opened(Connection(await listening)))
    await bus.wait_for_service("dcm")
    return bus


async def _wait_until_online(node: HostedNode, request: Awaitable[Any]) -> None:
    """Await a request, then wait until it has brought a node online."""
    async with node.bus.subscribe("dcm.state") as states:
        await request
        async for event in states:
            if event.body["state"] == "online":
                return
            if event.body["state"] == "failed":
                raise CoveyError(f"{node.name} failed to come online: {event.body['reason']}")
