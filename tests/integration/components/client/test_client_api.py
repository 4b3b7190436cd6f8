"""The client API against real brokers: node names, discovery, workers, models and handler signatures."""

import asyncio
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import date
from functools import partial
from pathlib import Path
from typing import Any

import covey
import pytest
from covey import errors
from covey.bus.server.routing import locator
from pydantic import BaseModel, Field, SecretStr, field_validator
from support.bus.brokers import cluster
from support.waiting import wait_until

Bus = covey.Connection


@pytest.fixture
async def nodes(folder: Path, request: pytest.FixtureRequest) -> AsyncIterator[list[Bus]]:
    """Connections to as many nodes as the test has fixtures for."""
    running = max(number for number, name in enumerate(("bus", "second", "third"), 1) if name in request.fixturenames)
    async with cluster(folder, running) as buses:
        yield buses


@pytest.fixture
def bus(nodes: list[Bus]) -> Bus:
    return nodes[0]


@pytest.fixture
def second(nodes: list[Bus]) -> Bus:
    return nodes[1]


@pytest.fixture
def third(nodes: list[Bus]) -> Bus:
    return nodes[2]


@pytest.fixture(autouse=True)
def _long_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locator, "CACHE_SECONDS", 60.0)


def jobs(worker: str, handled: list[int]) -> dict[str, Any]:
    def run(job: int = 0) -> str:
        handled.append(job)
        return worker

    return {"run": run}


async def test_call_and_send_by_node_name(bus: Bus, second: Bus) -> None:
    handled: list[int] = []
    async with bus.serve("jobs", jobs("one", [])), second.serve("jobs", jobs("two", handled)):
        await bus.send("jobs", "run", {"job": 1}, node="n2")
        assert await bus.call("jobs", "run", job=2, node="n2") == "two"
        assert handled == [1, 2]
        assert await bus.call("jobs", "run", node="n1") == "one"
        with pytest.raises(errors.UnknownNode, match="n9"):
            await bus.call("jobs", "run", node="n9")


async def test_subscribe_by_node_name(bus: Bus, second: Bus) -> None:
    async with bus.subscribe("app.*", node="n2") as remote, bus.subscribe("app.*", node="n1") as local:
        await bus.publish("app.x", 1)
        await second.publish("app.x", 2)
        assert [(await anext(local)).body, (await anext(remote)).body] == [1, 2]
    unknown = bus.subscribe("app.*", node="n9")
    await bus.call("bus", "ping")  # The rejection arrives before the first read.
    with pytest.raises(errors.UnknownNode, match="n9"):
        await anext(unknown)
    with pytest.raises(errors.UsageError, match="any"):
        bus.subscribe("app.*", node="any")


async def test_any_runs_each_request_once_and_prefers_the_local_node(bus: Bus, second: Bus, third: Bus) -> None:
    handled: list[int] = []
    async with second.serve("jobs", jobs("two", handled)), third.serve("jobs", jobs("three", handled)):
        await bus.send("jobs", "run", job=0, node="any")
        await asyncio.gather(*(bus.call("jobs", "run", job=job, node="any") for job in range(1, 250)))
        assert handled == list(range(250))
        async with bus.serve("jobs", jobs("one", handled)):
            assert await bus.call("jobs", "run", node="any") == "one"


async def test_any_follows_a_service_that_moves(bus: Bus, second: Bus, third: Bus) -> None:
    handled: list[int] = []
    for provider in (second, third):
        async with provider.serve("jobs", jobs(provider.node.name, handled)):
            calls = (bus.call("jobs", "run", job=job, node="any", timeout=10 + job) for job in (1, 2))
            assert await asyncio.gather(*calls) == [provider.node.name] * 2
        await provider.call("bus", "ping")
    assert handled == [1, 2, 1, 2]
    with pytest.raises(errors.NoService, match="any reachable node"):
        await bus.call("jobs", "run", node="any")


async def test_a_tap_pairs_a_redirected_request_with_its_real_response(bus: Bus, second: Bus, third: Bus) -> None:
    tap = (await bus.call("bus", "tap_attach", filter='topic == "jobs.run"', pairs=True))["tap"]
    for provider in (second, third):
        async with provider.serve("jobs", jobs(provider.node.name, [])):
            await bus.call("jobs", "run", node="any")
        await provider.call("bus", "ping")
    records = (await bus.call("bus", "tap_detach", tap=tap))["records"]
    assert [record["kind"] for record in records] == ["request", "reply"] * 2


async def test_any_never_repeats_a_request_that_reached_a_handler(bus: Bus, second: Bus, third: Bus) -> None:
    started: asyncio.Queue[bool] = asyncio.Queue()

    async def run(hang: bool) -> None:
        started.put_nowait(hang)
        await (asyncio.Event().wait() if hang else second.call("missing", "ping"))

    async with second.serve("jobs", {"run": run}):
        await bus.call("jobs", "ping", node="any")
        async with third.serve("jobs", {"run": run}):
            with pytest.raises(errors.UpstreamError, match="missing"):
                await bus.call("jobs", "run", hang=False, node="any")
            call = asyncio.create_task(bus.call("jobs", "run", hang=True, node="any"))
            assert [await started.get(), await started.get()] == [False, True]
            await second.close()
            with pytest.raises(errors.ServiceDied):
                await call
            assert started.empty()


async def test_any_skips_a_node_that_is_down_and_names_it_in_the_hint(bus: Bus, second: Bus) -> None:
    async with second.serve("jobs", jobs("two", [])):
        assert await bus.call("jobs", "run", node="any") == "two"
    with pytest.raises(errors.NoService) as caught:
        await bus.call("missing", "run", node="any")
    assert caught.value.hint == "no response from node n3"


async def test_shared_workers_take_turns(folder: Path) -> None:
    handled: list[int] = []
    async with cluster(folder, 2) as (a, remote), covey.connect(folder / "1") as b:
        for a_shares, b_shares in ((True, False), (False, True)):
            async with a.serve("jobs", {}, shared=a_shares):
                with pytest.raises(errors.NameTaken):
                    await b.serve("jobs", {}, shared=b_shares).__aenter__()
        async with a.serve("jobs", jobs("a", handled), shared=True), b.serve("jobs", jobs("b", handled), shared=True):
            for caller in (a, remote):
                handled.clear()
                workers = await asyncio.gather(*(caller.call("jobs", "run", job=n, node=1) for n in range(10)))
                assert (Counter(workers), sorted(handled)) == ({"a": 5, "b": 5}, list(range(10)))
            async with a.subscribe("bus.party") as events:
                await b.close()
                while (await anext(events)).body["state"] != "gone":
                    pass
            assert [await a.call("jobs", "run") for _ in range(2)] == ["a", "a"]
        with pytest.raises(errors.NoService):
            await a.call("jobs", "run")


async def test_serving_a_name_twice_keeps_the_first(bus: Bus) -> None:
    async with bus.serve("jobs", jobs("first", [])):
        with pytest.raises(errors.NameTaken):
            await bus.serve("jobs", jobs("second", [])).__aenter__()
        assert await bus.call("jobs", "run") == "first"


class Item(BaseModel):
    count: int = Field(gt=0, alias="Count")


class Order(BaseModel):
    items: list[Item]
    due: date
    path: Path
    blob: bytes


class Login(BaseModel):
    password: SecretStr


class Buggy(BaseModel):
    value: int

    @field_validator("value")
    @classmethod
    def _check(cls, value: int) -> int:
        raise KeyError(value)


ORDER = Order(items=[Item(Count=2)], due=date(2030, 1, 2), path=Path("/a"), blob=b"\xff")


async def test_models_as_arguments_results_and_events(bus: Bus) -> None:
    def address(order: Order, extra: list[Item] | None = None) -> Order:
        assert (order, extra) == (ORDER, ORDER.items)
        return order

    async with bus.serve("shop", {"place": address, "echo": lambda **all: all}), bus.subscribe("order") as events:
        assert Order.model_validate(await bus.call("shop", "place", order=ORDER, extra=ORDER.items)) == ORDER
        assert await bus.call("shop", "echo", Item(Count=3)) == {"Count": 3}
        for _ in range(2):
            await bus.publish("order", ORDER)
        assert [Order.model_validate((await anext(events)).body) for _ in range(2)] == [ORDER] * 2
        described = next(item for item in await bus.call("shop", "describe") if item["verb"] == "place")
        assert "due" in described["arguments"]["properties"]["order"]["properties"]


async def test_invalid_models_are_rejected_without_revealing_their_input(bus: Bus) -> None:
    def take(item: Item | None = None, buggy: Buggy | None = None) -> str:
        return "ok"

    async with bus.serve("shop", {"take": take}):
        calls = (bus.call("shop", "take", entry) for entry in ({"item": {"Count": -77}}, {"buggy": {"value": 1}}, {}))
        invalid, bug, valid = await asyncio.gather(*calls, return_exceptions=True)
        assert isinstance(invalid, errors.BadArguments)
        assert "Count: Input should be greater than 0" in invalid.message and "77" not in invalid.message
        assert (type(bug), valid) == (errors.InternalError, "ok")
        with pytest.raises(errors.UsageError, match="SecretStr"):
            await bus.call("registry", "put", key="/app/login", value=Login(password=SecretStr("x")))


@pytest.mark.slow
def test_the_client_does_not_import_pydantic() -> None:
    code = "import sys, covey; covey.connect; sys.exit('pydantic' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


async def test_partials_and_callable_objects(bus: Bus) -> None:
    @covey.verb(covey.Role.ADMIN)
    async def read(prefix: str, root: str, request: covey.Request, name: str, **more: Any) -> str:
        """Read a file."""
        return f"{prefix}{root}/{name} for {request.service}"

    class Double:
        def __call__(self, value: int) -> int:
            return 2 * value

    async with bus.serve("files", {"read": partial(read, ">", root="/srv"), "double": Double()}):
        assert await bus.call("files", "read", name="a") == f">/srv/a for {bus.name}"
        assert await bus.call("files", "double", value=2) == 4
        for arguments in ({"name": 1}, {"name": "a", "root": "/"}):
            with pytest.raises(errors.BadArguments):
                await bus.call("files", "read", arguments)
        described = (await bus.call("files", "describe"))[-1]
        assert (described["role"], described["summary"]) == ("admin", "Read a file.")


async def test_arguments_named_like_call_options(bus: Bus) -> None:
    def run(timeout: int = 0, arguments: int = 0, keywords: int = 0) -> list[int]:
        return [timeout, arguments, keywords]

    async with AsyncExitStack() as stack:
        with pytest.warns(UserWarning, match="argument 'timeout' of jobs.run"):
            await stack.enter_async_context(bus.serve("jobs", {"run": run}))
        assert await bus.call("jobs", "run", {"timeout": 1}, arguments=2, keywords=3, timeout=9) == [1, 2, 3]
        with pytest.raises(errors.UsageError, match="mapping"):
            await bus.call("jobs", "run", [1])


async def test_a_call_without_a_timeout_gets_the_maximum(bus: Bus, second: Bus) -> None:
    async with second.serve("jobs", {"budget": lambda request: request.budget}):
        await bus.wait_for_service("jobs", node="any", timeout=None)
        assert await bus.call("jobs", "budget", node=2, timeout=None) == 24 * 3600


async def test_a_subscription_loses_no_event_to_a_timeout(bus: Bus) -> None:
    """Middleware holds the first event back, so that the timeout expires while the others wait in the queue."""
    gate = asyncio.Event()

    class Gate(covey.Middleware):
        @asynccontextmanager
        async def incoming(self, message: covey.Message) -> AsyncIterator[None]:
            await gate.wait()
            yield

    bus.middleware = [Gate()]
    async with bus.subscribe("job.*") as events:
        with pytest.raises(covey.Timeout, match="no event within 0 s"):
            await events.get(timeout=0)
        for number in range(3):
            await bus.publish(f"job.{number}", number)
        await wait_until(lambda: events.backlog == 3)
        with pytest.raises(covey.Timeout):
            await events.get(timeout=0)
        gate.set()
        assert [(await events.get(timeout=10)).body for _ in range(3)] == [0, 1, 2]
    with pytest.raises(StopAsyncIteration):
        await events.get()
