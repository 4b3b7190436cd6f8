"""What `wait_for_ready` waits for, for how long, and what it leaves alone."""

import asyncio
from contextlib import contextmanager

import covey
import pytest
from covey.bus.messages import NodeInfo
from covey.bus.rpc.header_context import housekeeping
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.errors import declined
from support.bus.local_broker import break_connection, hold_reconnect, local
from support.waiting import wait_until

__all__ = ["local"]  # a fixture


@pytest.fixture
async def bus(local):
    async with covey.connect(local.folder, wait_for_ready=True) as connection:
        yield connection


async def start(bus, operation):
    """Return the task of an operation, once the broker has refused what it has sent."""
    task = asyncio.create_task(operation)
    for _ in range(2):
        await bus.call("bus", "ping")
    assert not task.done()
    return task


async def test_a_call_waits_for_its_service_and_passes_middleware_once(local, bus):
    class Recorder(covey.Middleware):
        @contextmanager
        def outgoing(self, message):
            topics.append(message.topic)
            yield

    topics = []
    bus.middleware = [Recorder()]
    with covey.headers({"tenant": "a"}):
        call = await start(local.bus, bus.call("shop", "whose", timeout=None))
    async with local.bus.serve("shop", {"whose": lambda request: request.headers}):
        assert await call == {"tenant": "a"}
    assert topics == ["shop.whose"]


async def test_calls_sends_and_events_wait_for_the_connection(local, bus):
    def put(n):
        received.append(n)

    received = []
    async with local.bus.serve("shop", {"put": put}), local.bus.subscribe("news") as events:
        reconnection = hold_reconnect(bus)
        break_connection(bus)
        await wait_until(lambda: bus._disconnected)
        operations = bus.call("shop", "put", n=1), bus.send("shop", "put", n=2), bus.publish("news", 3)
        tasks = [await start(local.bus, operation) for operation in operations]
        reconnection.set()
        await asyncio.gather(*tasks)
        await bus.call("shop", "ping")
        assert (sorted(received), (await anext(events)).body) == ([1, 2], 3)


async def test_the_timeout_raises_the_last_refusal(bus):
    now = asyncio.get_running_loop().time
    for operation in (bus.call("shop", "order", timeout=0.3), bus.registry.get("/app/a", timeout=0.3)):
        started_at = now()
        with pytest.raises(covey.NoService) as caught:
            await operation
        assert now() - started_at >= 0.29
        assert not caught.value.may_have_run


async def test_a_handlers_deadline_raises_the_last_refusal(bus):
    async with bus.serve("shop", {"order": lambda: bus.call("stock", "reserve", timeout=None)}):
        with pytest.raises(covey.UpstreamError) as caught:
            await bus.call("shop", "order", timeout=0.5)
    assert (type(caught.value.cause), caught.value.is_transient) == (covey.NoService, True)


async def test_neither_a_call_that_ran_nor_a_lasting_error_is_repeated(bus):
    def order():
        runs.append(1)
        raise covey.Overloaded("no")

    runs = []
    async with bus.serve("shop", {"order": order}):
        with pytest.raises(covey.Overloaded):
            await bus.call("shop", "order", timeout=None)
        with pytest.raises(covey.NoVerb):
            await bus.call("shop", "other", timeout=None)
    assert runs == [1]


async def test_a_handler_does_not_pass_on_that_its_own_call_was_declined(bus):
    def write():
        raise declined(covey.NoQuorum("no"))

    async def order():
        runs.append(1)
        await bus.call("store", "write", timeout=0.2)

    runs = []
    async with bus.serve("store", {"write": write}), bus.serve("shop", {"order": order}):
        with pytest.raises(covey.NoQuorum) as caught:
            await bus.call("shop", "order")
    assert (caught.value.may_have_run, runs) == (True, [1])


async def test_closing_ends_the_wait(local, bus):
    call = await start(bus, bus.call("shop", "order", timeout=None))
    await bus.close()
    with pytest.raises(covey.ConnectionLost):
        await call


async def test_coveys_own_calls_do_not_wait(local, bus):
    async def poll():
        with housekeeping():
            await bus.call("shop", "poll")

    async with asyncio.timeout(5):  # Each would wait for 10 s.
        for operation in (poll(), bus.resources.ls("Host"), bus.locks(), bus.group("team").__aenter__()):
            with pytest.raises(covey.NoService):
                await operation


@pytest.mark.parametrize("is_blocking", [False, True])
async def test_connect_waits_for_the_node(folder, caplog, is_blocking):
    options = {"wait_for_ready": True, "cluster": "lab"}

    def blocking_program():
        with covey.connect_sync(folder, **options) as bus:
            return bus.node.cluster_id

    async def program():
        async with covey.connect(folder, **options) as bus:
            return bus.node.cluster_id

    task = asyncio.create_task(asyncio.to_thread(blocking_program) if is_blocking else program())
    await wait_until(lambda: "waiting for the node" in caplog.text)
    async with run_broker(BrokerSettings(f"{folder}/run")) as (broker, _):
        broker.configure(NodeInfo(1, "n", "i", "c1", "lab", "b"), {})
        assert await task == "c1"
    assert caplog.text.count("waiting for the node") == 1


async def test_a_bound_connection_waits_until_the_node_knows_its_cluster(local, caplog):
    async def program():
        async with covey.connect(local.folder, wait_for_ready=True, cluster="lab") as bus:
            return bus.node.cluster_id

    task = asyncio.create_task(program())
    await wait_until(lambda: "does not know the node's cluster" in caplog.text)
    local.broker.configure(NodeInfo(1, "n", "i", "c1", "lab", "b"), {})
    assert await task == "c1"
