"""Arbitrary requests from unprivileged users crash nothing, change nothing, are all answered, and are counted.

The tests use raw sockets on `bus.sock`, so envelopes and bodies can be anything. The broker treats them as read-only
users or as operators. Every method of every service gets random arguments, invalid bodies and inconsistent batches.
"""

import asyncio
import logging
import math
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from operator import itemgetter
from pathlib import Path
from typing import Any

import lz4.block
import msgspec
import pytest
import zmq
from covey.bus import codec
from covey.bus.messages import (
    HELLO,
    PROTOCOL,
    READ,
    SUBSCRIBE,
    WELCOME,
    Envelope,
    Hello,
    Kind,
    Role,
    Subscribe,
    Welcome,
)
from covey.bus.rpc.client import Client, connect
from covey.bus.server import broker_service
from covey.bus.server.broker import Broker
from covey.components.registry.service import RegistryService
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from support.nodes.in_process import define_cluster, retry_until, running
from support.nodes.with_fake_dcm import free_port

pytestmark = pytest.mark.xdist_group("hostile-verbs")

EXAMPLES = 12
REQUESTS_PER_EXAMPLE = 70
"""Requests in one example. They are sent together, since some are long polls."""

REQUEST_TIMEOUT_SECONDS = 0.1
WAIT_SECONDS = 30.0
NOBODY = 65534

STOPPING_METHODS = frozenset({"dcm.node_offline", "dcm.cluster_offline"})
"""An operator may legitimately stop the node with these, which would end the test."""


class RawClient:
    """A socket on the bus that can send anything."""

    def __init__(self, folder: Path) -> None:
        self.socket = zmq.Context.instance().socket(zmq.DEALER)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.connect(f"ipc://{folder}/run/bus.sock")
        self.name = ""
        self.next = 1

    def send(self, *frames: bytes) -> None:
        self.socket.send_multipart(frames)

    def envelope(self, kind: Kind, body: bytes = b"", **fields: Any) -> None:
        self.send(codec.encode_envelope(Envelope(kind, **fields)), body)

    async def receive(self, count: int) -> list[tuple[Envelope, bytes]]:
        """Return the next `count` messages; raises AssertionError if they do not arrive."""
        found: list[tuple[Envelope, bytes]] = []
        deadline = time.monotonic() + WAIT_SECONDS
        while len(found) < count:
            try:
                frames = self.socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                assert time.monotonic() < deadline, f"{len(found)} of {count} messages came"
                await asyncio.sleep(0.005)
            else:
                found.append((codec.decode_envelope(frames[0]), frames[1]))
        return found

    async def call_all(self, requests: list[tuple[str, list[bytes], bool]]) -> list[tuple[str, str]]:
        """Send requests (topic, items, compressed), and return each topic with its error code, or ""."""
        pending: dict[int, str] = {}
        for topic, items, compressed in requests:
            ids = tuple(range(self.next, self.next + len(items)))
            self.next += len(items)
            pending |= dict.fromkeys(ids, topic)
            self.envelope(
                Kind.REQUEST,
                codec.join_items(items),
                ids=ids,
                count=len(ids),
                destination=topic.rpartition(".")[0],
                topic=topic,
                budget=REQUEST_TIMEOUT_SECONDS,
                compressed=compressed,
            )
        responses: list[tuple[str, str]] = []
        deadline = time.monotonic() + 2 * WAIT_SECONDS  # Control messages keep `receive` from timing out.
        while pending:
            assert time.monotonic() < deadline, f"no response to {sorted(pending.values())}"
            for envelope, body in await self.receive(1):
                if not envelope.ids:
                    continue
                for entry, item in codec.split_message(envelope, body):
                    code = codec.decode_error(item).code if entry.kind is Kind.ERROR else ""
                    responses.append((pending.pop(entry.ids[0]), code))  # A KeyError means that it was answered twice.
        return responses


class NodeUnderTest:
    """A node in its own cluster, with the raw clients on its bus."""

    def __init__(self, folder: Path, bus: Client, broker: Broker) -> None:
        self.folder = folder
        self.bus = bus
        self.broker = broker
        self.verbs: dict[str, dict[str, Any]] = {}
        self.raw_clients: list[RawClient] = []

    async def discover_methods(self) -> None:
        """Discover all RPC methods. Only a component sees the arguments of all."""
        clients = (await self.bus.call("bus", "status"))["parties"]
        async with connect(endpoint=self.broker.endpoint, name="surveyor", component=True) as bus:
            for service in [service for client in clients for service in client["services"]]:
                for item in await bus.call(service, "describe"):
                    self.verbs[f"{service}.{item['verb']}"] = item

    async def connect_raw(self, role: Role, uid: int = NOBODY) -> RawClient:
        """Connect a raw client that the broker treats as a user with this role."""
        raw = RawClient(self.folder)
        self.raw_clients.append(raw)
        raw.envelope(Kind.CONTROL, msgspec.msgpack.encode(Hello()), topic=HELLO)
        ((envelope, body),) = await raw.receive(1)
        assert envelope.topic == WELCOME
        raw.name = msgspec.msgpack.decode(body, type=Welcome).name
        (client,) = [item for item in self.broker.router.clients.values() if item.name == raw.name]
        client.role, client.uid = role, uid
        return raw

    async def snapshot(self) -> Any:
        """Return what the read-only role must not change: the registry, the groups, and all files but logs."""
        status = await self.bus.call("registry", "status")
        listed = await self.bus.call("registry", "ls", prefix="/")
        node = await self.bus.call("dcm", "node_show")
        groups = await self.bus.call("groups", "ls")
        return status["incarnation"][:2], status["revision"], listed["items"], node, groups, files(self.folder)


def files(folder: Path) -> dict[str, bytes]:
    """Return the files of a state directory, except sockets and logs."""
    found = {str(path.relative_to(folder)): path for path in folder.rglob("*") if path.is_file()}
    return {name: path.read_bytes() for name, path in found.items() if "run/" not in name and "log" not in name.lower()}


@asynccontextmanager
async def running_node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[NodeUnderTest]:
    """Run a node with a cluster of its own."""
    brokers: list[Broker] = []

    class RecordedBroker(Broker):
        def __init__(self, *arguments: Any) -> None:
            super().__init__(*arguments)
            brokers.append(self)

    monkeypatch.setattr(broker_service, "Broker", RecordedBroker)
    # The broker drops a response that is later than this, because the caller has timed out. A raw client never does.
    monkeypatch.setattr("covey.bus.server.routing.pending.EXPIRY_GRACE_SECONDS", 2 * WAIT_SECONDS)
    with tempfile.TemporaryDirectory(prefix="cv") as name:
        async with running(Path(name), 1, free_port()) as bus:
            await define_cluster(bus)
            found = NodeUnderTest(Path(name) / "n1", bus, brokers[0])
            await found.discover_methods()
            yield found
            for raw_client in found.raw_clients:
                raw_client.socket.close()


@pytest.fixture(scope="module")
def runner() -> Iterator[tuple[asyncio.Runner, NodeUnderTest]]:
    """One loop and one node for all tests of this module. The node is paused between tests."""
    with pytest.MonkeyPatch.context() as patch, asyncio.Runner() as loop:
        stack = AsyncExitStack()
        found = loop.run(stack.enter_async_context(running_node(patch)))
        yield loop, found
        loop.run(stack.aclose())


ANY = st.recursive(
    st.none()
    | st.booleans()
    | st.sampled_from([0, 1, -1, 2**31, 2**63 - 1, 2**64 - 1, -(2**63), 0.5, 1e308, float("inf"), float("nan")])
    | st.sampled_from(
        ["", "/", "/x", "/nodes/", "n1", "sys.registry", "host", "\0", "..", "../../etc", "x" * 3000, "é"]
    )
    | st.binary(max_size=20),
    lambda each: (
        st.lists(each, max_size=3) | st.dictionaries(st.sampled_from(["a", "name", "", "id"]), each, max_size=3)
    ),
    max_leaves=4,
)
NESTED = b"\x91" * 5000 + b"\xc0"
BROKEN = st.one_of(st.binary(max_size=40), st.sampled_from([b"", b"\xc1", NESTED, b"\x81\xa1a" + NESTED, b"\xdf" * 5]))


def values_for(schema: dict[str, Any]) -> st.SearchStrategy[Any]:
    """Return values for an argument: mostly of its own type, else anything."""
    kinds = {item.get("type") for item in [schema, *schema.get("anyOf", [])]}
    strategies: list[st.SearchStrategy[Any]] = [ANY]
    if "integer" in kinds or "number" in kinds:
        strategies.append(st.sampled_from([0, 1, 2, -1, 77, 2**40, 2**63]))
    if "number" in kinds:
        strategies.append(st.sampled_from([0.0, 0.01, -1.0, 1e300, float("inf"), float("nan")]))
    if "string" in kinds:
        strategies += [
            st.sampled_from(["", "/", "/app/x", "/nodes/1", "n1", "host", "sys.registry", "app", "a" * 300])
        ] * 2
    if "array" in kinds:
        strategies.append(st.lists(ANY, max_size=3))
    if "object" in kinds:
        strategies.append(st.dictionaries(st.sampled_from(["name", "a", ""]), ANY, max_size=2))
    if "enum" in schema:
        strategies.append(st.sampled_from(schema["enum"]))
    return st.one_of(strategies)


@st.composite
def requests(draw: st.DrawFn, target: NodeUnderTest, role: Role) -> list[tuple[str, list[bytes], bool]]:
    """Return requests to any methods with arguments and bodies of any kind."""
    generated = []
    for topic in draw(
        st.lists(st.sampled_from(sorted(target.verbs)), min_size=REQUESTS_PER_EXAMPLE, max_size=REQUESTS_PER_EXAMPLE)
    ):
        known = target.verbs[topic]["arguments"].get("properties", {})
        how = draw(st.integers(0, 9))
        if how < 7 and not (role > Role.LOOK and topic in STOPPING_METHODS):
            arguments = {
                name: draw(values_for(schema)) for name, schema in known.items() if draw(st.integers(0, 9)) < 9
            }
            if how == 6:
                arguments |= {draw(st.sampled_from(["self", "request", "args", "_arguments", "", "x"])): draw(ANY)}
            if "wait" in known and isinstance(arguments.get("wait"), float):
                arguments["wait"] = min(arguments["wait"], 1.0)
            generated.append((topic, [codec.encode_item(arguments)], False))
        elif how < 9:
            generated.append((topic, [draw(BROKEN)], draw(st.booleans())))
        else:  # A batch that is partly or wholly invalid.
            generated.append((topic, [draw(BROKEN), codec.encode_item({"no-such": 1})], draw(st.booleans())))
    return generated


def error_messages(records: list[logging.LogRecord]) -> list[str]:
    return [record.getMessage() for record in records if record.levelno >= logging.ERROR]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Do not use the `random` module")  # The node's threads use it.
@pytest.mark.filterwarnings("ignore:It looks like `register_random`")  # The same warning in Python 3.14.
@pytest.mark.filterwarnings("ignore:Generating overly large repr")  # It would hide the real failure.
@pytest.mark.parametrize("role", [Role.LOOK, Role.OPERATOR])
def test_every_request_is_answered_and_unprivileged_ones_change_nothing(
    runner: tuple[asyncio.Runner, NodeUnderTest], role: Role, caplog: pytest.LogCaptureFixture
) -> None:
    loop, target = runner
    raw = loop.run(target.connect_raw(role))
    before = loop.run(target.snapshot())
    seen: Counter[str] = Counter()
    tried: set[str] = set()

    def check(batch: list[tuple[str, list[bytes], bool]]) -> None:
        responses = loop.run(raw.call_all(batch))
        for topic, code in responses:
            seen[code] += 1
            tried.add(topic)
            assert code != "core.internal", topic
            needed = Role[target.verbs[topic]["role"].upper()]
            # The arguments of these methods decide, so an error in them may come first.
            handler = getattr(RegistryService, topic.removeprefix("registry."), None)
            reads_arguments_first = hasattr(handler, "__covey_checks_caller__")
            is_refused = code == "bus.denied" or (reads_arguments_first and code != "")
            assert needed <= role or is_refused, (topic, code)
        assert not error_messages(caplog.records)
        loop.run(target.bus.call("dcm", "ping"))

    # Requests change the node, and a logged error stays, so shrinking would only repeat the failure for minutes.
    @settings(
        max_examples=EXAMPLES,
        deadline=None,
        derandomize=True,
        database=None,
        suppress_health_check=list(HealthCheck),
        phases=[Phase.generate],
    )
    @given(requests(target, role))
    def send_random_requests(batch: list[tuple[str, list[bytes], bool]]) -> None:
        check(batch)

    send_random_requests()
    for topic in sorted(target.verbs.keys() - tried):  # Cover the methods that the examples missed.
        check([(topic, [codec.encode_item({"no-such": 1})], False)])
    after = loop.run(target.snapshot())
    if role is Role.LOOK:
        assert after == before
    else:
        other_files = [
            {name: data for name, data in found[-1].items() if "/registry/" not in name} for found in (before, after)
        ]
        assert other_files[0] == other_files[1], "an operator may write to the registry alone"
    assert seen["bus.denied"] and seen[""] and seen["bus.malformed"] and seen["bus.bad_arguments"]
    assert tried == target.verbs.keys()
    target.broker.router.check_invariants()


@pytest.mark.slow
def test_every_kind_of_refusal_is_counted(runner: tuple[asyncio.Runner, NodeUnderTest]) -> None:
    loop, target = runner

    async def main() -> None:
        raw = await target.connect_raw(Role.LOOK)
        addressing = {"destination": "registry", "topic": "registry.put"}
        good = codec.encode_envelope(Envelope(Kind.REQUEST, (1,), **addressing))
        subscribe = msgspec.msgpack.encode(Subscribe("a*b"))
        far = msgspec.msgpack.encode(Subscribe("x", 77))
        kinds: dict[str, list[tuple[bytes, ...]]] = {
            "malformed": [
                (b"",),
                (b"one frame",),
                (good, b"", b"three"),
                (b"", b""),
                (bytes([PROTOCOL + 1]) + good[1:], b""),
                (good[:-4], b""),
                (b"\x02" + NESTED, b""),
                (b"\x02" + b"x" * codec.MAX_ENVELOPE_BYTES, b""),
                (codec.encode_envelope(Envelope(Kind.REQUEST, (1, 1), count=2, **addressing)), b"\x92\x80\x80"),
                (codec.encode_envelope(Envelope(Kind.REQUEST, (1, 2, 3), count=2, **addressing)), b"\x92\x80\x80"),
                (codec.encode_envelope(Envelope(Kind.REQUEST, (-1,), **addressing)), b"\x80"),
                (codec.encode_envelope(Envelope(Kind.EVENT, topic="x", count=500)), b"\x80"),
                (codec.encode_envelope(Envelope(Kind.CONTROL, topic=HELLO)), NESTED),
                (codec.encode_envelope(Envelope(Kind.CONTROL, topic=SUBSCRIBE)), NESTED),
            ],
            "unexpected": [(codec.encode_envelope(Envelope(Kind.CONTROL, topic="welcome")), b"")],
            "orphan_reply": [
                (codec.encode_envelope(Envelope(kind, (9,), destination=f"{name}@1", topic="x.y")), b"\x80")
                for kind in (Kind.REPLY, Kind.ERROR)
                for name in ("registry", "dcm", "nobody", raw.name)
            ],
            "read_refused": [
                (codec.encode_envelope(Envelope(Kind.CONTROL, ids, topic=READ)), b"")
                for ids in ((), (1,), (10**9, 10**9), (2**48, 0))
            ],
            "publish_refused": [
                (codec.encode_envelope(Envelope(Kind.EVENT, topic="registry.leading", sequence=1)), b"")
            ],
            "hello_refused": [
                (codec.encode_envelope(Envelope(Kind.CONTROL, topic=HELLO)), msgspec.msgpack.encode(hello))
                for hello in (Hello("registry"), Hello("", True, ("dcm",)), Hello(services=("bus",)), Hello("\0"))
            ],
            "subscribe_refused": [
                (codec.encode_envelope(Envelope(Kind.CONTROL, topic=SUBSCRIBE)), body) for body in (subscribe, far)
            ],
            "no_target": [
                (codec.encode_envelope(Envelope(Kind.REQUEST, (5,), "", where, "x.y")), b"") for where in WHERE
            ],
        }
        for name, messages in kinds.items():
            await target.bus.call("bus", "ping")
            before = Counter(target.broker.router.counters)
            for frames in messages:
                raw.send(*frames)
            deadline = time.monotonic() + WAIT_SECONDS
            while target.broker.router.counters[name] < before[name] + len(messages):
                assert time.monotonic() < deadline, (
                    name,
                    before[name],
                    target.broker.router.counters[name],
                    len(messages),
                )
                await asyncio.sleep(0.005)
            after = target.broker.router.counters
            changed = {item for item in kinds if after[item] != before[item]}
            assert (changed, after[name] - before[name]) == ({name}, len(messages))
        target.broker.router.check_invariants()

    WHERE = ("nosuch", "@", "registry@77", "registry@x", "registry@1.2.3.4", "x" * 300)
    before = loop.run(target.snapshot())
    loop.run(main())
    assert loop.run(target.snapshot()) == before


def test_a_small_body_that_unpacks_to_a_large_one_is_refused(runner: tuple[asyncio.Runner, NodeUnderTest]) -> None:
    loop, target = runner
    raw = loop.run(target.connect_raw(Role.LOOK))
    large = lz4.block.compress(b"\x00" * (codec.MAX_BODY_BYTES + 1))
    lying = (2**31).to_bytes(4, "little") + b"\0" * 10
    responses = loop.run(raw.call_all([("registry.get", [body], True) for body in (large, lying)]))
    assert [code for _, code in responses] == ["bus.too_large"] * 2


def test_a_denied_request_is_audited(runner: tuple[asyncio.Runner, NodeUnderTest]) -> None:
    loop, target = runner

    async def main() -> list[dict[str, Any]]:
        raw = await target.connect_raw(Role.LOOK, 77)  # Audit entries are rate-limited per user, so use a new one.
        refused = [("dcm.node_undefine", [codec.encode_item({"number": 1})] * 3, False)]
        assert {code for _, code in await raw.call_all(refused)} == {"bus.denied"}
        select = f'outcome == "bus.denied" && who == "{raw.name}@1"'
        found = await retry_until(lambda: target.bus.call("dcm", "log_audit", select=select), itemgetter("entries"))
        return list(found["entries"])

    (entry,) = loop.run(main())
    assert (entry["what"], entry["uid"], entry["with"]) == ("node_undefine", 77, {"role": "look", "times": 3})


def test_malformed_bodies_are_counted_apart_from_invalid_arguments(
    runner: tuple[asyncio.Runner, NodeUnderTest],
) -> None:
    loop, target = runner
    kinds = {
        "malformed body": [b"", b"\xc1\xff", b"\x81\xa5wa", b"\x80\x80"],
        "malformed deep": [b"\x91" * 1_000_000 + b"\xc0"],  # Python 3.14 can skip over 100,000 levels.
        "error bus.bad_arguments": [b"\x90", b"\xc0", codec.encode_item({"no-such": 1}), codec.encode_item({1: 1})],
    }

    async def main() -> None:
        raw = await target.connect_raw(Role.LOOK)
        for service, verb in (("registry", "get"), ("bus", "status"), ("dcm", "ping")):
            for name, bodies in kinds.items():
                before = Counter(target.broker.router.counters)
                codes = [
                    code for _, code in await raw.call_all([(f"{service}.{verb}", [body], False) for body in bodies])
                ]
                after = target.broker.router.counters
                assert {kind: after[kind] - before[kind] for kind in kinds} == dict.fromkeys(kinds, 0) | {
                    name: len(bodies)
                }, (service, codes)

    loop.run(main())


@pytest.mark.slow
def test_no_request_sets_a_timer_to_nan(
    runner: tuple[asyncio.Runner, NodeUnderTest], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a timer breaks the order of the loop's timers, so that others can be late by any amount."""
    loop, target = runner
    plausible = {"string": "Host", "integer": 1, "number": float("nan"), "array": [], "object": {}, "boolean": False}
    call_at, times, culprits = loop.get_loop().call_at, [], []

    def record(when: float, *arguments: Any, **keywords: Any) -> asyncio.TimerHandle:
        times.append(when)
        return call_at(0.0 if math.isnan(when) else when, *arguments, **keywords)

    monkeypatch.setattr(loop.get_loop(), "call_at", record)
    raw = loop.run(target.connect_raw(Role.OPERATOR))
    for topic, method in sorted(target.verbs.items()):
        types = {
            name: schema.get("anyOf", [schema])[0].get("type")
            for name, schema in method["arguments"].get("properties", {}).items()
        }
        if "number" in types.values() and topic not in STOPPING_METHODS:
            required = method["arguments"].get("required", ())
            arguments = {
                name: plausible.get(kind) for name, kind in types.items() if name in required or kind == "number"
            }
            times.clear()
            loop.run(raw.call_all([(topic, [codec.encode_item(arguments)], False)]))
            culprits += [topic] if any(map(math.isnan, times)) else []
    assert culprits == []
