"""Routing of requests and replies, singly and in batches."""

import msgspec
import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import READ, Envelope, Hello, Kind, NodeInfo, Role
from covey.bus.server.routing import requests
from covey.bus.server.routing.router import Router
from covey.bus.transport import flow_control
from covey.bus.transport.compression import compress
from support.bus.router import envelope_of, errors_in, make_router, reply, request


@pytest.fixture
def router() -> Router:
    return make_router()


def test_a_reply_returns_to_the_caller_with_its_id(router: Router) -> None:
    (forwarded,) = router.from_client("a", request("store", 7), b"", 0.0)
    assert envelope_of(forwarded).ids == (7,)
    (response,) = router.from_client("s", reply("client-1@1", 7, causes=("story",)), b"yes", 0.0)
    envelope = envelope_of(response)
    assert (response.connection.key, envelope.ids, envelope.topic, envelope.cause()) == (
        "a",
        (7,),
        "store.get",
        "story",
    )
    assert (envelope.source, response.body) == ("store@1", b"yes")


def test_a_batch_is_forwarded_unchanged_and_answered_in_any_grouping(router: Router) -> None:
    body = codec.join_items([codec.encode_item(number) for number in range(4)])
    (forwarded,) = router.from_client("a", request("store", 1, 2, 3, 4), body, 0.0)
    assert forwarded.body is body
    (pair,) = router.from_client("s", reply("client-1@1", 4, 2), b"\x92\4\2", 0.0)
    assert (envelope_of(pair).ids, pair.body) == ((4, 2), b"\x92\4\2")
    router.from_client("a", request("store", 5), b"", 0.0)
    (rest,) = router.from_client("s", reply("client-1@1", 1, 5, 3), b"\x93\1\5\3", 0.0)
    assert envelope_of(rest).ids == (1, 5, 3)
    assert router.clients["a"].in_flight == 0
    router.check_invariants()


def test_only_the_target_of_a_request_can_reply(router: Router) -> None:
    router.connections.hello("x", Hello(), Role.ADMIN, 0, 102)
    router.from_client("a", request("store", 7, 8), b"", 0.0)
    assert router.from_client("x", reply("client-1@1", 7), b"mine", 0.0) == []
    assert router.from_client("x", reply("client-1@1", 7, 8), b"\x92\1\1", 0.0) == []
    assert router.counters["orphan_reply"] == 3
    (response,) = router.from_client("s", reply("client-1@1", 7), b"yes", 0.0)
    assert response.body == b"yes"


def test_a_second_reply_is_dropped(router: Router) -> None:
    router.from_client("a", request("store", 7), b"", 0.0)
    assert len(router.from_client("s", reply("client-1@1", 7), b"", 0.0)) == 1
    assert router.from_client("s", reply("client-1@1", 7), b"", 0.0) == []


@pytest.mark.parametrize("compressed", [False, True])
def test_the_valid_replies_of_a_batch_with_orphans_are_forwarded(router: Router, compressed: bool) -> None:
    router.from_client("a", request("store", 1, 2, 3), b"", 0.0)
    router.from_client("s", reply("client-1@1", 2), b"", 0.0)
    values = ["x" * 5000, "gone", "third"]
    body = codec.join_items([codec.encode_item(value) for value in values])
    if compressed:
        body, compressed = compress(body)
    outputs = router.from_client("s", reply("client-1@1", 1, 2, 3, compressed=compressed), body, 0.0)
    assert [(envelope_of(output).ids, codec.decode_body(output.body)) for output in outputs] == [
        ((1,), values[0]),
        ((3,), values[2]),
    ]
    assert router.counters["orphan_reply"] == 1
    router.check_invariants()


def test_an_undecodable_batch_with_orphans_fails_its_requests(router: Router) -> None:
    router.from_client("a", request("store", 1, 2), b"", 0.0)
    outputs = router.from_client("s", reply("client-1@1", 1, 2, 9), b"\x92\1", 0.0)
    assert [type(error) for output in outputs for error in errors_in(output)] == [errors.Malformed] * 2
    assert router.clients["a"].in_flight == 0


def test_an_unknown_service_is_rejected_with_the_available_ones(router: Router) -> None:
    (output,) = router.from_client("a", request("stor", 1, 2), b"", 0.0)
    assert envelope_of(output).ids == (1, 2)
    for error in errors_in(output):
        assert (type(error), error.hint) == (errors.NoService, "available services: store")


def test_the_death_of_a_provider_fails_its_requests_at_once(router: Router) -> None:
    router.from_client("a", request("store", 1, 2, 3), b"", 0.0)
    router.from_client("s", reply("client-1@1", 2), b"", 0.0)
    (failed,) = router.connections.remove_client("s", "process ended")
    assert (failed.connection.key, envelope_of(failed).ids) == ("a", (1, 3))
    assert [type(error) for error in errors_in(failed)] == [errors.ServiceDied] * 2
    router.check_invariants()


def test_requests_of_a_peer_are_counted_and_forgotten_with_it(router: Router) -> None:
    router.connections.add_inbound_peer("p", NodeInfo(2))
    forwarded = msgspec.structs.replace(request("store", 1, 2), source="dcm@2")
    router.from_inbound_peer("p", forwarded, b"", 0.0)
    assert router.inbound_peers["p"].in_flight == 2
    router.from_client("s", reply("dcm@2", 1, 2), b"\x92\1\1", 0.0)
    assert "dcm@2" not in router.exchange.pending.by_source
    router.from_inbound_peer("p", forwarded, b"", 0.0)
    router.connections.remove_inbound_peer("p")
    assert "dcm@2" not in router.exchange.pending.by_source
    router.check_invariants()


def test_what_leaves_the_node_is_compressed_when_that_helps(router: Router) -> None:
    large, noise = b"x" * 10_000, bytes(range(256)) * 2
    (output,) = router.from_client("a", request("store@2", 1), large, 0.0)
    assert envelope_of(output).compressed and codec.unpack_body(output.body, True) == large
    (output,) = router.from_client("a", request("store@2", 2), noise, 0.0)
    assert not envelope_of(output).compressed and output.body is noise
    (output,) = router.from_client("a", request("store", 3), large, 0.0)
    assert not envelope_of(output).compressed and output.body is large
    router.connections.add_inbound_peer("p", NodeInfo(2))
    router.from_inbound_peer("p", msgspec.structs.replace(request("store", 1), source="x@2"), b"", 0.0)
    (output,) = router.from_client("s", reply("x@2", 1), large, 0.0)
    assert envelope_of(output).compressed and codec.unpack_body(output.body, True) == large


def fill(router: Router, key: str, share: float) -> None:
    window = router.clients[key].window
    assert window
    for _ in range(int(flow_control.WINDOW_MESSAGES * share)):
        window.add(1)


def test_a_service_that_does_not_read_causes_backpressure(router: Router) -> None:
    fill(router, "s", 0.75)
    (output,) = router.from_client("a", request("store", 1, 2), b"", 0.0)
    assert [type(error) for error in errors_in(output)] == [errors.Overloaded] * 2
    one_way = msgspec.structs.replace(request(), ids=())
    assert router.from_client("a", one_way, b"", 0.0) == []
    assert (router.counters["requests_overloaded"], router.counters["notes_dropped"]) == (2, 1)
    assert router.clients["a"].in_flight == 0


def test_an_acknowledgement_frees_the_window(router: Router) -> None:
    fill(router, "s", 0.75)
    window = router.clients["s"].window
    assert window
    read = window.messages - 100, window.bytes - 100
    router.from_client("s", Envelope(Kind.CONTROL, read, topic=READ), b"", 0.0)
    assert window.messages == 100
    (output,) = router.from_client("a", request("store", 1), b"", 0.0)
    assert output.kind is Kind.REQUEST


def test_an_envelope_that_outgrows_the_limit_is_not_forwarded(router: Router) -> None:
    causes = ("c" * (codec.MAX_ENVELOPE_BYTES - 60),)
    envelope = Envelope(Kind.REQUEST, (1,), "", "store", "get", causes=causes)
    assert len(codec.encode_envelope(envelope)) <= codec.MAX_ENVELOPE_BYTES
    (output,) = router.from_client("a", envelope, b"", 0.0)
    assert output.kind is Kind.ERROR or len(output.frame) <= codec.MAX_ENVELOPE_BYTES


def test_the_read_only_role_cannot_use_up_a_peers_request_limit(
    router: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests, "MAX_IN_FLIGHT", 10)
    router.connections.add_inbound_peer("p", NodeInfo(2))

    def is_forwarded(number: int, role: Role) -> bool:
        forwarded = msgspec.structs.replace(request("store", number), source="client-1@2", role=role)
        (output,) = router.from_inbound_peer("p", forwarded, b"", 0.0)
        return output.kind is Kind.REQUEST

    assert [is_forwarded(number, Role.LOOK) for number in range(1, 8)] == [True] * 5 + [False] * 2
    assert [is_forwarded(number, Role.COMPONENT) for number in range(11, 18)] == [True] * 5 + [False] * 2


@pytest.mark.parametrize("reached", [False, True])
def test_a_request_on_a_failed_link_may_have_run_only_if_the_peer_was_reached(router: Router, reached: bool) -> None:
    router.from_client("a", request("store@2"), b"", 0.0)
    (output,) = router.link_down(2, "no response", reached)
    assert errors_in(output)[0].may_have_run is reached
