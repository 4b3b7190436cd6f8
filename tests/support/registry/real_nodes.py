"""Nodes for the registry's tests: a real broker and registry component each, with a fake DCM and fake groups."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
from covey.bus.messages import NodeInfo, Peer
from covey.bus.rpc.client import Client, connect
from covey.bus.rpc.component_context import ComponentContext, Local
from covey.bus.server.broker import Broker, BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.transport.keys import Keys
from covey.components.interfaces.groups import GroupMember, GroupPosition, JoinResult
from covey.components.registry import administration, create
from covey.components.registry.service import main
from covey.components.registry.settings import Settings
from covey.errors import CoveyError

from support.nodes.local import make_local
from support.nodes.with_fake_dcm import free_port

CLUSTER = "c-1"
NODE = {"number": 1, "name": "n1", "id": "id-1", "definition_id": "d", "addresses": ["127.1.0.1/16"], "port": 1}


class FakeContext(ComponentContext):
    """A component context that stands in for the DCM, and records boot steps and ready functions."""

    def __init__(self, bus: Client, local: Local) -> None:
        super().__init__("registry", bus, local)
        self.steps: list[tuple[int, str, str]] = []
        self.functions: list[str] = []
        self.changed = asyncio.Event()

    async def refresh(self) -> Local:
        return self.local

    async def step(self, number: int, event: str, how: str = "done") -> None:
        self.steps.append((number, event, how))
        self.changed.set()

    async def need(self, function: str) -> None:
        assert function == "groups"

    async def ready(self, *functions: str) -> None:
        self.functions += functions
        self.changed.set()

    async def wait_for(self, function: str) -> None:
        while function not in self.functions:
            self.changed.clear()
            await self.changed.wait()


class FakeGroups:
    """Group Services that accept every join."""

    def __init__(self) -> None:
        self.joined: list[str] = []

    async def join(self, *, group: str) -> JoinResult:
        self.joined.append(group)
        member = GroupMember(1, "boot", "registry", joined=1)
        return JoinResult(group, 1, 1, 1, member, (member,), None, (1, 0, 0))

    async def leave(self, *, group: str) -> GroupPosition:
        self.joined.remove(group)
        return GroupPosition(group, 2, 2)


class Node:
    """A broker, a test client, and a registry component that can be started and stopped."""

    def __init__(self, directory: Path, number: int, broker: Broker, bus: Client) -> None:
        self.directory, self.number, self.broker, self.bus = directory, number, broker, bus
        self.nodes: dict[int, dict[str, Any]] = {}  # In the form of the local configuration.
        self.security = {"mode": "open", "key": ""}
        self.registry: dict[str, Any] | None = None  # The node file's `registry` section.
        self.context: FakeContext | None = None
        self._task: asyncio.Task[None] | None = None

    async def start(self, **lists: tuple[int, ...]) -> FakeContext:
        """Start the component; `servers`, `learners` and `stopped` are what the local configuration lists."""
        paths = {"state_dir": str(self.directory), "folder": str(self.directory / CLUSTER)}
        settings = {"security": self.security, "registry": self.registry}
        local = make_local(
            self.number, **paths, **lists, cluster_id=CLUSTER, node_id="id", nodes=self.nodes, settings=settings
        )
        ready: asyncio.Future[FakeContext] = asyncio.get_running_loop().create_future()

        async def run() -> None:
            async with connect(endpoint=self.broker.endpoint, name="registry", component=True) as bus:
                context = FakeContext(bus, local)
                ready.set_result(context)
                await main(context)

        self._task = asyncio.create_task(run())
        self.context = await ready
        return self.context

    async def stop(self) -> None:
        assert self._task
        self._task.cancel()
        with suppress(asyncio.CancelledError):
            await self._task

    async def update_servers(self, servers: dict[str, Any]) -> None:
        """Update the local configuration's server list, as the DCM does when it changes."""
        assert self.context
        server_lists = {name: tuple(servers.get(name, ())) for name in ("servers", "learners", "stopped")}
        self.context.local = msgspec.structs.replace(self.context.local, **server_lists)
        await self.bus.publish("dcm.local", {"servers": servers})

    async def update_nodes(self, nodes: dict[int, dict[str, Any]]) -> None:
        """Update the nodes of the local configuration and of the broker, as the DCM does."""
        self.nodes = nodes
        self.configure_broker()
        if self.context:
            self.context.local = msgspec.structs.replace(self.context.local, nodes=nodes)
            await self.bus.publish("dcm.local", {})

    def configure_broker(self) -> None:
        """Tell the broker who this node is, and where the others are."""
        number = self.number
        peers = {
            other: Peer(definition["name"], (f"127.1.0.{other}:{definition['port']}",), definition["key"])
            for other, definition in self.nodes.items()
            if other != number
        }
        self.broker.configure(NodeInfo(number, f"n{number}", f"id{number}", CLUSTER, "blue", "boot"), peers)

    async def wait_for_exit(self) -> BaseException | None:
        assert self._task
        await asyncio.wait([self._task])
        return self._task.exception()


def node_definitions(port: int, count: int, keys: dict[int, Keys] | None = None) -> dict[int, dict[str, Any]]:
    """Return node definitions in the form of the local configuration."""
    return {
        number: {
            "number": number,
            "name": f"n{number}",
            "id": f"id{number}",
            "definition_id": f"d{number}",
            "addresses": [f"127.1.0.{number}/16"],
            "port": port,
            "key": keys[number].public if keys else "",
        }
        for number in range(1, count + 1)
    }


@asynccontextmanager
async def running_node(
    directory: Path, number: int, port: int, count: int = 2, keys: dict[int, Keys] | None = None
) -> AsyncIterator[Node]:
    state = directory / f"n{number}"
    settings = BrokerSettings(f"{state}/run", (f"127.1.0.{number}/16",), port, keys=keys[number] if keys else None)
    async with (
        run_broker(settings) as (broker, _),
        connect(endpoint=broker.endpoint, name="tester", component=True) as bus,
    ):
        node = Node(state, number, broker, bus)
        await node.update_nodes(node_definitions(port, count, keys))
        if keys:
            node.security = {"mode": "curve", "key": str(write_key_file(directory, number, keys[number]))}
        try:
            yield node
        finally:
            if node._task and not node._task.done():
                await node.stop()


def write_key_file(directory: Path, number: int, keys: Keys) -> Path:
    """Write a node's key file."""
    path = directory / f"n{number}.key"
    path.write_text(f"public: {keys.public}\nsecret: {keys.secret}\n")
    path.chmod(0o600)
    return path


@asynccontextmanager
async def server_and_client(directory: Path) -> AsyncIterator[tuple[Node, Node, FakeGroups]]:
    """Yield node 1, which is the registry server, node 2, which is not, and the groups."""
    port, groups = free_port(), FakeGroups()
    create(directory / "n1" / CLUSTER, cluster_id=CLUSTER, cluster_name="blue", node=NODE, servers=[1])
    async with running_node(directory, 1, port) as server, running_node(directory, 2, port) as client:
        connection = connect(endpoint=server.broker.endpoint, name="groups", component=True)
        async with connection as bus, bus.serve("groups", {"join": groups.join}):
            yield server, client, groups


class Servers:
    """Three nodes, of which the first bootstraps the registry."""

    def __init__(self, nodes: list[Node], groups: FakeGroups) -> None:
        self.nodes, self.groups = nodes, groups

    def __getitem__(self, number: int) -> Node:
        return self.nodes[number - 1]

    async def start_all(self) -> None:
        """Start the three, and make the other two registry servers."""
        for node in self.nodes:
            await (await node.start()).wait_for("registry.writes")
        for number in (2, 3):
            await self[1].bus.call("registry", "put", key=f"/nodes/{number}", value={"number": number})
            await self.change_servers("define_server", number)
            await self.wait_for_voters(number)

    async def change_servers(self, method: str, server: int, by: int = 1) -> Any:
        """Make a membership change through node `by`."""
        result = await self[by].bus.call("registry", method, server=server, timeout=20.0)
        await self.publish_server_list(by)
        return result

    async def wait_for_status(self, by: int, condition: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
        """Wait until a node's `registry status` satisfies a condition, and return it."""
        while True:
            with suppress(CoveyError):
                status: dict[str, Any] = await self[by].bus.call("registry", "status")
                if condition(status):
                    return status
            await asyncio.sleep(0.02)

    async def publish_server_list(self, by: int = 1) -> dict[str, Any]:
        """Copy the registry's server list into every node's local configuration."""
        server_list: dict[str, Any] = (await self[by].bus.call("registry", "get", key="/cluster/servers"))["value"]
        for node in self.nodes:
            await node.update_servers(server_list)
        return server_list

    async def wait_for_voters(self, *numbers: int, by: int = 1) -> dict[str, Any]:
        """Wait until these servers vote; return the registry's status."""

        def all_vote(status: dict[str, Any]) -> bool:
            states = {server["number"]: server["state"] for server in status["servers"]}
            return all(states.get(number) in ("primary", "follower") for number in numbers)

        status = await self.wait_for_status(by, all_vote)
        await self.publish_server_list(by)
        return status


@asynccontextmanager
async def three_nodes(
    directory: Path, curve: bool = False, registry: dict[str, Any] | None = None, election_seconds: float = 6.0
) -> AsyncIterator[Servers]:
    """Yield three nodes with fake groups. `start_all` starts their registries.

    The election timeout is long, because a pause of this process silences the primary too.
    """
    port, groups = free_port(), FakeGroups()
    keys = {number: Keys.make() for number in (1, 2, 3)} if curve else None
    bootstrap_arguments = {"cluster_id": CLUSTER, "cluster_name": "blue", "node": NODE, "others": {}}
    await asyncio.to_thread(administration.create, directory / "n1" / CLUSTER, registry, **bootstrap_arguments)
    async with AsyncExitStack() as stack:
        settings = partial(Settings, min_election_seconds=election_seconds, max_election_seconds=election_seconds + 1)
        stack.enter_context(patch("covey.components.registry.runtime.server.Settings", settings))
        nodes = []
        for number in (1, 2, 3):
            node = await stack.enter_async_context(running_node(directory, number, port, 3, keys))
            connection = connect(endpoint=node.broker.endpoint, name="groups", component=True)
            bus = await stack.enter_async_context(connection)
            methods = {"join": groups.join, "leave": groups.leave}
            await stack.enter_async_context(bus.serve("groups", methods))
            node.registry = registry
            nodes.append(node)
        yield Servers(nodes, groups)
