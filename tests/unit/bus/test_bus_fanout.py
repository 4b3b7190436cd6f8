"""Which subscriber gets which event, what a new one is sent, and what a slow one misses."""

import msgspec
import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import READ, SUBSCRIBED, UNSUBSCRIBE, Envelope, Hello, Kind, NodeInfo, Role, Subscribe
from covey.bus.peers.endpoints import Output
from covey.bus.peers.session import PEER_TIMEOUT_SECONDS
from covey.bus.server.events import fanout, retained
from covey.bus.server.routing.router import Router
from covey.bus.transport.flow_control import WINDOW_MESSAGES
from msgspec import msgpack
from support.bus.router import (
    confirmation_body,
    control_messages,
    delivered_events,
    envelope_of,
    errors_in,
    event,
    make_router,
    subscribe_message,
)


@pytest.fixture
def router() -> Router:
    router = make_router()
    for key in "xyz":
        router.connections.hello(key, Hello(), Role.ADMIN, 0, 200 + ord(key))
    return router


def subscribe(router: Router, key: str, topic: str, node: int = 0) -> list[Output]:
    return router.from_client(key, *subscribe_message(topic, node), 0.0)


def publish(router: Router, topic: str, sequence: int = 1, count: int = 1, body: bytes = b"\xc0") -> list[Output]:
    return router.from_client("a", event(topic, sequence, count), body, 0.0)


def fill(router: Router, key: str, messages: int = WINDOW_MESSAGES) -> None:
    window = router.clients[key].window
    assert window
    for _ in range(messages):
        window.add(1)


def read_all(router: Router, key: str) -> list[Output]:
    window = router.clients[key].window
    assert window
    ids = window.totals
    return router.from_client(key, Envelope(Kind.CONTROL, ids, topic=READ), b"", 0.0)


def test_exact_and_wildcard_subscribers_each_get_an_event_once(router: Router) -> None:
    for key, topic in (("x", "app.a"), ("x", "app.*"), ("y", "app.a.b"), ("z", "*"), ("y", "ap.*")):
        assert control_messages(subscribe(router, key, topic)) == [(key, "subscribed")]
    subscribers = {
        topic: sorted(key for key, _, _ in delivered_events(publish(router, topic)))
        for topic in ("app.a", "app.a.b", "app.a.c", "app", "appx", "ap.y")
    }
    assert subscribers == {
        "app.a": ["x", "z"],
        "app.a.b": ["x", "y", "z"],
        "app.a.c": ["x", "z"],
        "app": ["z"],
        "appx": ["z"],
        "ap.y": ["y", "z"],
    }
    router.check_invariants()


def test_the_broker_sets_the_source_and_keeps_the_sequence(router: Router) -> None:
    subscribe(router, "x", "app.a")
    (output,) = publish(router, "app.a", 41, 3, b"\x93\1\2\3")
    envelope = envelope_of(output)
    assert (envelope.source, envelope.sequence, envelope.count, envelope.welcome) == ("client-1@1", 41, 3, False)


def test_an_event_is_encoded_once_for_all(router: Router) -> None:
    for key in "xyz":
        subscribe(router, key, "app.a")
    outputs = publish(router, "app.a")
    assert len(outputs) == 3
    assert len({id(output.frame) for output in outputs}) == 1
    assert router.counters["events_delivered"] == 3


def test_a_new_subscriber_gets_the_last_event_of_each_source_and_topic(router: Router) -> None:
    for number in range(1, 4):
        publish(router, "app.a", number)
    router.from_client("x", event("app.a", 9), b"\1", 0.0)
    router.from_client("x", event("app.b", 1), b"\2", 0.0)
    publish(router, "other", 1)
    confirmed, *redelivered = subscribe(router, "y", "app.*")
    assert envelope_of(confirmed).topic == SUBSCRIBED
    envelopes = {(envelope_of(output).source, envelope_of(output).topic): envelope_of(output) for output in redelivered}
    assert {key: envelope.sequence for key, envelope in envelopes.items()} == {
        ("client-1@1", "app.a"): 3,
        ("client-2@1", "app.a"): 9,
        ("client-2@1", "app.b"): 1,
    }
    assert all(envelope.welcome for envelope in envelopes.values())


def test_a_duplicate_subscription_is_confirmed_again_and_one_unsubscribe_ends_it(router: Router) -> None:
    publish(router, "app.a")
    assert [len(subscribe(router, "x", "app.a")) for _ in range(2)] == [2, 2]
    assert len(publish(router, "app.a", 2)) == 1
    router.from_client("x", *subscribe_message("app.a", verb=UNSUBSCRIBE), 0.0)
    assert publish(router, "app.a", 3) == []
    router.check_invariants()


@pytest.mark.parametrize("topic", ["", "a*", "*.a", "a.*.b", "x" * 256, "**"])
def test_an_invalid_topic_is_rejected_with_its_name(router: Router, topic: str) -> None:
    (output,) = router.from_client(
        "x", Envelope(Kind.CONTROL, (5,), topic="subscribe"), msgpack.encode(Subscribe(topic)), 0.0
    )
    (error,) = errors_in(output)
    assert (envelope_of(output).topic, envelope_of(output).ids, error.details) == (
        "subscribe",
        (5,),
        {"topic": topic, "node": 0},
    )
    assert router.counters["subscribe_refused"] == 1


@pytest.mark.parametrize("body", [b"", b"\xc1", b"\x91\1", msgpack.encode({"topic": 3})])
def test_a_subscription_that_does_not_decode_is_counted_and_rejected(router: Router, body: bytes) -> None:
    (rejection,) = router.from_client("x", Envelope(Kind.CONTROL, topic="subscribe"), body, 0.0)
    assert isinstance(codec.decode_error(rejection.body), errors.UsageError)
    assert router.counters["malformed"] == 1


def test_subscriptions_are_bounded(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(fanout.MAX_SUBSCRIPTIONS):
        subscribe(router, "x", f"app.t{number}")
    (output,) = subscribe(router, "x", "one.more")
    assert isinstance(errors_in(output)[0], errors.Overloaded)
    assert control_messages(subscribe(router, "x", "app.t0")) == [("x", "subscribed")]
    router.connections.remove_client("x", "test")
    router.check_invariants()


def test_a_slow_subscriber_loses_only_its_own_events_and_catches_up(router: Router) -> None:
    for key in "xy":
        subscribe(router, key, "app.*")
    fill(router, "x")
    outputs = [
        output for number in range(1, 6) for topic in ("app.a", "app.b") for output in publish(router, topic, number)
    ]
    assert {key for key, _, _ in delivered_events(outputs)} == {"y"} and len(outputs) == 10
    assert (router.clients["x"].dropped, router.counters["events_dropped"]) == (10, 10)
    redelivered = read_all(router, "x")
    assert sorted(delivered_events(redelivered)) == [("x", "app.a", 5), ("x", "app.b", 5)]
    assert all(envelope_of(output).welcome for output in redelivered)
    assert read_all(router, "x") == []
    assert delivered_events(publish(router, "app.a", 6)) == [("x", "app.a", 6), ("y", "app.a", 6)]


def test_a_newer_event_replaces_the_catch_up(router: Router) -> None:
    subscribe(router, "x", "app.a")
    fill(router, "x")
    publish(router, "app.a", 1)
    window = router.clients["x"].window
    assert window
    window.acknowledge(*window.totals)  # As if its READ had arrived just before.
    assert delivered_events(publish(router, "app.a", 2)) == [("x", "app.a", 2)]
    assert router.clients["x"].missed == {}


def test_retained_events_wait_for_space_in_the_window(router: Router) -> None:
    publish(router, "app.a", 3)
    fill(router, "x")
    assert control_messages(subscribe(router, "x", "app.a")) == [("x", "subscribed")]
    assert delivered_events(read_all(router, "x")) == [("x", "app.a", 3)]


def test_unsubscribing_forgets_the_missed_events(router: Router) -> None:
    for topic in ("app.a", "app.*", "other"):
        subscribe(router, "x", topic)
    fill(router, "x")
    publish(router, "app.a")
    publish(router, "other")
    router.from_client("x", *subscribe_message("app.*", verb=UNSUBSCRIBE), 0.0)
    assert {key[2] for key in router.clients["x"].missed} == {"app.a", "other"}
    router.from_client("x", *subscribe_message("app.a", verb=UNSUBSCRIBE), 0.0)
    assert {key[2] for key in router.clients["x"].missed} == {"other"}


def test_retained_events_are_bounded_in_number_and_bytes(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retained, "MAX_RETAINED_EVENTS", 4)
    for number in range(6):
        publish(router, f"app.t{number}")
    publish(router, "app.t2", 2)
    publish(router, "app.t6")
    assert [topic for _, _, topic in router.fanout.retained.events] == ["bus.party", "app.t5", "app.t2", "app.t6"]
    router.check_invariants()
    monkeypatch.setattr(retained, "MAX_RETAINED_BYTES", 1220)
    publish(router, "app.large", body=bytes(940))
    assert [topic for _, _, topic in router.fanout.retained.events] == ["bus.party", "app.large"]
    publish(router, "app.huge", body=bytes(1300))
    assert [topic for _, _, topic in router.fanout.retained.events] == ["bus.party", "app.large"]
    router.check_invariants()


def test_tracking_of_missed_events_is_bounded_but_all_are_counted(
    router: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fanout, "MAX_MISSED", 3)
    subscribe(router, "x", "*")
    fill(router, "x")
    for number in range(10):
        publish(router, f"app.t{number}")
    assert (len(router.clients["x"].missed), router.clients["x"].dropped) == (3, 10)


def test_the_subscriber_cache_is_bounded(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fanout, "MAX_CACHED_TOPICS", 10)
    subscribe(router, "x", "app.*")
    for number in range(25):
        assert len(publish(router, f"app.t{number}")) == 1
    assert len(router.fanout._cache) <= 10


# --- events of other nodes ---------------------------------------------------------------------------------------


def remote_event(router: Router, sequence: int, topic: str = "app.a", *, welcome: bool = False) -> list[Output]:
    envelope = event(topic, sequence, source="dcm@2", welcome=welcome)
    return router.from_link(2, envelope, b"\1", 0.0)


def link_messages(outputs: list[Output]) -> list[tuple[object, str, object]]:
    return [
        (output.connection.key, envelope_of(output).topic, msgpack.decode(output.body)["topic"])
        for output in outputs
        if output.connection.port == "link"
    ]


def confirm(router: Router, topic: str = "app.a") -> list[Output]:
    return router.from_link(2, Envelope(Kind.CONTROL, topic=SUBSCRIBED), confirmation_body(topic), 0.0)


def test_one_remote_subscription_serves_all_local_subscribers(router: Router) -> None:
    router.subscriptions.link_up(2)
    assert link_messages(subscribe(router, "x", "app.a", 2)) == [(2, "subscribe", "app.a")]
    assert subscribe(router, "y", "app.a", 2) == []
    (first, second) = confirm(router)
    assert [msgpack.decode(output.body) for output in (first, second)] == [
        msgpack.decode(msgpack.encode(Subscribe("app.a", 2)))
    ] * 2
    assert sorted(key for key, _, _ in delivered_events(remote_event(router, 1))) == ["x", "y"]
    assert delivered_events(publish(router, "app.a")) == []
    outputs = subscribe(router, "z", "app.a", 2)
    # Only node 2 knows which sources are still connected.
    assert ("z", "subscribed") in control_messages(outputs) and link_messages(outputs) == [(2, "subscribe", "app.a")]
    assert sorted(key for key, _, _ in delivered_events(remote_event(router, 1, welcome=True))) == ["x", "y", "z"]
    for key in "xy":
        assert router.from_client(key, *subscribe_message("app.a", 2, UNSUBSCRIBE), 0.0) == []
    assert link_messages(router.connections.remove_client("z", "test")) == [(2, "unsubscribe", "app.a")]
    assert not [key for key in router.fanout.remote_retained.events if key[0] == 2]
    router.check_invariants()


def test_a_remote_subscription_is_renewed_after_its_link_fails(router: Router) -> None:
    # The link is not up yet.
    assert link_messages(subscribe(router, "x", "app.a", 2)) == link_messages(router.sweep(0.0)) == []
    assert router.subscriptions.required_links() == {2}
    assert link_messages(router.subscriptions.link_up(2)) == [(2, "subscribe", "app.a")]
    assert link_messages(router.sweep(1.0)) == [(2, "subscribe", "app.a")]  # It has not been confirmed yet.
    confirm(router)
    assert link_messages(router.sweep(2.0)) == []
    router.fanout.confirmed[2, "app.a"] -= 60
    router.link_down(2, "gone")
    assert link_messages(router.sweep(3.0)) == []
    outputs = router.subscriptions.link_up(2)
    assert (
        link_messages(outputs) == [(2, "subscribe", "app.a")]
        and msgpack.decode(outputs[0].body)["since"] >= PEER_TIMEOUT_SECONDS
    )
    assert control_messages(confirm(router)) == [("x", "subscribed")]


def test_since_returns_disconnected_sources_with_their_missed_counts(router: Router) -> None:
    publish(router, "app.old")
    publish(router, "app.new", 2)
    store = router.fanout.retained
    for key, stored in store.events.items():
        if key[2] == "app.old":
            store.events[key] = stored._replace(at=stored.at - 60)
        else:
            envelope = msgspec.structs.replace(stored.envelope, run=int(stored.at * 1e6))
            store.events[key] = stored._replace(envelope=envelope)
    router.connections.remove_client("a", "test")
    for since, expected in ((0.0, [0, 0]), (5.0, [0, 1]), (99.0, [0, 1])):
        outputs = router.from_client(
            "x", Envelope(Kind.CONTROL, topic="subscribe"), msgpack.encode(Subscribe("app.*", 0, since)), 0.0
        )
        received = [
            (envelope_of(output).topic, envelope_of(output).lost) for output in outputs if output.kind is Kind.EVENT
        ]
        assert received == list(zip(["app.old", "app.new"], expected, strict=True)), since


def test_only_unconfirmed_subscriptions_are_repeated(router: Router) -> None:
    router.subscriptions.link_up(2)
    for topic in ("app.a", "app.b"):
        subscribe(router, "x", topic, 2)
    confirm(router, "app.a")
    assert link_messages(router.sweep(1.0)) == [(2, "subscribe", "app.b")]
    assert (2, "app.a") in router.fanout.confirmed
    router.link_down(2, "gone")
    assert link_messages(router.sweep(2.0)) == []


def test_an_event_is_compressed_once_for_all_nodes(router: Router) -> None:
    for key, number in (("p", 2), ("q", 3)):
        router.connections.add_inbound_peer(key, NodeInfo(number))
        router.from_inbound_peer(key, *subscribe_message("app.a"), 0.0)
    first, second = publish(router, "app.a", body=b"x" * 9000)
    assert first.frame is second.frame and first.body is second.body


def test_an_event_with_the_source_of_another_node_is_dropped(router: Router) -> None:
    subscribe(router, "x", "app.a", 2)
    envelope = event("app.a", source="dcm@3")
    assert router.from_link(2, envelope, b"\1", 0.0) == []
    assert router.counters["forged_source"] == 1
    assert router.from_link(2, msgspec.structs.replace(envelope, source="dcm@2", topic="x" * 300), b"\1", 0.0) == []
    assert router.counters["malformed"] == 1


def test_an_unknown_node_cannot_be_subscribed_to(router: Router) -> None:
    (output,) = subscribe(router, "x", "app.a", 9)
    assert isinstance(errors_in(output)[0], errors.Unreachable)


def test_subscribing_to_the_local_node_number_is_a_local_subscription(router: Router) -> None:
    assert control_messages(subscribe(router, "x", "app.a", 1)) == [("x", "subscribed")]
    assert len(publish(router, "app.a")) == 1


def test_events_for_a_peer_are_compressed(router: Router) -> None:
    router.connections.add_inbound_peer("p", NodeInfo(2))
    outputs = router.from_inbound_peer("p", *subscribe_message("app.*", 3), 0.0)
    assert [(output.connection, envelope_of(output).topic) for output in outputs] == [(("peer", "p"), SUBSCRIBED)]
    subscribe(router, "x", "app.a")
    local, remote = sorted(publish(router, "app.a", body=b"x" * 9000), key=lambda output: output.connection.port)
    assert (envelope_of(local).compressed, envelope_of(remote).compressed) == (False, True)
    assert codec.unpack_body(remote.body, True) == local.body
    router.connections.remove_inbound_peer("p")
    assert len(publish(router, "app.a")) == 1
    router.check_invariants()


def test_an_event_that_a_peer_could_not_take_is_redelivered_by_the_sweep(router: Router) -> None:
    router.connections.add_inbound_peer("p", NodeInfo(2))
    router.from_inbound_peer("p", *subscribe_message("app.*"), 0.0)
    (output,) = publish(router, "app.a", 5)
    assert router.handle_undeliverable(output, errors.Overloaded("full")) == []
    assert (router.counters["events_dropped"], router.counters["events_delivered"]) == (1, 0)
    redelivered = [envelope_of(output) for output in router.sweep(1.0) if output.connection.port == "peer"]
    assert [(envelope.topic, envelope.sequence, envelope.welcome) for envelope in redelivered] == [("app.a", 5, True)]


def test_a_slow_subscriber_learns_of_evicted_events_of_other_sources(
    router: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retained, "MAX_SUPERSEDED_EVENTS", 0)
    subscribe(router, "x", "app.x")
    fill(router, "x")
    for number in range(25):
        router.connections.hello(number, Hello(), Role.ADMIN, 0, 300)
        router.from_client(number, event("app.x", 1, 1), b"\xc0", 0.0)
        router.connections.remove_client(number, "goodbye")
    envelopes = [envelope_of(output) for output in read_all(router, "x")]
    assert (len(envelopes), sum(envelope.lost for envelope in envelopes)) == (10, 15)


def test_an_unconfirmed_subscription_is_repeated_at_doubling_intervals(router: Router) -> None:
    subscribe(router, "x", "app.*", 2)
    router.subscriptions.link_up(2)
    repeated_at = [second for second in range(1, 20) if router.sweep(float(second))]
    assert repeated_at == [1, 2, 4, 8, 16]


def test_a_catch_up_that_a_full_link_refuses_counts_no_further_loss(router: Router) -> None:
    router.connections.add_inbound_peer("peer", NodeInfo(2, "n2"))
    router.from_inbound_peer("peer", *subscribe_message("app.*", 0), 0.0)
    (output,) = publish(router, "app.x", count=3, body=b"\x93\x01\x02\x03")
    for _ in range(3):
        router.handle_undeliverable(output, errors.Overloaded("full"))
        (output,) = router.sweep(1.0)
        assert (envelope_of(output).welcome, envelope_of(output).lost) == (True, 2)
    assert (router.counters["events_dropped"], router.counters["events_delivered"]) == (3, 0)
