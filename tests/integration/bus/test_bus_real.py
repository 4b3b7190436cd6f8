"""The behaviour that users of the bus rely on, with real sockets and real brokers."""

import asyncio
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import zmq
from covey import errors
from covey.bus.messages import Kind, NodeInfo, Peer, Role
from covey.bus.rpc.client import Client, connect
from covey.bus.rpc.events.subscription import Subscription
from covey.bus.rpc.services.service import Request, verb
from covey.bus.server.broker import Broker, BrokerSettings
from covey.bus.server.broker_service import run_broker
from support.bus import raw_zmtp
from support.faults.tcp_proxy import Proxy
from support.nodes.with_fake_dcm import free_port
from support.waiting import wait_until


class Greeter:
    """A typical service."""

    @verb()
    async def greet(self, *, name: str, times: int = 1) -> str:
        """Greet somebody."""
        return " ".join([f"hello {name}"] * times)

    @verb(Role.COMPONENT)
    def secret(self) -> str:
        """Require the component role."""
        return "42"

    @verb()
    def who(self, request: Request) -> list[object]:
        """Return the caller's identity."""
        return [request.source, request.role.name, request.cause]

    @verb()
    async def hang(self) -> None:
        """Never respond."""
        await asyncio.Event().wait()

    @verb()
    def broken(self) -> None:
        """Raise an unexpected exception."""
        raise ValueError("oops")


@asynccontextmanager
async def node(folder: Path, number: int = 0, port: int = 0) -> AsyncIterator[tuple[Broker, Client]]:
    adapters = (f"127.1.0.{number}/16",) if port else ()
    async with (
        run_broker(BrokerSettings(f"{folder}/{number}/run", adapters, port)) as (broker, _),
        connect(f"{folder}/{number}") as bus,
    ):
        yield broker, bus


def configure_pair(a: Broker, b: Broker, port: int) -> None:
    for number, broker in ((1, a), (2, b)):
        peers = {other: Peer(f"n{other}", (f"127.1.0.{other}:{port}",)) for other in (1, 2) if other != number}
        broker.configure(NodeInfo(number, f"n{number}", f"id{number}", "c1", "lab", "boot"), peers)


async def next_live_field(events: Subscription, field: str) -> object:
    """Return a field of the next event that is not a retained one."""
    while (event := await anext(events)).welcome:
        pass
    return event.body[field]


async def has_requests_in_flight(bus: Client, more_than: int) -> bool:
    return bool((await bus.call("bus", "status"))["waiting"] > more_than)


async def test_a_call_returns_its_result_or_the_matching_error(folder: Path) -> None:
    async with node(folder) as (_, bus), connect(f"{folder}/0") as provider, provider.serve("greeter", Greeter()):
        assert await bus.call("greeter", "greet", name="x", times=2) == "hello x hello x"
        with pytest.raises(errors.BadArguments, match="nam"):
            await bus.call("greeter", "greet", nam="x")
        with pytest.raises(errors.NoVerb, match="gret"):
            await bus.call("greeter", "gret")
        with pytest.raises(errors.Denied, match="component"):
            await bus.call("greeter", "secret")
        with pytest.raises(errors.NoService):
            await bus.call("greter", "greet")
        with pytest.raises(errors.Timeout):
            await bus.call("greeter", "hang", timeout=0.05)
        with pytest.raises(errors.InternalError, match="ValueError: oops"):
            await bus.call("greeter", "broken")
        with pytest.raises(errors.WrongCluster):
            async with provider.serve("mine", Greeter()) as service:
                service.cluster_id = "c1"
                await bus.call("mine", "greet", name="x", cluster="c2")
        source, role, cause = await bus.call("greeter", "who", cause="story-1")
        assert (source, role, cause) == (f"{bus.name}@0", "ADMIN", "story-1")
        described = {method["verb"]: method for method in await bus.call("greeter", "describe")}
        assert described["greet"]["arguments"]["required"] == ["name"]
        assert described["secret"]["role"] == "component"


async def test_connecting_without_a_daemon_fails_at_once(folder: Path) -> None:
    with pytest.raises(errors.NoDaemon, match=r"bus\.sock"):
        async with connect(folder):
            pass


@pytest.mark.slow
async def test_the_death_of_a_provider_process_fails_its_calls_at_once(folder: Path) -> None:
    code = """
import asyncio, sys
from covey.bus.rpc.client import connect
async def hang(): await asyncio.Event().wait()
async def main():
    async with connect(sys.argv[1]) as bus, bus.serve("victim", {"hang": hang}):
        await asyncio.Event().wait()
asyncio.run(main())
"""

    async with node(folder) as (_, bus), bus.subscribe("bus.party") as client_events:
        child = await asyncio.create_subprocess_exec(sys.executable, "-c", code, f"{folder}/0")
        try:
            await bus.wait_for_service("victim")
            call = asyncio.ensure_future(bus.call("victim", "hang", timeout=20))
            await wait_until(lambda: has_requests_in_flight(bus, 1))
        finally:
            os.kill(child.pid, signal.SIGKILL)
            await child.wait()
        with pytest.raises(errors.ServiceDied, match="victim died"):
            await call
        async for event in client_events:
            if event.body["state"] == "gone":
                assert event.body["pid"] == child.pid
                break


async def test_events_arrive_in_order_once_ready(folder: Path) -> None:
    async with (
        node(folder) as (_, bus),
        connect(f"{folder}/0") as other,
        bus.subscribe("app.x") as exact,
        bus.subscribe("app.*") as below,
    ):
        for number in range(500):
            await other.publish("app.x", number)
        await other.publish("app.xy", "another topic")
        events = [await anext(exact) for _ in range(500)]
        assert [event.body for event in events] == list(range(500))
        assert [event.sequence for event in events] == list(range(1, 501))
        assert all(event.missed == 0 for event in events)
        assert [(await anext(below)).topic for _ in range(501)][-1] == "app.xy"


async def test_two_brokers_exchange_calls_and_report_a_shutdown(folder: Path) -> None:
    port = free_port()
    async with node(folder, 1, port) as (first, bus):
        async with node(folder, 2, port) as (second, remote):
            configure_pair(first, second, port)
            async with remote.serve("greeter", Greeter()):
                assert await bus.call("greeter", "greet", node=2, name="y") == "hello y"
                assert (await bus.call("greeter", "who", node=2))[0] == f"{bus.name}@1"
                assert await bus.call("greeter", "greet", node=f"127.1.0.2:{port}", name="z") == "hello z"
                unanswered = asyncio.ensure_future(bus.call("greeter", "hang", node=2, timeout=20))
                await wait_until(lambda: has_requests_in_flight(remote, 1))
                watch = await bus.subscribe("bus.peer").__aenter__()
                second.close()
                with pytest.raises(errors.Unreachable, match="the peer shut down"):
                    await unanswered
                assert await next_live_field(watch, "state") == "down"
        with pytest.raises(errors.Unreachable, match="refused"):
            await bus.call("greeter", "greet", node=2, name="y")
        with pytest.raises(errors.Unreachable, match="does not know node #9"):
            await bus.call("greeter", "greet", node=9, name="y")
        with pytest.raises(errors.UsageError, match="IP:PORT"):
            await bus.call("greeter", "greet", node="nowhere:1", name="y")


async def test_a_disconnected_inbound_peer_is_forgotten(folder: Path) -> None:
    port = free_port()

    def callers() -> list[str]:
        return [caller.node.boot_id for caller in first.router.inbound_peers.values()]

    async with node(folder, 1, port) as (first, _):
        for boot in ("boot-1", "boot-2"):
            second = Broker(BrokerSettings(f"{folder}/{boot}", ("127.1.0.2/16",), port))
            await second.start()
            second.configure(NodeInfo(2, "n2", "id2", "c1", "lab", boot), {1: Peer("n1", (f"127.1.0.1:{port}",))})
            second.peers.links.send(1, Kind.REQUEST, [b"", b""])
            await wait_until(lambda: callers() == [boot])  # noqa: B023
            assert [caller.node.number for caller in first.router.inbound_peers.values()] == [2]
            second.close()
        await wait_until(lambda: not callers())


async def test_clients_reconnect_to_a_restarted_broker(folder: Path) -> None:
    settings = BrokerSettings(f"{folder}/run")
    first = Broker(settings)
    await first.start()
    async with connect(folder) as provider, provider.serve("greeter", Greeter()), connect(folder) as bus:
        unanswered = asyncio.ensure_future(bus.call("greeter", "hang"))
        await wait_until(lambda: any(client.in_flight for client in first.router.clients.values()))
        first.close()
        with pytest.raises(errors.ConnectionLost):
            await unanswered
        second = Broker(settings)
        await second.start()
        await bus.wait_for_service("greeter")
        assert await bus.call("greeter", "greet", name="again") == "hello again"
        second.close()


async def test_large_bodies_pass_and_too_large_ones_are_refused(folder: Path) -> None:
    async with node(folder) as (_, bus), bus.serve("echo", {"echo": lambda data: data}):
        blob = os.urandom(2_000_000)
        assert await bus.call("echo", "echo", data=blob) == blob
        with pytest.raises(errors.TooLarge):
            await bus.call("echo", "echo", data=bytes(17_000_000))
        assert await bus.call("echo", "echo", data=1) == 1


async def test_invalid_frames_are_counted_and_stop_nothing(folder: Path) -> None:
    port = free_port()
    async with node(folder, 1, port) as (broker, bus):
        for endpoint in (f"ipc://{folder}/1/run/bus.sock", f"tcp://127.1.0.1:{port}"):
            raw = zmq.Context.instance().socket(zmq.DEALER)
            raw.setsockopt(zmq.LINGER, 0)
            raw.connect(endpoint)
            for frames in ([b""], [b"\1x", b"y"], [b"\2\xff", b""], [b"\2\x91\1"] * 4, [b"\0" * 5000, b""]):
                raw.send_multipart(frames)
            raw.send_multipart([b"\2\x95\5\x90\xa0\xa0\xa5hello", b"no hello"])
            expected = 6 * (2 if endpoint.startswith("tcp") else 1)
            await wait_until(lambda wanted=expected: broker.router.counters["malformed"] >= wanted)  # type: ignore[misc]
            raw.close()
        assert (await bus.call("bus", "ping"))["service"] == "bus"


async def test_the_tap_sees_requests_replies_and_errors(folder: Path) -> None:
    async with node(folder) as (_, bus), bus.serve("greeter", Greeter()):
        tap = (await bus.call("bus", "tap_attach", filter='topic =~ "*.greet"', payload=True))["tap"]
        await bus.call("greeter", "greet", name="x", cause="s1")
        with pytest.raises(errors.NoService):
            await bus.call("nobody", "greet", cause="s2")
        response = await bus.call("bus", "tap_next", tap=tap)
        kinds = [(record["kind"], record["cause"]) for record in response["records"]]
        assert kinds == [("request", "s1"), ("reply", "s1"), ("request", "s2"), ("error", "s2")]
        assert response["records"][0]["id"] == response["records"][1]["id"]
        counters = (await bus.call("bus", "tap_detach", tap=tap))["counters"]
        assert counters["matched"] == 4 == counters["fetched"]


async def test_the_socket_is_open_to_all_users_of_the_machine(folder: Path) -> None:
    async with node(folder):
        assert Path(f"{folder}/0/run/bus.sock").stat().st_mode & 0o777 == 0o666


async def test_status_reports_the_counters_of_each_link_and_session(folder: Path) -> None:
    port = free_port()
    async with node(folder, 1, port) as (first, bus), node(folder, 2, port) as (second, remote):
        configure_pair(first, second, port)
        async with remote.serve("greeter", Greeter()):
            await bus.call("greeter", "greet", node=2, name="y")
        (link,) = (await bus.call("bus", "status"))["links"]
        assert (link["peer"], link["up"], link["messages_out"], link["messages_in"]) == ("2", True, 2, 1)
        (session,) = (await bus.call("bus", "status", node=2))["sessions"]
        assert (session["peer"], session["up"], session["lost"]) == ("1", True, 0)
        for nodes, seconds, slow_heartbeats in (([2, 7], 60.0, True), ([], 60.0, False), ([2], 0.0, False)):
            first.peers.vouch(nodes, seconds)
            assert first._sweeper
            first._sweeper.cancel()
            first._sweep()
            (link,) = (await bus.call("bus", "status"))["links"]
            assert link["calm"] is slow_heartbeats, "heartbeats are slow only while the node is vouched for"


async def test_a_node_with_only_an_inbound_session_reports_the_peer_down(folder: Path) -> None:
    port = free_port()
    async with (
        node(folder, 1, port) as (first, bus),
        node(folder, 2, port) as (second, remote),
        bus.subscribe("bus.peer") as watch,
    ):
        configure_pair(first, second, port)
        await remote.call("bus", "ping", node=1)
        await wait_until(lambda: bool(first.router.inbound_peers))
        second.close()
        event = await anext(watch)
        assert event.body == {"node": 2, "state": "down", "reason": "the peer shut down"}


async def test_connected_users_get_their_new_roles(folder: Path) -> None:
    settings = BrokerSettings(str(folder / "run"), roles={7: Role.OPERATOR})
    async with run_broker(settings) as (broker, broker_client), connect(folder) as client:
        registered = next(candidate for candidate in broker.router.clients.values() if candidate.name == client.name)
        assert registered.role == Role.ADMIN
        registered.uid = 7  # As if the kernel had reported another user.
        for role in (Role.LOOK, Role.OPERATOR):
            await broker_client.call("bus", "know_roles", roles={7: int(role)})
            assert registered.role == role
        with pytest.raises(errors.Denied):
            await client.call("bus", "know_roles", roles={7: int(Role.ADMIN)})


async def test_a_provider_that_loses_its_role_is_disconnected(folder: Path) -> None:
    settings = BrokerSettings(str(folder / "run"), roles={7: Role.OPERATOR})
    async with run_broker(settings) as (broker, broker_client), connect(folder) as client, client.serve("shop", {}):
        shop = broker.router.directory.services["shop"]
        shop.uid = 7  # As if the kernel had reported another user.
        await broker_client.call("bus", "know_roles", roles={7: int(Role.OPERATOR)})
        assert await broker_client.call("shop", "ping") == {"service": "shop"}
        await broker_client.call("bus", "know_roles", roles={7: int(Role.LOOK)})
        # It may have reconnected already, under its real user.
        assert broker.router.directory.services.get("shop") is not shop
        assert shop not in broker.router.clients.values()


async def test_malformed_input_is_counted_by_kind(folder: Path) -> None:

    def message(envelope: bytes) -> bytes:
        return raw_zmtp.frame(envelope, more=True) + raw_zmtp.frame(b"b")

    inputs = {
        "version": message(b"\1x"),
        "header": message(b"\2\xff"),
        "frames": b"\0\1x",
        "huge": b"\2" + (1 << 40).to_bytes(8, "big"),
        "truncated": raw_zmtp.frame(bytes(5000), claimed=10_000),
        "greeting": b"GET / HTTP/1.1\r\n\r\n" * 10,
    }
    async with node(folder, 1, free_port()) as (broker, _):
        counters = broker.router.counters
        for kind, data in inputs.items():
            before = counters["malformed"]
            path = folder / "1/run/bus.sock"
            with socket.socket(socket.AF_UNIX) if kind == "greeting" else await raw_zmtp.handshake(path) as raw:
                if kind == "greeting":
                    raw.connect(str(path))
                raw.sendall(data)
                if kind == "truncated":
                    raw.close()
                await wait_until(lambda before=before: counters["malformed"] > before)
            assert counters[f"malformed {kind}"] == 1, (kind, counters)


async def test_garbage_on_the_peer_port_is_counted_in_open_mode(folder: Path) -> None:
    port = free_port()
    async with node(folder, 1, port) as (broker, _):
        counters = broker.router.counters
        with socket.create_connection(("127.1.0.1", port)) as raw:
            raw.sendall(b"GET / HTTP/1.1\r\n\r\n" * 10)
            await wait_until(lambda: counters["refused_handshake"] == 1)
        with socket.create_connection(("127.1.0.1", port)):
            pass
        await wait_until(lambda: counters["refused_hung_up"] == 1)


async def test_a_recorded_session_cannot_be_replayed_in_open_mode(folder: Path) -> None:
    """A restarted broker gives the session another token, so the same bytes are rejected."""

    port, recording = free_port(), bytearray()
    received: list[str] = []

    async with Proxy("127.1.0.9", ("127.1.0.1", port)) as proxy, node(folder, 2, free_port()) as (_, second):
        proxy.recording = recording
        async with node(folder, 1, port) as (_, first), first.serve("shop", {"pay": lambda: received.append("pay")}):
            await second.call("shop", "pay", node=f"{proxy.host}:{proxy.port}")
        proxy.refuse()
        async with (
            node(folder, 1, port) as (broker, first),
            first.serve("shop", {"pay": lambda: received.append("pay")}),
        ):
            with await raw_zmtp.handshake(("127.1.0.1", port)) as replay:
                replay.sendall(recording[66 + recording[65] :])  # Everything after the greeting and READY.
                await wait_until(lambda: broker.router.counters["malformed replayed"] >= 1)
    assert received == ["pay"]


async def test_a_node_of_another_cluster_is_rejected_and_counted(folder: Path) -> None:
    port = free_port()
    async with node(folder, 1, port) as (first, bus), node(folder, 2, port) as (second, other):
        first.configure(NodeInfo(1, "n1", "i1", "c1", "lab", "b"), {})
        second.configure(NodeInfo(2, "n2", "i2", "c2", "lab", "b"), {1: Peer("n1", (f"127.1.0.1:{port}",))})
        async with bus.serve("shop", {"pay": lambda: 1}):
            with pytest.raises(errors.WrongCluster):
                await other.call("shop", "pay", node=1)
            with pytest.raises(errors.WrongCluster):
                await bus.call("shop", "pay", cluster="c9")
            assert first.router.counters["error registry.wrong_cluster"] == 2
            assert second._sweeper
            second._sweeper.cancel()  # A sweep would repeat the subscription while its rejection is in transit.
            events = other.subscribe("app.*", node=1)
            with pytest.raises(errors.WrongCluster):
                await events.ready()
            assert first.router.counters["wrong_cluster"] == 1
            await bus.publish("app.x", 1)
            await bus.send("shop", "no such verb")
            await wait_until(lambda: first.router.counters["error bus.no_verb"] == 1)
            assert not events._receiver._queue


async def test_a_failed_connect_does_not_mark_a_connected_peer_as_down(folder: Path) -> None:
    port = free_port()
    async with node(folder, 1, port) as (first, bus), bus.subscribe("bus.peer") as events:
        first.configure(NodeInfo(1, "n1", "i1", "c1", "lab", "b"), {2: Peer("n2", (f"127.1.0.3:{port}",))})
        assert [await ping_error_code(bus, node=2), (await anext(events)).body["state"]] == ["bus.unreachable", "down"]
        async with node(folder, 2, port) as (second, other):
            second.configure(NodeInfo(2, "n2", "i2", "c1", "lab", "b"), {1: Peer("n1", (f"127.1.0.1:{port}",))})
            await other.call("bus", "ping", node=1)
            assert (await anext(events)).body["state"] == "up"
            failed = first.router.counters["dials_failed"]
            assert await ping_error_code(bus, node=2) == "bus.unreachable"
            await wait_until(lambda: first.router.counters["dials_failed"] > failed)
        assert (await anext(events)).body == {"node": 2, "state": "down", "reason": "the peer shut down"}


async def ping_error_code(bus: Client, **options: int) -> str:
    """Return the code of the error with which a ping fails."""
    with pytest.raises(errors.CoveyError) as refused:
        await bus.call("bus", "ping", **options)
    return refused.value.code


async def test_each_arrival_and_departure_of_an_inbound_peer_is_published(folder: Path) -> None:
    port = free_port()
    async with node(folder, 1, port) as (first, bus), bus.subscribe("bus.peer") as events:
        first.configure(NodeInfo(1, "n1", "i1", "c1", "lab", "b"), {2: Peer("n2", (f"127.1.0.2:{port}",))})
        for round_number in range(3):
            async with node(folder, 2, port) as (second, other):
                second.configure(NodeInfo(2, "n2", "i2", "c1", "lab", "b"), {1: Peer("n1", (f"127.1.0.1:{port}",))})
                await other.call("bus", "ping", node=1)
                if round_number:
                    assert (await anext(events)).body["state"] == "up"
            reported = (await anext(events)).body
            assert (reported["node"], reported["state"], bool(reported["reason"])) == (2, "down", True)
