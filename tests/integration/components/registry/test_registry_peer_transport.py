"""`PeerTransport` on real sockets: the choice between a direct link and the brokers, ordering, and security."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from typing import Any

import msgspec
import pytest
from covey.bus.machine import Address, Send
from covey.components.registry.messages import Leading
from covey.components.registry.raft.peer_messages import AppendEntries, DirectEndpoints, PreVote
from covey.components.registry.runtime import peer_transport
from covey.components.registry.runtime.peer_transport import PeerTransport
from support.nodes.local import make_local
from support.nodes.with_fake_dcm import free_port
from support.registry.real_nodes import node_definitions
from support.registry.results import to_plain
from support.waiting import wait_until


@pytest.fixture(autouse=True)
def _long_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a pause of this process from sending messages through the brokers, or from repeating an announcement."""
    monkeypatch.setattr("covey.bus.peers.direct_links.READY_SECONDS", 60.0)
    monkeypatch.setattr(peer_transport, "ANNOUNCE_INTERVAL_SECONDS", 60.0)


class FakeBus:
    """Records what is sent through the broker. Its taps are always off."""

    def __init__(self) -> None:
        self.sent: list[tuple[int, str, bytes]] = []

    async def send(self, service: str, method: str, *, node: int, about: str, cause: str, body: bytes) -> None:
        assert (service, method) == ("registry", "message")
        self.sent.append((node, about, body))

    def flush(self) -> None:
        pass

    def message_types(self) -> list[str]:
        return [about for _, about, _ in self.sent]

    @asynccontextmanager
    async def subscribe(self, topic: str) -> AsyncIterator[AsyncIterator[Any]]:
        async def never() -> AsyncIterator[Any]:
            await asyncio.Event().wait()
            yield

        yield never()


class Server:
    def __init__(self, number: int, mode: str = "open", address: str = "") -> None:
        self.number = number
        self.bus = FakeBus()
        self.received: list[tuple[int, Any, str]] = []
        self.transport = PeerTransport(self.bus, lambda *received: self.received.append(received))  # type: ignore[arg-type]
        nodes = node_definitions(7400, 2)
        nodes[number]["addresses"] = [address or f"127.1.0.{number}/16"]
        self.local = make_local(
            number, servers=(1, 2), nodes=nodes, settings={"security": {"mode": mode, "key": "/nowhere"}}
        )

    def send(self, message: Any, cause: str = "") -> None:
        self.transport.send(Send(Address("registry", 3 - self.number), message, cause))

    def link_state(self) -> Any:
        return to_plain(self.transport.link_status()[0])


@asynccontextmanager
async def running(*servers: Server) -> AsyncIterator[tuple[Server, ...]]:
    tasks = []
    for server in servers:
        await server.transport.open(server.local)
        tasks.append(asyncio.create_task(server.transport.run()))
    try:
        yield servers
    finally:
        for server in servers:
            await server.transport.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def connect_directly(first: Server, second: Server) -> None:
    """Have node 2 send through the broker, and give node 1 the endpoints that node 2 announces."""
    second.send(pre_vote(0))
    await wait_until(lambda: "reach" in second.bus.message_types())
    (body,) = [body for _, about, body in second.bus.sent if about == "reach"]
    first.transport.record_endpoints(2, msgspec.msgpack.decode(body, type=DirectEndpoints))
    await wait_until(lambda: first.transport.link_status() and first.link_state()["up"] and second.link_state()["up"])


def pre_vote(number: int) -> PreVote:
    return PreVote(0, number, 0, 0)


async def test_messages_use_the_brokers_until_the_listening_side_has_announced_its_endpoints() -> None:
    async with running(Server(1), Server(2)) as (first, second):
        for number in range(5):
            first.send(pre_vote(number))
            second.send(pre_vote(number))
        await wait_until(lambda: len(first.bus.sent) == 5 and len(second.bus.sent) == 6)
        assert set(first.bus.message_types()) == {"prevoteasked"}
        assert second.bus.message_types().count("reach") == 1, "once in an interval is enough"
        assert first.link_state()["by_brokers"] == second.link_state()["by_brokers"] == 5


async def test_messages_arrive_in_order_with_their_trace_ids() -> None:
    async with running(Server(1), Server(2)) as (first, second):
        await connect_directly(first, second)
        for number in range(7):
            first.send(pre_vote(number), f"cause {number}")
        first.send(pre_vote(7), "")
        await wait_until(lambda: len(second.received) == 8)
        assert second.received == [
            (1, pre_vote(number), f"cause {number}" if number < 7 else "") for number in range(8)
        ]
        assert (
            first.link_state()["messages_out"],
            second.link_state()["messages_in"],
            first.link_state()["by_brokers"],
        ) == (8, 8, 0)


async def test_a_burst_of_messages_arrives_complete_and_in_order() -> None:
    async with running(Server(1), Server(2)) as (first, second):
        await connect_directly(first, second)
        sent: list[Any] = [pre_vote(number) for number in range(250)]
        sent += [AppendEntries(0, 1, number, 3, b"", 5, (bytes([number]) * 600_000,)) for number in range(5)]
        for message in sent:
            second.send(message, "c" * 200)
        await wait_until(lambda: len(first.received) == len(sent))
        received = [message for _, message, _ in first.received]
        # Votes and appends have different priorities, so each kind keeps only its own order.
        assert sorted(received, key=lambda message: isinstance(message, AppendEntries)) == sent
        assert second.link_state()["lost"] == 0


async def test_only_urgent_messages_leave_a_direct_link_that_is_up_but_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(Server(1), Server(2)) as (first, second):
        await connect_directly(first, second)
        monkeypatch.setattr("covey.bus.peers.direct_links.READY_SECONDS", -1.0)
        append = AppendEntries(0, 1, 1, 3, b"", 3, (b"entry",))
        loss_check = AppendEntries(0, 1, 2, 4, b"", 3)
        for message in (append, loss_check, AppendEntries(0, 1, 2, 3, b"", 3, is_heartbeat=True), pre_vote(1)):
            first.send(message)
        await wait_until(lambda: len(first.bus.sent) + len(second.received) == 4)
        assert first.bus.message_types() == ["heartbeat", "prevoteasked"]
        assert [message for _, message, _ in second.received] == [append, loss_check]


async def test_other_messages_use_the_brokers_and_a_full_link_drops(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running(Server(1), Server(2)) as (first, second):
        await connect_directly(first, second)
        first.send(Leading(1, 1, "writes", True))
        await wait_until(lambda: first.bus.message_types() == ["leading"])
        assert first.link_state()["by_brokers"] == 0 and not second.received

        def full(*_: Any) -> None:
            raise peer_transport.CoveyError("full")

        monkeypatch.setattr(peer_transport.DirectLinks, "send", full)
        first.send(pre_vote(1))
        await wait_until(lambda: first.link_state()["lost"] == 1)
        assert not second.received


@pytest.mark.parametrize(
    "mode, address", [("curve", ""), ("", ""), ("Open", ""), ("open", "192.0.2.1/24"), ("open", "127.1.0.77/32")]
)
async def test_links_without_keys_need_mode_open_and_a_loopback_address(mode: str, address: str) -> None:
    first = Server(1, mode, address)
    await first.transport.open(first.local)
    opened = first.transport._direct is not None
    await first.transport.close()
    assert opened == (address == "127.1.0.77/32"), "only the loopback address is accepted"


async def test_links_are_opened_only_once() -> None:
    """A change of the configuration can schedule an opening just before an earlier one ends."""
    async with running(Server(1)) as (first,):
        links = first.transport._direct
        await first.transport.open(first.local)
        assert first.transport._direct is links


@pytest.mark.parametrize("obstacle", [None, "another program", "another node", "no such port"])
async def test_links_use_the_second_port_after_the_nodes_if_they_can(obstacle: str | None) -> None:
    first, second = Server(1), Server(2, address="127.1.77.2/16")
    port = 65534 if obstacle == "no such port" else free_port()
    for server in (first, second):
        server.local.nodes[2] |= {"addresses": ["127.1.77.2/16"], "port": port}
    if obstacle == "another node":
        second.local.nodes[3] = second.local.nodes[2] | {"port": port + 2}
    with socket.create_server(("127.1.77.2", port + 2)) if obstacle == "another program" else nullcontext():
        async with running(first, second):
            await connect_directly(first, second)
    (body,) = [body for _, about, body in second.bus.sent if about == "reach"]
    (announced,) = msgspec.msgpack.decode(body, type=DirectEndpoints).endpoints
    assert (announced == f"127.1.77.2:{port + 2}") == (obstacle is None)
