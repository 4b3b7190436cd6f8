"""For any sequence of messages, the router does not raise, its invariants hold, and every request ends once."""

from random import Random
from typing import Any

import pytest
from covey.bus import codec
from covey.bus.messages import (
    READ,
    SUBSCRIBE,
    SUBSCRIBED,
    UNSUBSCRIBE,
    Envelope,
    Hello,
    Kind,
    NodeInfo,
    Role,
    Subscribe,
)
from covey.bus.peers.endpoints import Connection, Output
from covey.bus.server.routing import requests
from covey.bus.server.routing.router import Router
from covey.errors import Overloaded
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from msgspec import msgpack, structs
from support.bus.router import LOCAL_NODE, PEERS, confirmation_body, envelope_of

pytestmark = pytest.mark.slow

CLIENTS = st.sampled_from(["a", "s", "x"])
NAMES = {"s": "store", "x": "shop"}
IDS = st.lists(st.integers(-1, 6), max_size=5).map(tuple)
SOURCES = st.sampled_from(
    ["client-1@1", "client-2@1", "store@1", "shop@1", "x@2", "y@2", "x@3", "x@0", "", "@", "client-1@5"]
)
DESTINATIONS = st.sampled_from(
    ["store", "shop", "store@1", "store@0", "store@2", "store@127.0.0.1:1", "no", "@", "store@x"]
)
TOPICS = st.sampled_from(["app.a", "app.b", "t", "", "x" * 300])
BODIES = st.sampled_from([b"", b"\x92\1\2", b"\x93\1\2\3", b"\xc1", b"x" * 9000])
HEADERS = st.builds(
    Envelope,
    kind=st.sampled_from(Kind),
    ids=IDS,
    source=SOURCES,
    destination=DESTINATIONS | SOURCES,
    topic=TOPICS | st.sampled_from([READ, SUBSCRIBE, SUBSCRIBED, UNSUBSCRIBE, "goodbye"]),
    count=st.integers(-1, 6) | st.just(10**9),
    budget=st.sampled_from([0.0, 1.0, float("nan"), float("inf"), -1.0]),
    sequence=st.integers(-1, 5),
    compressed=st.booleans(),
    welcome=st.booleans(),
    causes=st.lists(st.sampled_from(["", "s1"]), max_size=3).map(tuple),
    request_ids=st.lists(st.sampled_from(["", "r1"]), max_size=3).map(tuple),
    abouts=st.lists(st.tuples(st.sampled_from(Kind), TOPICS, st.just("c1"), st.floats()), max_size=2).map(tuple),
    which=st.binary(max_size=5),
)
SUBSCRIPTIONS = st.builds(
    Subscribe, topic=st.sampled_from(["app.a", "app.*", "*", "bus.*", "a*b", ""]), node=st.sampled_from([0, 1, 2, 9])
)


class RouterModel(RuleBasedStateMachine):
    """Sends arbitrary messages from clients and peers, some of which are valid."""

    def __init__(self) -> None:
        super().__init__()
        self.router = Router(reserved=("dcm",))
        self.now = 0.0
        # The target of each request, by caller.
        self.awaited: dict[tuple[Connection, str | None], dict[int, Connection]] = {}
        self.run(self.router.configure(LOCAL_NODE, PEERS))
        for key in "asx":
            self.hello(key, True, 0)
        for key in "pq":
            self.peer_connects_or_leaves(key, True)

    def run(self, outputs: list[Output], sender: Connection | None = None) -> None:
        """Check the outputs: each response must be awaited, and must come from the request's target."""
        for output in outputs:
            envelope = envelope_of(output)
            assert len(output.frame) <= codec.MAX_ENVELOPE_BYTES
            assert codec.is_valid_envelope(envelope), envelope
            if envelope.kind in (Kind.REPLY, Kind.ERROR) and envelope.ids:
                awaited = self.awaited[caller_key(output.connection, envelope.destination)]
                targets = {awaited.pop(number) for number in envelope.ids}
                assert envelope.source in ("bus@1", "bus@5") or targets == {sender}, envelope
            if output.connection.port == "local" and output.kind is not Kind.CONTROL and envelope.topic != "hello":
                assert output.connection.key in self.router.clients

    def send(self, port: str, key: Any, envelope: Envelope, body: bytes) -> None:
        if port == "local":
            outputs = self.router.from_client(key, envelope, body, self.now)
        else:
            outputs = self.router.from_inbound_peer(key, envelope, body, self.now)
        if envelope.kind is Kind.REQUEST:
            targets = self.awaited.setdefault(caller_key(Connection(port, key), envelope.source), {})
            for output in outputs:
                if output.kind is Kind.REQUEST:
                    ids = {number for number in envelope_of(output).ids if number}  # The others are one-way requests.
                    assert not targets.keys() & ids, "the same request was passed twice"
                    targets |= dict.fromkeys(ids, output.connection)
                elif output.kind is Kind.ERROR:  # It was rejected, so it was never pending.
                    assert not targets.keys() & set(envelope_of(output).ids)
                    targets |= dict.fromkeys(envelope_of(output).ids, Connection(port, key))
        self.run(outputs, Connection(port, key))

    @rule(key=CLIENTS, serving=st.booleans(), pid=st.sampled_from([0, 1]))
    def hello(self, key: str, serving: bool, pid: int) -> None:
        name = NAMES.get(key, "") if serving else ""
        self.run(self.router.connections.hello(key, Hello(name, True, (name,) if name else ()), Role.COMPONENT, 0, pid))

    @rule(key=CLIENTS, envelope=HEADERS, body=BODIES)
    def client_sends_anything(self, key: str, envelope: Envelope, body: bytes) -> None:
        if envelope.kind is not Kind.REQUEST:
            self.send("local", key, envelope, body)

    @rule(key=CLIENTS, destination=DESTINATIONS, ids=st.sets(st.integers(0, 3), max_size=5), mixed=st.booleans())
    def send_request(self, key: str, destination: str, ids: set[int], mixed: bool) -> None:
        envelope = Envelope(Kind.REQUEST, tuple(ids), "", destination, "t", max(len(ids), 1), budget=2.0)
        self.send("local", key, make_mixed(envelope, Kind.REQUEST) if mixed else envelope, b"")

    @rule(source=st.sampled_from(["x@2", "y@2"]), ids=st.sets(st.integers(0, 3), max_size=5), key=st.sampled_from("pq"))
    def peer_sends_request(self, source: str, ids: set[int], key: str) -> None:
        self.send(
            "peer", key, Envelope(Kind.REQUEST, tuple(ids), source, "store", "t", max(len(ids), 1), budget=2.0), b""
        )

    @rule(key=CLIENTS, source=SOURCES, ids=st.sets(st.integers(0, 3), min_size=1, max_size=5), good=st.booleans())
    def send_reply(self, key: str, source: str, ids: set[int], good: bool, mixed: bool = False) -> None:
        body = codec.join_items([b"\1"] * len(ids)) if good else b"\xc1"
        envelope = Envelope(Kind.REPLY, tuple(ids), "", source, "t", len(ids))
        self.send("local", key, make_mixed(envelope, Kind.ERROR) if mixed else envelope, body)

    @rule(key=CLIENTS, data=st.data(), also=st.sets(st.integers(0, 3), max_size=2), mixed=st.booleans())
    def reply_to_pending(self, key: str, data: Any, also: set[int], mixed: bool) -> None:
        tables = {source: table for source, table in self.router.exchange.pending.by_source.items() if table}
        if tables:
            source = data.draw(st.sampled_from(sorted(tables)))
            ids = {data.draw(st.sampled_from(sorted(tables[source])))} | also
            self.send_reply(key, source, ids, True, mixed)

    @rule(link=st.sampled_from([2, 3, "127.0.0.1:1"]), source=SOURCES, ids=st.sets(st.integers(0, 3), min_size=1))
    def link_sends_reply(self, link: int | str, source: str, ids: set[int]) -> None:
        body = codec.join_items([b"\1"] * len(ids))
        envelope = Envelope(Kind.REPLY, tuple(ids), "x@2", source, "t", len(ids))
        self.run(self.router.from_link(link, envelope, body, 0.0), Connection("link", link))

    @rule(link=st.sampled_from([2, 3, "127.0.0.1:1"]), envelope=HEADERS, body=BODIES)
    def link_sends_anything(self, link: int | str, envelope: Envelope, body: bytes) -> None:
        self.run(self.router.from_link(link, envelope, body, 0.0), Connection("link", link))

    @rule(key=st.sampled_from("pq"), envelope=HEADERS, body=BODIES)
    def peer_sends_anything(self, key: str, envelope: Envelope, body: bytes) -> None:
        self.send("peer", key, envelope, body)

    @rule(key=CLIENTS | st.sampled_from("pq"), wanted=SUBSCRIPTIONS, topic=st.sampled_from([SUBSCRIBE, UNSUBSCRIBE]))
    def subscription(self, key: str, wanted: Subscribe, topic: str) -> None:
        port = "peer" if key in ("p", "q") else "local"
        self.send(port, key, Envelope(Kind.CONTROL, topic=topic), msgpack.encode(wanted))

    @rule(topic=st.sampled_from(["app.a", "app.*"]))
    def confirmed(self, topic: str) -> None:
        envelope = Envelope(Kind.CONTROL, topic=SUBSCRIBED)
        self.run(self.router.from_link(2, envelope, confirmation_body(topic), 0.0))

    @rule(key=CLIENTS, messages=st.integers(1, 9000))
    def does_not_read(self, key: str, messages: int) -> None:
        client = self.router.clients.get(key)
        if client and client.window:
            for _ in range(messages):
                client.window.add(1)

    @rule(key=CLIENTS)
    def reads(self, key: str) -> None:
        client = self.router.clients.get(key)
        if client and client.window:
            ids = client.window.totals
            self.send("local", key, Envelope(Kind.CONTROL, ids, topic=READ), b"")

    @rule(key=CLIENTS)
    def client_leaves(self, key: str) -> None:
        self.forget(Connection("local", key))
        self.run(self.router.connections.remove_client(key, "test"))

    @rule(key=st.sampled_from("pq"), connects=st.booleans())
    def peer_connects_or_leaves(self, key: str, connects: bool) -> None:
        if connects:
            self.router.connections.add_inbound_peer(key, NodeInfo(2))
        else:
            self.forget(Connection("peer", key))
            self.run(self.router.connections.remove_inbound_peer(key))

    @rule(link=st.sampled_from([2, 3, "127.0.0.1:1"]), up=st.booleans())
    def link(self, link: int | str, up: bool) -> None:
        self.run(self.router.subscriptions.link_up(link) if up else self.router.link_down(link, "test"))

    @rule(number=st.sampled_from([1, 5]))
    def configured(self, number: int) -> None:
        self.run(self.router.configure(NodeInfo(number, "n", "id", "c1", "lab", "b"), PEERS))

    @rule(seconds=st.sampled_from([0.5, 4.0]))
    def time_passes(self, seconds: float) -> None:
        self.now += seconds
        self.run(self.router.sweep(self.now))
        for key, awaited in self.awaited.items():  # Expired requests are no longer awaited.
            for number in awaited.keys() - self.pending(*key):
                del awaited[number]

    @invariant()
    def invariants_hold(self) -> None:
        self.router.check_invariants()
        for key, awaited in self.awaited.items():
            assert awaited.keys() == self.pending(*key), "a request was forgotten, or ended twice"

    def forget(self, connection: Connection) -> None:
        self.awaited = {key: awaited for key, awaited in self.awaited.items() if key[0] != connection}

    def pending(self, connection: Connection, source: str | None) -> set[int]:
        by_source = self.router.exchange.pending.by_source
        tables = (
            [by_source.get(source, {})]
            if source is not None
            else {id(table): table for table in by_source.values()}.values()
        )
        return {n for table in tables for n, entry in table.items() if entry.origin.connection == connection}


def make_mixed(envelope: Envelope, kind: Kind) -> Envelope:
    """Return a mixed batch in which every second item is of this kind."""
    if envelope.count == 1:
        return envelope
    variants = (envelope.kind, "t", "", 1.0), (kind, "u", "c1", 2.0)
    indexes = bytes(index % 2 for index in range(envelope.count))
    return structs.replace(envelope, kind=max(envelope.kind, kind), topic="t.*", abouts=variants, which=indexes)


def caller_key(connection: Connection, source: str) -> tuple[Connection, str | None]:
    """Return the key of a caller. A client has one name at a time, while a peer carries many callers."""
    return connection, source if connection.port == "peer" else None


TestRouterModel = RouterModel.TestCase
TestRouterModel.settings = settings(max_examples=30, stateful_step_count=40)


@settings(max_examples=300)
@given(st.binary(max_size=200), st.sampled_from(["party", "caller", "link"]))
def test_random_bytes_never_raise(data: bytes, port: str) -> None:
    router = Router()
    router.connections.hello("a", Hello(), Role.ADMIN, 0, 1)
    router.connections.add_inbound_peer("p", NodeInfo(2))
    try:
        envelope = codec.decode_envelope(b"\2" + data)
    except codec.Malformed:
        return
    if port == "party":
        router.from_client("a", envelope, data, 0.0)
    elif port == "caller":
        router.from_inbound_peer("p", envelope, data, 0.0)
    else:
        router.from_link(2, envelope, data, 0.0)
    router.check_invariants()


@settings(max_examples=50)
@given(st.lists(st.integers(1, 100), min_size=1, max_size=30), st.integers())
def test_batches_of_any_size_are_answered_in_any_grouping(sizes: list[int], seed: int) -> None:
    random = Random(seed)
    router = Router()
    router.connections.hello("a", Hello(), Role.ADMIN, 0, 1)
    router.connections.hello("s", Hello("store", True, ("store",)), Role.COMPONENT, 0, 2)
    next_id, unanswered = 2**31, []
    for size in sizes:
        ids = tuple(range(next_id, next_id + size))
        next_id += size
        unanswered += ids
        (output,) = router.from_client(
            "a", Envelope(Kind.REQUEST, ids, "", "store", "store.get", size, budget=9.0), b"b", 0.0
        )
        assert envelope_of(output).ids == ids
    random.shuffle(unanswered)
    while unanswered:
        group = [unanswered.pop() for _ in range(min(len(unanswered), random.randint(1, codec.MAX_BATCH_ITEMS)))]
        (output,) = router.from_client(
            "s", Envelope(Kind.REPLY, tuple(group), "", "client-1@0", "", len(group)), b"b", 0.0
        )
        assert (output.connection.key, envelope_of(output).ids) == ("a", tuple(group))
    assert router.clients["a"].in_flight == 0


@given(st.integers(1, 30))
def test_requests_in_flight_never_exceed_the_limit(limit: int) -> None:
    router = Router()
    router.connections.hello("a", Hello(), Role.ADMIN, 0, 1)
    router.connections.hello("s", Hello("store", True, ("store",)), Role.COMPONENT, 0, 2)
    old, requests.MAX_IN_FLIGHT = requests.MAX_IN_FLIGHT, limit
    try:
        for number in range(1, 41):
            (output,) = router.from_client("a", Envelope(Kind.REQUEST, (number,), "", "store", "t"), b"", 0.0)
            assert (output.kind is Kind.REQUEST) == (number <= 0.9 * limit)
            if number > 0.9 * limit:
                assert isinstance(codec.decode_error(output.body), Overloaded)
    finally:
        requests.MAX_IN_FLIGHT = old
