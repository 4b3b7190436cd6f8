"""Headers follow a request through the components to a controller, and appear in no other traffic of three nodes."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import covey
import pytest
from covey.bus.capture.record import Record
from covey.bus.server.interface import call_broker
from covey.testing import Cluster, running_cluster
from support.nodes.fake_packages import put_package

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("header_inheritance")]

CODE = """\
import covey


class Shelf(covey.Controller):
    def __init__(self):
        self.found = {("Box", "first"): "", ("Crate", "first"): ""}

    def describe(self):
        text = {"type": "string", "kind": "persistent"}
        load = {"type": "uint32", "kind": "dynamic"}
        attributes = {"Name": text, "Label": text | {"writable": True}, "Load": load}
        box = {"version": 1, "key": ["Name"], "attributes": attributes, "actions": {"Open": {}}}
        return {"covey": 5, "classes": {"Box": box, "Crate": box | {"scope": "cluster"}}}

    def discover(self):
        return [covey.Found(cls, key={"Name": name}, Label=label) for (cls, name), label in self.found.items()]

    def read(self, resource):
        return {"Load": len(resource.headers)}

    def _report(self, resource):
        with covey.connect_sync(state=self.node.state) as bus:
            bus.call("witness", "note", node=1, seen=dict(resource.headers))

    def set(self, resource, values):
        self._report(resource)
        self.found[resource.class_name, resource.key["Name"]] = values["Label"]

    def define(self, resource, values):
        self.set(resource, values)

    def undefine(self, resource):
        self._report(resource)
        del self.found[resource.class_name, resource.key["Name"]]

    def run(self, resource, action, arguments):
        covey.progress("opening")
        self._report(resource)
"""

MARKER = {"marker": "1"}


class Witness:
    """Collects the headers that the controller has read, after comparing them with those that its call inherited."""

    def __init__(self) -> None:
        self.seen: asyncio.Queue[dict[str, str]] = asyncio.Queue()

    @covey.verb()
    async def note(self, request: covey.Request, *, seen: dict[str, str]) -> None:
        assert request.headers == seen
        self.seen.put_nowait(seen)

    async def take(self, count: int) -> list[dict[str, str]]:
        async with asyncio.timeout(60):
            return [await self.seen.get() for _ in range(count)]


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """The nodes are inline, because a context can then also leak from one component into another."""
    site = tmp_path_factory.mktemp("shelf")
    put_package(site, "covey-shelf", {"shelf/__init__.py": CODE}, {"shelf": "shelf:Shelf"})
    with running_cluster(3, isolation="inline", environment={"PYTHONPATH": str(site)}) as nodes:
        nodes.wait_ready()
        yield nodes


@pytest.fixture
async def witness(lab: Cluster) -> AsyncIterator[Witness]:
    service = Witness()
    async with lab[1].connect() as bus, bus.serve("witness", service):
        yield service


@asynccontextmanager
async def capturing(lab: Cluster) -> AsyncIterator[list[Record]]:
    """Yield a list that has the traffic of all nodes once the block has ended."""
    records: list[Record] = []
    async with AsyncExitStack() as stack:
        brokers = [call_broker(await stack.enter_async_context(node.connect())) for node in lab]
        taps = [await broker.tap_attach(payload=True, lease=120) for broker in brokers]
        yield records
        ended_at = time.time()
        for broker, attached in zip(brokers, taps, strict=True):
            while batch := (await broker.tap_next(tap=attached.tap, wait=0)).records:
                records += batch
                if batch[-1].at > ended_at:
                    break
            await broker.tap_detach(tap=attached.tap)
    assert not any(record.lost for record in records)


async def change_in_five_ways(bus: covey.Connection, cls: str, node: int | None) -> None:
    await bus.resources.define(cls, {"Name": "new", "Label": "a"}, node=node)
    await bus.resources.set(cls, "new", {"Label": "b"}, node=node)
    await bus.call("resources", "run", cls=cls, key="new", of_node=node, action="Open", detach=True)
    await bus.resources.run(cls, "new", "Open", node=node)
    await bus.resources.undefine(cls, "new", node=node)


async def with_headers(headers: dict[str, str], call: Awaitable[Any]) -> None:
    with covey.headers(headers):
        await call


@pytest.mark.parametrize(("cls", "node"), [("Box", 2), ("Crate", None)])
@pytest.mark.parametrize("caller", [1, 2])
async def test_every_change_brings_its_headers_to_the_controller(
    lab: Cluster, witness: Witness, caller: int, cls: str, node: int | None
) -> None:
    async with lab[caller].connect() as bus:
        await with_headers(MARKER, change_in_five_ways(bus, cls, node))
    assert await witness.take(5) == [MARKER] * 5


async def test_queued_actions_with_one_cause_keep_their_own_headers(lab: Cluster, witness: Witness) -> None:
    sent = [{"number": str(number)} if number % 3 else {} for number in range(12)]
    action = {"cls": "Box", "key": "first", "of_node": 3, "action": "Open"}
    async with lab[2].connect() as bus:
        await asyncio.gather(
            *(with_headers(each, bus.call("resources", "run", action, cause="one", timeout=60)) for each in sent)
        )
    assert sorted(await witness.take(len(sent)), key=str) == sorted(sent, key=str)


async def test_each_forwarded_write_of_a_batch_has_its_own_headers(lab: Cluster) -> None:
    sent = [{"number": "0"}, {}, {"number": "2"}]
    async with capturing(lab) as records:
        for node in lab:
            async with node.connect() as bus:
                calls = [bus.call("registry", "put", key="/app/a", value=1, cause=json.dumps(each)) for each in sent]
                await asyncio.gather(*map(with_headers, sent, calls, strict=True))
    writes = [each for each in records if each.kind == "request" and each.topic == "registry.txn"]
    forwarded = [each for each in writes if each.cause.startswith("{")]
    assert {each.cause for each in forwarded} == set(map(json.dumps, sent))
    assert all(each.headers == json.loads(each.cause) for each in forwarded)


async def test_no_traffic_of_coveys_own_has_the_headers_of_a_request(lab: Cluster, witness: Witness) -> None:
    declared = "{covey: 1, resources: {kept: {class: Box, values: {Name: kept, Label: c}}}}"
    async with capturing(lab) as records, lab[2].connect() as bus:
        with covey.headers(MARKER):
            await change_in_five_ways(bus, "Box", 3)
            await change_in_five_ways(bus, "Crate", None)
            await bus.resources.ls("Box", fresh=True)
            await bus.call("resources", "refresh")
            await bus.registry.put("/app/brief", 1, ttl=5)
            await bus.registry.get("/app/brief")
            async with bus.lock("door"), bus.group("team") as group:
                await group.broadcast("hello")
            for method in ("cluster_status", "cluster_drift", "node_ls", "plugins", "reload"):
                await bus.call("dcm", method, timeout=60)
            await bus.call("dcm", "cluster_apply", text=declared, timeout=60)
        # Each node defines the declared resource by itself.
        assert await witness.take(13) == [MARKER] * 10 + [{}] * 3

    marked = [each for each in records if each.headers]
    assert {each.kind for each in marked} == {"request"}
    passed_on = [each for each in marked if each.source != f"{bus.name}@2"]
    registry_calls = {each.cause for each in marked if each not in passed_on and each.topic.startswith("registry.")}
    for each in passed_on:
        if each.topic.startswith("registry."):
            assert each.cause in registry_calls
            assert not each.topic.startswith("registry.message")
    assert {each.topic for each in passed_on if not each.topic.startswith("registry.")} == {
        "resources.change_local",
        "resources.detach_local",
        "controller.shelf.define",
        "controller.shelf.set",
        "controller.shelf.action",
        "controller.shelf.undefine",
        "witness.note",
    }


async def test_the_resource_commands_send_headers(lab: Cluster, witness: Witness) -> None:
    for words in ("define Box Name=cli Label=a", "set Box cli Label=b", "run Box cli Open", "undefine Box cli --yes"):
        result = await asyncio.to_thread(lab[1].covey, "resource", *words.split(), "--header", "marker=1")
        assert result.code == 0, result.err
        assert await witness.take(1) == [MARKER]
