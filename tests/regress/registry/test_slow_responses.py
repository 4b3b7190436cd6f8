"""Requests to a server behind a slow line finish, are sent once, and leave room for locks."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from covey.bus.machine import Address, Received
from covey.bus.messages import MAX_CONCURRENT_REQUESTS, Envelope, Kind, NodeInfo, Role
from covey.bus.peers.flows import flow_of
from covey.bus.rpc.binding import ClusterBinding
from covey.bus.rpc.calls.long_polls import MAX_LONG_POLLS, LongPolls
from covey.bus.rpc.services.service import Request
from covey.bus.transport.priorities import Priority, mixed_topic
from covey.bus.virtual_clock import VirtualClockLoop
from covey.components.client.registry.watch import RegistryWatch
from covey.components.management.declared.store.content_store import ContentStore
from covey.components.registry import messages
from covey.components.registry.messages import Caller, Leading, Operation
from covey.components.registry.runtime.forwarding import RequestRouter
from covey.controllers.schema.content import MAX_CONTENT_BYTES, content_reference
from covey.errors import Busy, Overloaded, Timeout

LEADING = Leading(1, 1, "writes", True)
USER = Request("test", 4, Role.ADMIN, budget=10.0)


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        yield runner


class SlowBus:
    """Polls take 0.4 s, except at the `silent` node, and other calls take 5 s."""

    closed = False
    binding = ClusterBinding()
    node = NodeInfo(4, "n4", "id4", "c1", "blue", "boot")

    def __init__(self, result: Any = "result", silent: int = 0) -> None:
        self.result = result
        self.silent = silent
        self.calls: list[tuple[str, int | None]] = []

    async def call(self, _service: str, method: str, /, *_: Any, **options: Any) -> Any:
        if method == "message":
            await asyncio.sleep(60 if options["node"] == self.silent else 0.4)
            return msgspec.msgpack.encode(LEADING)
        self.calls.append((method, options.get("node")))
        await asyncio.sleep(min(options["timeout"], 5))
        if options["timeout"] < 5:
            raise Timeout("no response")
        return self.result


async def forward(bus: Any, requests: list[Any], rpc: Request = USER) -> list[Any]:
    router = RequestRouter(bus, 4, (1, 2, 3), "c1")
    router._driver.feed(Received(Address("registry", 1), LEADING))
    return await asyncio.gather(*(router.execute(request, rpc) for request in requests), return_exceptions=True)


def put(key: str) -> messages.Transact:
    return messages.Transact("", (), (Operation("put", key, 1),))


@pytest.mark.parametrize(
    ("message", "role", "priority"),
    [
        (put("/app/a"), Role.ADMIN, Priority.CALL),
        (messages.Get("/app/a"), Role.LOOK, Priority.CALL),
        (messages.Watch(("/app/locks/a/", "/app/b"), 1, 1.0), Role.LOOK, Priority.CALL),
        (put("/app/a"), Role.COMPONENT, Priority.COMPONENT),
        (put("/app/locks/a/1"), Role.LOOK, Priority.COMPONENT),
        (messages.List("/app/locks/a/"), Role.LOOK, Priority.COMPONENT),
        (messages.GrantLease("", 5.0, Caller()), Role.LOOK, Priority.COMPONENT),
        (messages.RenewLease("1", Caller()), Role.LOOK, Priority.URGENT),
    ],
)
def test_only_users_data_is_forwarded_with_the_priority_of_users(
    runner: asyncio.Runner, message: Any, role: Role, priority: Priority
) -> None:
    bus = SlowBus()
    runner.run(forward(bus, [message], Request("test", 4, role)))
    [(method, _)] = bus.calls
    for kind in (Kind.REQUEST, Kind.REPLY):
        envelope = Envelope(kind, (1,), "registry@4", "registry@1", f"registry.{method}", role=Role.COMPONENT)
        assert flow_of(envelope, 100).priority is priority


def test_users_large_and_batched_writes_share_a_flow() -> None:
    large = Envelope(Kind.REQUEST, (1,), "registry@4", "registry@1", "registry.txn.user", role=Role.COMPONENT)
    batch = msgspec.structs.replace(large, topic=mixed_topic(large.topic))
    assert flow_of(large, 1_000_000) == flow_of(batch, 100)


def test_a_lock_is_forwarded_while_users_reads_are_refused(runner: asyncio.Runner) -> None:
    reads = [messages.Get("/app/a")] * (MAX_CONCURRENT_REQUESTS + 1)
    *accepted, refused, lock = runner.run(forward(SlowBus(), [*reads, put("/app/locks/a/1")]))
    assert {*accepted, lock} == {"result"}
    assert isinstance(refused, Overloaded)


def test_users_watches_do_not_evict_that_of_a_component() -> None:
    polls = LongPolls()
    for number, topic in enumerate(["registry.watch"] + ["registry.watch.user"] * MAX_LONG_POLLS):
        envelope = Envelope(Kind.REQUEST, (number,), "registry@4", "registry@1", topic, role=Role.COMPONENT)
        evicted = polls.add(number, envelope, 0)
    assert evicted == 1


@pytest.mark.parametrize(("silent", "asked"), [(0, [1]), (1, [1, 2])])
def test_a_stale_read_leaves_only_a_silent_server(runner: asyncio.Runner, silent: int, asked: list[int]) -> None:
    bus = SlowBus(silent=silent)
    assert runner.run(forward(bus, [messages.Get("/app/a", "stale")])) == ["result"]
    assert [node for _, node in bus.calls] == asked


async def report_status(leading: Leading) -> Any:
    """Return the status on a node whose empty replica reports `leading`, while all other reports time out."""
    bus: Any = SlowBus()
    router = RequestRouter(bus, 4, (1, 2, 3), "c1")
    router.on_replica_opened(Mock(status=AsyncMock(return_value=router._unreachable_status())))
    router.on_replica_reported(leading)
    return await router.execute(messages.Status(), USER)


def test_servers_that_time_out_are_unknown_while_there_is_a_primary(runner: asyncio.Runner) -> None:
    status = runner.run(report_status(LEADING))
    assert all(server.timed_out for server in status.servers)
    assert status.tolerates_now is None
    assert runner.run(report_status(Leading(0, 0, "stale", False))).tolerates_now == 0


@pytest.mark.parametrize(("primary", "phase"), [(1, "writes"), (0, "offline")])
def test_a_replica_that_awaits_its_snapshot_reports_the_primarys_phase(
    runner: asyncio.Runner, primary: int, phase: str
) -> None:
    assert runner.run(report_status(Leading(1, primary, "offline", bool(primary)))).phase == phase


def test_a_busy_primary_is_not_logged_as_silent(runner: asyncio.Runner, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", RequestRouter.__module__)
    bus: Any = SlowBus()
    bus.call = AsyncMock(side_effect=Busy("another backup"))
    runner.run(forward(bus, [put("/app/a")]))
    assert "refused a request: another backup" in caplog.text


def test_a_watch_gets_a_listing_that_takes_longer_than_its_timeout(runner: asyncio.Runner) -> None:
    bus: Any = SlowBus({"items": [], "revision": 7, "consistency": "linear", "more": False})
    batches = RegistryWatch(bus, "/app/", timeout=2.0).batches()
    assert runner.run(asyncio.wait_for(anext(batches), 60)).revision == 7
    assert len(bus.calls) == 3


@pytest.mark.parametrize("pause", [0, 10])
def test_a_content_is_transferred_once_for_a_reader_that_times_out(runner: asyncio.Runner, pause: int) -> None:
    bus: Any = SlowBus({"key": "k", "value": "YWJj", "revision": 1, "mod_revision": 1, "consistency": "stale"})
    store = ContentStore(bus)
    with suppress(TimeoutError):
        runner.run(asyncio.wait_for(store.read(content_reference(b"abc")), 4))
    runner.run(asyncio.sleep(pause))
    assert runner.run(asyncio.wait_for(store.read(content_reference(b"abc")), 4)) == b"abc"
    assert len(bus.calls) == 1


def test_large_contents_are_written_one_at_a_time(runner: asyncio.Runner) -> None:
    async def commit() -> None:
        bus: Any = SlowBus({"revision": 1, "succeeded": True})
        store = ContentStore(bus)
        contents = [bytes(MAX_CONTENT_BYTES), bytes(MAX_CONTENT_BYTES - 1), b"small", b"smaller"]
        store.stage(contents)
        committing = asyncio.create_task(store.commit([content_reference(data) for data in contents]))
        for expected in (1, 2, 4):
            await asyncio.sleep(4)
            assert len(bus.calls) == expected
        await committing

    runner.run(commit())
