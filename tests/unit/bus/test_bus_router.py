"""The router: registration of clients, validation of messages, and reports of failures."""

import msgspec
import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import GOODBYE, READ, Envelope, Hello, Kind, NodeInfo, Role
from covey.bus.server.routing import names, requests
from covey.bus.server.routing.router import TRAFFIC_COUNTERS, Router
from covey.bus.transport.flow_control import WINDOW_BYTES, WINDOW_MESSAGES
from support.bus.router import (
    LOCAL_NODE,
    control_messages,
    envelope_of,
    errors_in,
    event,
    make_router,
    reply,
    request,
    subscribe_message,
)


@pytest.fixture
def router() -> Router:
    return make_router()


def test_a_request_reaches_the_service_with_a_source_that_cannot_be_forged(router: Router) -> None:
    (output,) = router.from_client("a", request(role=Role.COMPONENT, uid=0), b"body", 0.0)
    envelope = envelope_of(output)
    assert (output.connection.key, envelope.source) == ("s", "client-1@1")
    assert (envelope.role, envelope.uid, output.body) == (Role.ADMIN, 1000, b"body")


def test_a_disconnected_caller_is_forgotten_with_its_requests(router: Router) -> None:
    router.from_client("a", request(), b"", 0.0)
    router.from_client("a", Envelope(Kind.CONTROL, topic=GOODBYE), b"", 0.0)
    assert not any(router.exchange.pending.by_source.values())
    assert router.from_client("s", reply("client-1@1", 7), b"", 0.0) == []
    router.check_invariants()


@pytest.mark.parametrize("destination", ["store@7", "store@", "store@x", "store@1.2.3.4:", "x" * 300])
def test_an_invalid_node_is_rejected(router: Router, destination: str) -> None:
    (output,) = router.from_client("a", request(destination), b"", 0.0)
    assert isinstance(errors_in(output)[0], errors.Unreachable | errors.UsageError)
    assert (output.connection.key, envelope_of(output).ids) == ("a", (7,))


def test_a_peers_message_is_never_passed_on(router: Router) -> None:
    router.connections.add_inbound_peer("p", NodeInfo(2))
    envelope = msgspec.structs.replace(request("store@3"), source="x@2")
    (output,) = router.from_inbound_peer("p", envelope, b"", 0.0)
    assert isinstance(errors_in(output)[0], errors.Unreachable)


def test_a_peer_with_a_local_callers_name_does_not_get_its_routes(router: Router) -> None:
    """A clone of this node, or a node of another cluster, can have this node's number."""
    router.from_client("a", request("store@3", 1), b"", 0.0)
    router.connections.add_inbound_peer("p", LOCAL_NODE)
    envelope = msgspec.structs.replace(request("store@3", 2), source=router.clients["a"].source)
    (output,) = router.from_inbound_peer("p", envelope, b"", 0.0)
    assert output.connection == ("peer", "p") and isinstance(errors_in(output)[0], errors.Unreachable)
    router.check_invariants()


@pytest.mark.parametrize("is_connected", [False, True], ids=["connects", "disconnects"])
def test_a_peer_gets_its_reply_when_a_local_client_of_the_same_name_comes_or_goes(
    router: Router, is_connected: bool
) -> None:
    router.connections.add_inbound_peer("p", LOCAL_NODE)
    if is_connected:
        router.connections.hello("x", Hello("twin"), Role.ADMIN, 0, 102)
    router.from_inbound_peer("p", msgspec.structs.replace(request(), source="twin@1"), b"", 0.0)
    if is_connected:
        router.connections.remove_client("x", "goodbye")
    else:
        router.connections.hello("x", Hello("twin"), Role.ADMIN, 0, 102)
    router.check_invariants()
    (output,) = router.from_client("s", reply("twin@1", 7), b"yes", 0.0)
    assert (output.connection, output.body) == (("peer", "p"), b"yes")
    router.check_invariants()


def test_a_request_over_an_outbound_link_is_dropped(router: Router) -> None:
    assert router.from_link(2, request(), b"", 0.0) == []
    assert router.counters["unexpected"] == 1


def test_a_peer_cannot_speak_for_another_node(router: Router) -> None:
    router.connections.add_inbound_peer("p", NodeInfo(2))
    envelope = msgspec.structs.replace(request(), source="dcm@3")
    assert router.from_inbound_peer("p", envelope, b"", 0.0) == []
    assert router.counters["forged_source"] == 1


def test_unregistered_connections_are_asked_for_a_hello(router: Router) -> None:
    outputs = router.from_client("?", request(), b"", 0.0) + router.from_inbound_peer("?", request(), b"", 0.0)
    assert control_messages(outputs) == [("?", "hello?")] * 2
    assert router.counters["strangers"] == 2


@pytest.mark.parametrize(
    ("name", "role", "expected"),
    [
        ("store", Role.COMPONENT, errors.NameTaken),
        ("dcm", Role.ADMIN, errors.Denied),
        ("controller.gpu", Role.ADMIN, errors.Denied),
        ("greeter", Role.LOOK, errors.Denied),
        ("Bad Name", Role.ADMIN, errors.UsageError),
    ],
)
def test_taken_reserved_and_invalid_names_are_rejected(
    router: Router, name: str, role: Role, expected: type[errors.CoveyError]
) -> None:
    (output,) = router.connections.hello("n", Hello(services=(name,)), role, 1000, 200)
    assert isinstance(errors_in(output)[0], expected)
    assert "n" not in router.clients


def test_clients_and_services_are_bounded(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    many = tuple(f"s{number}" for number in range(names.MAX_SERVICES + 1))
    (output,) = router.connections.hello("n", Hello(services=many), Role.ADMIN, 0, 200)
    assert isinstance(errors_in(output)[0], errors.UsageError)
    monkeypatch.setattr(names, "MAX_CLIENTS", 2)
    (output,) = router.connections.hello("n", Hello(), Role.ADMIN, 0, 200)
    assert isinstance(errors_in(output)[0], errors.Overloaded)
    assert control_messages(router.connections.hello("a", Hello(), Role.ADMIN, 0, 100)) == [("a", "welcome")]


def test_a_name_is_taken_for_its_own_process_too(router: Router) -> None:
    (output,) = router.connections.hello("s2", Hello("store", True), Role.COMPONENT, 0, 101)
    assert isinstance(errors_in(output)[0], errors.NameTaken)
    assert router.directory.services["store"].connection.key == "s"


def test_a_second_hello_replaces_the_services(router: Router) -> None:
    router.connections.hello("a", Hello(services=("one",)), Role.ADMIN, 0, 100)
    router.connections.hello("a", Hello(services=("two",)), Role.ADMIN, 0, 100)
    assert set(router.directory.services) == {"store", "two"}
    assert envelope_of(router.from_client("s", request("two", 1), b"", 0.0)[0]).kind is Kind.REQUEST
    assert envelope_of(router.from_client("s", request("one", 2), b"", 0.0)[0]).kind is Kind.ERROR


def test_a_cached_route_ends_with_its_service(router: Router) -> None:
    router.from_client("a", request("store", 1), b"", 0.0)
    router.connections.remove_client("s", "test")
    (output,) = router.from_client("a", request("store", 2), b"", 0.0)
    assert isinstance(errors_in(output)[0], errors.NoService)


def test_a_new_node_number_is_announced_and_pending_replies_still_arrive(router: Router) -> None:
    router.from_client("a", request("store", 1, 2), b"", 0.0)
    outputs = router.configure(msgspec.structs.replace(LOCAL_NODE, number=5), {})
    assert {key for key, _ in control_messages(outputs)} == {"a", "s"}
    router.check_invariants()
    (response,) = router.from_client("s", reply("client-1@1", 1, 2), b"\x92\1\2", 0.0)
    assert response.connection.key == "a"
    assert router.configure(router.directory.node, {}) == []
    assert envelope_of(router.from_client("a", request("store@5", 3), b"", 0.0)[0]).source == "client-1@5"


def test_an_undeliverable_request_fails_at_the_caller(router: Router) -> None:
    (output,) = router.from_client("a", request("store", 1, 2), b"", 0.0)
    (rejection,) = router.handle_undeliverable(output, errors.Overloaded("full"))
    assert (
        rejection.connection.key == "a" and [type(error) for error in errors_in(rejection)] == [errors.Overloaded] * 2
    )
    assert router.handle_undeliverable(rejection, errors.Overloaded("full")) == []
    router.check_invariants()


def test_an_undeliverable_one_way_request_is_counted(router: Router) -> None:
    one_way = msgspec.structs.replace(request("nobody"), ids=(), count=3)
    assert router.from_client("a", one_way, b"", 0.0) == []
    (output,) = router.from_client("a", msgspec.structs.replace(one_way, destination="store"), b"", 0.0)
    assert router.handle_undeliverable(output, errors.Overloaded("full")) == []
    assert router.counters["notes_dropped"] == 6


def test_losses_are_published_once(router: Router) -> None:
    assert router.sweep(0.0) == []
    router.from_client("a", *subscribe_message("bus.counters"), 0.0)
    router.from_client("a", request("nobody", 1, 2, 3), b"", 0.0)
    (output,) = router.sweep(1.0)
    assert msgspec.msgpack.decode(output.body) == {"changed": {"no_target": 3}}
    assert router.sweep(2.0) == []
    assert not TRAFFIC_COUNTERS & {"no_target"}


INVALID_FIELDS = [
    {"count": 0},
    {"count": -1},
    {"count": 10**9},
    {"ids": (1, 2), "count": 1},
    {"ids": (1, 2), "count": 3},
    {"ids": (1, 1), "count": 2},
    {"ids": (-1,)},
    {"ids": (1, -2), "count": 2},
    {"ids": tuple(range(101)), "count": 101},
    {"causes": ("a", "b")},
    {"ids": (1, 2, 3), "count": 3, "causes": ("a", "b")},
    {"request_ids": ("a", "b")},
    {"ids": (1, 2), "count": 2, "request_ids": ("a",)},
]


@pytest.mark.parametrize("fields", INVALID_FIELDS, ids=str)
@pytest.mark.parametrize("kind", [Kind.REQUEST, Kind.REPLY, Kind.ERROR, Kind.EVENT])
def test_an_invalid_envelope_is_counted_and_changes_nothing(
    router: Router, kind: Kind, fields: dict[str, object]
) -> None:
    router.from_client("a", request("store", 1, 2), b"", 0.0)
    router.connections.add_inbound_peer("p", NodeInfo(2))
    envelope = Envelope(**{"kind": kind, "ids": (7,), "source": "x@2", "destination": "store", "topic": "t", **fields})
    assert not codec.is_valid_envelope(envelope)
    before = repr(router.exchange.pending.by_source), router.clients["a"].in_flight
    assert router.from_client("a", envelope, b"", 0.0) == []
    assert router.from_inbound_peer("p", envelope, b"", 0.0) == []
    assert router.from_link(2, envelope, b"", 0.0) == []
    assert router.counters["malformed"] == 3
    assert before == (repr(router.exchange.pending.by_source), router.clients["a"].in_flight)
    router.check_invariants()


@pytest.mark.parametrize("ids", [(), (1,), (1, 2, 3, 4), (1, 2, 3, 4, 1 << 60), (10**6, 1), (-1, 0), (1, 2**60)])
def test_an_impossible_acknowledgement_is_ignored(router: Router, ids: tuple[int, ...]) -> None:
    window = router.clients["a"].window
    assert window
    before = window.messages, window.bytes
    assert router.from_client("a", Envelope(Kind.CONTROL, ids, topic=READ), b"", 0.0) == []
    assert (window.messages, window.bytes) == before
    assert router.counters["read_refused"] + router.counters["malformed"] == 1


def test_a_replayed_request_is_not_forwarded(router: Router) -> None:
    router.from_client("a", request("store", 1, 2), b"", 0.0)
    assert router.from_client("a", request("store", 2, 3), b"", 0.0) == []
    assert router.counters["malformed"] == 1
    assert router.clients["a"].in_flight == 2


def test_a_client_over_its_request_limit_is_rejected(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "MAX_IN_FLIGHT", 3)
    router.from_client("a", request("store", 1, 2), b"", 0.0)
    (output,) = router.from_client("a", request("store", 3, 4), b"", 0.0)
    assert [type(error) for error in errors_in(output)] == [errors.Overloaded] * 2
    assert router.counters["requests_overloaded"] == 2


def test_an_event_with_an_invalid_topic_is_refused(router: Router) -> None:
    for topic in ("", "x" * 300):
        (output,) = router.from_client("a", event(topic), b"\xc0", 0.0)
        assert isinstance(errors_in(output)[0], errors.UsageError)
    assert router.counters["publish_refused"] == 2


def test_forgotten_requests_expire(router: Router) -> None:
    router.from_client("a", request(), b"", 0.0)
    router.sweep(5.9)
    assert router.clients["a"].in_flight == 1
    router.sweep(6.1)
    assert (router.clients["a"].in_flight, router.counters["expired"]) == (0, 1)
    router.check_invariants()


def test_a_failed_link_fails_only_its_own_requests(router: Router) -> None:
    (remote,) = router.from_client("a", request("store@2", 1), b"", 0.0)
    router.from_client("a", request("store", 8), b"", 0.0)
    assert (remote.connection.port, remote.connection.key, envelope_of(remote).cluster) == ("link", 2, "c1")
    assert router.exchange.busy_links() == {2}
    (failed,) = router.link_down(2, "connection refused")
    assert isinstance(errors_in(failed)[0], errors.Unreachable)
    assert router.clients["a"].in_flight == 1


@pytest.mark.slow
def test_a_client_that_never_reads_has_a_bounded_queue(router: Router) -> None:
    window = router.clients["a"].window
    assert window
    causes = ("c" * 15_000,)
    for number in range(1, 3 * WINDOW_MESSAGES + 2):
        router.from_client("a", Envelope(Kind.REQUEST, (number,), "", "nobody", "t", causes=causes), b"", 0.0)
    assert window.bytes <= 2 * WINDOW_BYTES + 20_000
    router.sweep(0.0)
    assert router.counters["answers_unsent"] > WINDOW_MESSAGES
    sent = window.bytes
    for _ in range(3 * WINDOW_MESSAGES):
        router.connections.hello("a", Hello(), Role.ADMIN, 0, 100)
        router.from_client("a", *subscribe_message("*" * 10_000), 0.0)
    assert window.messages <= 2 * WINDOW_MESSAGES and window.bytes <= max(sent, 2 * WINDOW_BYTES + 20_000)


def test_a_client_keeps_its_name_and_services_if_it_returns_before_its_disconnect_is_seen() -> None:
    router = make_router()
    router.connections.hello("old", Hello(services=("echo",)), Role.ADMIN, 1000, 200)
    name = router.clients["old"].name
    returning = Hello(services=("echo",), before=name, proof=router.connections.names.proof(name))

    router.connections.hello("forked child", Hello(before=name, proof=returning.proof), Role.ADMIN, 1000, 201)
    assert router.clients["forked child"].name != name and "old" in router.clients

    router.connections.hello("new", returning, Role.ADMIN, 1000, 200)
    assert router.connections.remove_client("old", "its connection ended") == []
    assert router.clients["new"].name == name and "echo" in router.clients["new"].services
    router.check_invariants()
