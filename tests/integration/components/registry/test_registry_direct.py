"""Registry servers use direct links while they can, and the brokers otherwise."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey import errors
from covey.bus.codec import encode_envelope
from covey.bus.messages import Envelope, Kind
from covey.bus.peers.direct_links import READY_SECONDS, DirectLinks
from covey.bus.transport.keys import Keys
from covey.components.registry.messages import Leading
from covey.components.registry.raft.leader import IDLE_HEARTBEAT_FACTOR
from covey.components.registry.settings import Settings
from support.faults.tcp_proxy import Proxy
from support.registry.real_nodes import Node, Servers, three_nodes, write_key_file
from support.waiting import wait_until

pytestmark = pytest.mark.slow


class BrokerCounter:
    """Counts the requests for one method that pass through a node's broker."""

    def __init__(self, node: Node, topic: str = "registry.message") -> None:
        self.count = 0
        router = node.broker.router
        original = router._forward_request

        def request(origin: Any, source: str, role: int, uid: int, envelope: Any, *rest: Any) -> Any:
            # Polls for the primary use this method too.
            self.count += envelope.topic.startswith(topic) and envelope.topic != "registry.message"
            return original(origin, source, role, uid, envelope, *rest)

        router._forward_request = request  # type: ignore[method-assign]


async def put(servers: Servers, at: int, number: int) -> None:
    assert (await servers[at].bus.call("registry", "put", key="/app/x", value=number))["succeeded"]


async def link_status(servers: Servers, at: int) -> dict[int, dict[str, Any]]:
    status = await servers[at].bus.call("registry", "status")
    return {item["number"]: item for item in status["direct"]}


def is_direct(link_states: dict[int, dict[str, Any]], number: int) -> bool:
    """Whether messages to a server go directly now."""
    return number in link_states and link_states[number]["up"] and link_states[number]["silence"] < READY_SECONDS


async def wait_for_direct_links(servers: Servers) -> None:
    """Wait until the primary and both followers use direct links. On a busy host, the primary can change."""
    while True:
        primary = (await servers[1].bus.call("registry", "status"))["primary"] or 1
        others = {1, 2, 3} - {primary}
        link_states = await link_status(servers, primary)
        reverse_links = [await link_status(servers, other) for other in others]
        if all(is_direct(link_states, other) for other in others) and all(
            is_direct(element, primary) for element in reverse_links
        ):
            return
        await asyncio.sleep(0.02)


@asynccontextmanager
async def proxy_direct_links(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[dict[int, Proxy]]:
    """Route the direct links to nodes 2 and 3 through proxies."""
    async with Proxy("127.1.0.2", ("", 0)) as two, Proxy("127.1.0.3", ("", 0)) as three:
        proxies = {2: two, 3: three}
        original = DirectLinks.reach

        def reach(self: DirectLinks, number: int, endpoints: Any) -> None:
            host, _, port = endpoints[0].rpartition(":")
            proxies[number]._target = (host, int(port))
            original(self, number, [f"{host}:{proxies[number].port}"])

        monkeypatch.setattr(DirectLinks, "reach", reach)
        yield proxies


@pytest.mark.parametrize("curve", [False, True])
async def test_replication_bypasses_the_brokers(folder: Path, curve: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    # A pause of this process would make the links look silent, and the brokers would take over for a moment.
    monkeypatch.setattr("covey.bus.peers.direct_links.READY_SECONDS", 60.0)
    async with three_nodes(folder, curve) as servers:
        await servers.start_all()
        await wait_for_direct_links(servers)
        counters = [BrokerCounter(node) for node in servers.nodes]
        while True:  # Messages from before the links were up may still be in the brokers.
            before, brokered = await link_status(servers, 1), [counter.count for counter in counters]
            for number in range(50):
                await put(servers, 1 + number % 3, number)
            after = await link_status(servers, 1)
            if [counter.count for counter in counters] == brokered:
                break
        for counter_name in ("messages_out", "messages_in"):  # Each write needs one of the two followers.
            assert sum(after[other][counter_name] - before[other][counter_name] for other in (2, 3)) >= 50
        for other in (2, 3):
            assert after[other]["bytes_out"] > before[other]["bytes_out"]
            assert (after[other]["by_brokers"], after[other]["lost"]) == (before[other]["by_brokers"], 0)


async def test_a_failed_direct_link_falls_back_to_the_brokers_and_is_restored(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With the default settings, the fallback must come before an election.
    defaults = Settings()
    assert READY_SECONDS + IDLE_HEARTBEAT_FACTOR * defaults.heartbeat_seconds < defaults.min_election_seconds
    async with proxy_direct_links(monkeypatch) as proxies, three_nodes(folder) as servers:
        await servers.start_all()
        await wait_for_direct_links(servers)
        epoch = (await servers[1].bus.call("registry", "status"))["epoch"]
        assert proxies[2].connections and proxies[3].connections
        counter = BrokerCounter(servers[1])

        async def count_brokered_messages() -> int:
            before = counter.count
            for number in range(10):
                await put(servers, 2, number)
            return counter.count - before

        async def uses_only_the_brokers() -> bool:
            count, link_states = await count_brokered_messages(), await link_status(servers, 1)
            return count >= 10 and not is_direct(link_states, 2) and not is_direct(link_states, 3)

        async def uses_only_direct_links() -> bool:
            await wait_for_direct_links(servers)
            return not await count_brokered_messages()

        for sabotage, repair in (
            (Proxy.cut, None),
            (lambda proxy: proxy.stall("up", "down"), Proxy.heal),
            (lambda proxy: proxy.stall("up"), Proxy.heal),
            (Proxy.refuse, Proxy.listen),
        ):
            for proxy in proxies.values():
                sabotage(proxy)
            if repair:
                await wait_until(uses_only_the_brokers)
                for proxy in proxies.values():
                    if (result := repair(proxy)) is not None:
                        await result
            await count_brokered_messages()
            await wait_until(uses_only_direct_links)
        assert (await servers[1].bus.call("registry", "status"))["epoch"] == epoch, "no election took place"


async def test_a_restarted_server_uses_direct_links_again(folder: Path) -> None:
    async with three_nodes(folder, curve=True) as servers:
        await servers.start_all()
        for number in (3, 2):
            await servers[number].stop()
            await put(servers, 1, number)
            await servers.wait_for_status(1, lambda status, number=number: not status["direct"][number - 2]["up"])
            local = (1, 2, 3)
            await (await servers[number].start(servers=local)).wait_for("registry.writes")
            await wait_for_direct_links(servers)
        await servers[1].stop()  # This is the side that connects.
        await servers.wait_for_voters(2, 3, by=2)
        await (await servers[1].start(servers=(1, 2, 3))).wait_for("registry.writes")
        await servers.wait_for_voters(1, 2, 3, by=1)
        await wait_for_direct_links(servers)


async def test_the_link_to_an_undefined_node_is_closed(folder: Path) -> None:
    async with three_nodes(folder, curve=True) as servers:
        await servers.start_all()
        await wait_for_direct_links(servers)
        for number in (1, 2):
            await servers[number].update_nodes(
                {item: element for item, element in servers[1].nodes.items() if item != 3}
            )
        await servers.wait_for_status(3, lambda status: not status["direct"][0]["up"])
        link_states = (await link_status(servers, 1)).get(3)
        assert link_states is None or not link_states["up"]
        for number in range(10):
            await put(servers, 1, number)
        assert (await link_status(servers, 1))[2]["up"]


async def test_a_server_with_the_wrong_key_file_uses_the_brokers(folder: Path) -> None:
    async with three_nodes(folder, curve=True) as servers:
        write_key_file(folder, 2, Keys.make())
        (folder / "n3.key").unlink()
        await servers.start_all()
        for number in range(10):
            await put(servers, 2, number)
        status = await servers[1].bus.call("registry", "status")
        assert [(item["number"], item["up"]) for item in status["direct"]] == [(2, False), (3, False)]
        counts = [item["by_brokers"] for item in status["direct"]]
        assert min(counts) > 0 and sum(counts) >= 10  # The spare follower gets its entries in batches.
        assert (await servers[2].bus.call("registry", "status"))["direct"] == []


async def test_a_stopped_server_leaks_no_threads_or_files(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("covey.bus.peers.dialer.IDLE_TIMEOUT_SECONDS", 1.0)  # Broker links open and close on demand.
    async with three_nodes(folder, curve=True) as servers:
        await servers.start_all()
        await wait_for_direct_links(servers)
        usage = []
        for _ in range(3):  # In the first round, the brokers reconnect too.
            await servers[3].stop()
            await put(servers, 1, 1)
            await (await servers[3].start(servers=(1, 2, 3))).wait_for("registry.writes")
            await wait_for_direct_links(servers)
            if usage:
                await wait_until(lambda: _count_threads_and_files() <= usage[0])
            usage.append(_count_threads_and_files())


def _count_threads_and_files() -> int:
    """Return the number of ZeroMQ threads and open files. The event loop's own threads are ignored."""
    names = []
    for task in Path("/proc/self/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # The thread has just ended.
            names.append((task / "comm").read_text())
    return sum(name.startswith("ZMQ") for name in names) + len(list(Path("/proc/self/fd").iterdir()))


async def test_malformed_messages_are_counted_and_ignored(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    created: dict[int, DirectLinks] = {}
    original = DirectLinks.configure

    def configure(self: DirectLinks, *arguments: Any) -> None:
        created[self.local_node.number] = self
        original(self, *arguments)

    monkeypatch.setattr(DirectLinks, "configure", configure)
    async with three_nodes(folder) as servers:
        await servers.start_all()
        await wait_for_direct_links(servers)
        head = encode_envelope(Envelope(Kind.REQUEST))
        oversized_envelope = encode_envelope(Envelope(Kind.REQUEST, count=9, compressed=True))
        leading = msgspec.msgpack.encode(Leading(99, 2, "writes", True))
        for frames in (
            [head, b"\xc1"],
            [head, leading],
            [oversized_envelope, b"\xff\xff\xff\x7fxx"],
            [oversized_envelope, b""],
        ):
            created[2].send(1, frames)
        async with servers[1].bus.subscribe("bus.counters") as events:
            await servers.wait_for_status(1, lambda status: status["direct"][0]["malformed"] == 4)
            counted = 0
            while counted < 4:
                counted = (await anext(events)).body["changed"].get("malformed body", 0)
        assert (await servers[1].bus.call("bus", "status"))["counters"]["malformed body"] == 4
        await put(servers, 1, 1)
        assert (await servers[1].bus.call("registry", "status"))["primary"] == 1


async def test_direct_messages_are_copied_to_a_tap_only_while_it_is_on(folder: Path) -> None:
    async with three_nodes(folder, curve=True) as servers:
        await servers.start_all()
        await wait_for_direct_links(servers)
        copies = [BrokerCounter(node, "bus.tap_show") for node in servers.nodes]
        filter = 'topic =~ "registry.message*"'
        for number in (1, 2):
            bus = servers[number].bus
            tap = (await bus.call("bus", "tap_attach", filter=filter, payload=True))["tap"]
            records: list[Any] = []
            while not {"in", "out"} <= {item["direction"] for item in records if item["kind"] == "request"}:
                await put(servers, 1, len(records))
                records += (await bus.call("bus", "tap_next", tap=tap, wait=0.1))["records"]
            tapped = next(item for item in records if item["direction"] == "out")
            assert (tapped["source"], tapped["destination"][:9]) == (f"registry@{number}", "registry@")
            labels = ("append", "heartbeat") if number == 1 else ("appended",)
            assert tapped["topic"] in [f"registry.message.{label}" for label in labels]
            assert msgspec.msgpack.decode(tapped["body"])["type"] == ("Append" if number == 1 else "Appended")
            account = await bus.call("bus", "tap_detach", tap=tap)
            counted = account["counters"]
            assert counted["matched"] == counted["fetched"] == len(records) + len(account["records"])
            assert copies[number - 1].count
        for element in copies:
            element.count = 0
        while True:  # The notice that the tap has closed may still be in flight.
            before = [element.count for element in copies]
            for number in range(5):
                await put(servers, 1, number)
            if [element.count for element in copies] == before:
                break


async def test_forged_tap_copies_are_refused_and_an_unneeded_one_is_reported(folder: Path) -> None:
    async with three_nodes(folder) as servers:
        bus = servers[1].bus
        head = encode_envelope(
            Envelope(Kind.REQUEST, source="registry@1", destination="registry@2", topic="registry.message")
        )
        for direction in ("in", "out"):
            with pytest.raises(errors.Denied, match="may show only its own messages"):
                await bus.call("bus", "tap_show", direction=direction, header=head, body=b"")
        with pytest.raises(errors.Malformed):
            await bus.call("bus", "tap_show", direction="out", header=b"x", body=b"")
        own_envelope = encode_envelope(
            Envelope(Kind.REQUEST, source="tester@1", destination="registry@2", topic="registry.message")
        )
        async with bus.subscribe("bus.tap") as events:
            await bus.call("bus", "tap_show", direction="out", header=own_envelope, body=b"")
            assert (await anext(events)).body == {"on": False}
