"""Liveness on real brokers and a real registry: joins, a silent node, a graceful leave and access control."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import msgspec
import pytest
from covey import errors
from covey.bus.rpc.client import Client, connect
from covey.components.liveness import service as liveness_service
from covey.components.liveness.messages import Removed
from covey.components.registry import service as registry_service
from support.nodes.with_fake_dcm import Mains, Node, free_port
from support.nodes.with_fake_dcm import node as run_node
from support.waiting import wait_until

INTERVAL = 0.2
MAINS: Mains = {
    "registry": registry_service.main,
    "liveness": liveness_service.main,
}


@asynccontextmanager
async def cluster(folder: Path, count: int) -> AsyncIterator[list[Node]]:
    port, numbers, settings = free_port(), range(1, count + 1), {"liveness": {"interval": INTERVAL}}
    async with AsyncExitStack() as stack:
        contexts = [run_node(folder, number, port, set(numbers) - {number}, MAINS, settings) for number in numbers]
        nodes = [await stack.enter_async_context(context) for context in contexts]
        for node in nodes:
            await node.until("liveness")
        yield nodes


@asynccontextmanager
async def client(node: Node, name: str = "") -> AsyncIterator[Client]:
    async with connect(endpoint=node.broker.endpoint, name=name, component=bool(name)) as bus:
        yield bus


async def wait_for_view(nodes: list[Node], numbers: list[int], state: str = "") -> list[int]:
    """Wait until all nodes hold the same view with these members, optionally in one state, and return its id."""

    async def agreed_view_id() -> list[int] | None:
        views = []
        for node in nodes:
            async with client(node) as bus:
                views.append((await bus.call("liveness", "status"))["view"])
        members = [member["number"] for member in views[0]["members"] if state in ("", member["state"])]
        return views[0]["id"] if members == numbers and all(view == views[0] for view in views) else None

    return await wait_until(agreed_view_id, f"a view of {numbers}")


async def test_nodes_join_in_boot_step_order_and_go_online_when_configured(folder: Path) -> None:
    async with cluster(folder, 3) as nodes:
        for node in nodes:
            assert [step for step in node.steps if step in (8, 10, 11)] == [8, 10, 11]
        await wait_for_view(nodes, [1, 2, 3], "pending online")
        for node in nodes:
            async with client(node, "dcm-2") as bus:
                response = await bus.call("liveness", "configured")
                assert (await bus.call("liveness", "status"))["view"]["id"] == response["view"]
        await wait_for_view(nodes, [1, 2, 3], "online")
        views = []
        for node in nodes:
            async with client(node) as bus:
                views.append(await bus.call("liveness", "views", last=100))
        assert views[0] == views[1] == views[2]
        assert all(view["at"].startswith("20") for view in views[0])
        joined = [number for view in views[0] for number in view["joined"]]
        assert sorted(joined) == [1, 2, 3]


@pytest.mark.slow
async def test_a_silent_node_is_removed_and_an_event_reports_it(folder: Path) -> None:
    async with cluster(folder, 3) as nodes:
        await wait_for_view(nodes, [1, 2, 3])
        async with client(nodes[1]) as bus, bus.subscribe("liveness.view") as events:
            await nodes[2].stop("liveness")
            async for event in events:
                if event.body["left"]:
                    break
            assert [m["number"] for m in event.body["left"]] == [3]
            assert [m["number"] for m in event.body["members"]] == [1, 2] and event.body["quorate"]
        await wait_for_view(nodes[:2], [1, 2])
        nodes[2].start("liveness")
        async with client(nodes[2]) as bus, bus.subscribe("liveness.*") as events:
            async for event in events:  # The removed boot id is notified for as long as it tries to join.
                if event.topic == "liveness.removed":
                    break
            assert event.body["boot_id"] == "b3"


@pytest.mark.slow
async def test_a_node_can_leave_after_unknown_messages_and_a_restart_of_the_leaders_process(folder: Path) -> None:
    async with cluster(folder, 2) as nodes:
        first = await wait_for_view(nodes, [1, 2])
        for unknown in ({"type": "Prophecy"}, {"type": "Join", "boot_id": 7}, 5):  # Another version might send these.
            await nodes[1].buses["liveness"].call("liveness", "message", node=1, body=msgspec.msgpack.encode(unknown))
        async with client(nodes[0]) as bus:
            status = await bus.call("liveness", "status")
        assert status["not_understood"] == {"2": 3} and status["view"]["id"] == first
        await nodes[0].stop("liveness")
        nodes[0].start("liveness")
        async with client(nodes[1], "dcm-2") as bus:
            response = await bus.call("liveness", "leave")
        assert response["view"][1] == first[1] + 1
        assert await wait_for_view(nodes[:1], [1]) == response["view"]


async def test_an_unknown_network_and_a_message_from_another_service_are_refused(folder: Path) -> None:
    async with cluster(folder, 1) as nodes:
        async with client(nodes[0]) as bus:
            assert await bus.call("liveness", "paths", network="default") == []
            with pytest.raises(errors.NotFound, match="unknown network 'east'"):
                await bus.call("liveness", "paths", network="east")
        async with client(nodes[0], "groups") as bus:
            forged = msgspec.msgpack.encode(Removed("b1", (9, 9)))
            with pytest.raises(errors.Denied, match="reserved for the liveness service"):
                await bus.call("liveness", "message", body=forged)
            assert (await bus.call("liveness", "status"))["state"] == "member"
