"""What the broker does with the headers of requests and events."""

from pathlib import Path

import pytest
from covey import errors
from covey.bus import codec
from covey.bus.headers import MAX_HEADERS, MAX_HEADERS_BYTES, check_headers
from covey.bus.messages import Hello, Kind, NodeInfo, Role, WorkerOptions
from covey.bus.peers.join_filter import JoinFilter
from covey.bus.peers.waiting import Waiting
from covey.bus.server.events.retained_files import RetainedFiles
from covey.bus.server.routing.jobs import PoolJob
from covey.bus.server.routing.router import Router
from support.bus.router import envelope_of, errors_in, event, make_router, reply, request, subscribe_message

A = {"tenant": "a"}
B = {"tenant": "b"}
LARGEST = {"a": "x" * (MAX_HEADERS_BYTES - 6)}
TOO_LARGE = {"ab": LARGEST["a"]}
TOO_MANY = {str(number): "" for number in range(MAX_HEADERS + 1)}
THREE_ITEMS = codec.join_items([b"\x80"] * 3)


@pytest.fixture
def router() -> Router:
    router = make_router()
    router.connections.add_inbound_peer("p", NodeInfo(2, "n2", cluster_id="c1"))
    return router


@pytest.mark.parametrize("headers", [{"a": 1}, {1: "a"}, {"a": b""}, {"a": "\udc80"}])
def test_headers_must_be_text(headers: dict) -> None:
    with pytest.raises(errors.UsageError):
        check_headers(headers)


@pytest.mark.parametrize("destination", ["store", "store@any", "store@2", "store@n2"])
@pytest.mark.parametrize("headers", [(), (A,), (A, {}, B), (LARGEST,) * 3])
def test_a_request_keeps_its_headers(router: Router, destination: str, headers: tuple) -> None:
    (output,) = router.from_client("a", request(destination, 1, 2, 3, headers=headers), THREE_ITEMS, 0.0)
    assert (output.kind, envelope_of(output).headers) == (Kind.REQUEST, headers)


@pytest.mark.parametrize(("headers", "expected"), [((A,), [A, A, A]), ((A, {}, B), [A, {}, B])])
def test_requests_that_wait_for_a_worker_keep_their_own_headers(router: Router, headers: tuple, expected: list) -> None:
    hello = Hello(services=("jobs",), shared=("jobs",), workers={"jobs": WorkerOptions(1)})
    router.connections.hello("w", hello, Role.ADMIN, 1000, 102)
    outputs = router.from_client("a", request("jobs", 1, 2, 3, headers=headers), THREE_ITEMS, 0.0)
    for number in (1, 2):
        outputs += router.from_client("w", reply("client-1@1", number), b"\xc0", 0.0)
    assert [envelope_of(output).item_headers() for output in outputs if output.kind is Kind.REQUEST] == expected


def test_responses_have_no_headers(router: Router) -> None:
    router.from_client("a", request(headers=(A,)), b"", 0.0)
    (response,) = router.from_client("s", reply("client-1@1", 7, headers=(A,)), b"", 0.0)
    (rejection,) = router.from_client("a", request("nobody", headers=(A,)), b"", 0.0)
    assert envelope_of(response).headers == envelope_of(rejection).headers == ()


def test_headers_do_not_change_the_senders_identity(router: Router) -> None:
    router.connections.hello("r", Hello(), Role.LOOK, 1001, 102)
    (output,) = router.from_client("r", request(headers=({"role": "admin", "uid": "0"},)), b"", 0.0)
    assert (envelope_of(output).role, envelope_of(output).uid) == (Role.LOOK, 1001)


@pytest.mark.parametrize("headers", [TOO_LARGE, TOO_MANY])
def test_headers_beyond_a_limit_are_refused_by_the_sender_and_the_broker(router: Router, headers: dict) -> None:
    with pytest.raises(errors.TooLarge) as raised:
        check_headers(headers)
    (output,) = router.from_client("a", request("store", 1, 2, 3, headers=(A, headers, B)), THREE_ITEMS, 0.0)
    assert [(error.message, error.may_have_run) for error in errors_in(output)] == [(raised.value.message, False)] * 3
    assert router.clients["a"].in_flight == 0

    (output,) = router.from_client("a", event("app.x", headers=(headers,)), b"\1", 0.0)
    assert isinstance(errors_in(output)[0], errors.TooLarge)
    assert router.counters["publish_refused"] == 1


def test_headers_for_another_number_of_items_are_malformed(router: Router) -> None:
    for message in (request(headers=(A, B)), event("app.x", count=3, headers=(A, B))):
        assert router.from_client("a", message, b"", 0.0) == []
    assert router.counters["malformed"] == 2


def test_events_keep_their_headers_also_when_compressed_for_a_peer(router: Router) -> None:
    router.from_client("s", *subscribe_message("app.x"), 0.0)
    router.from_inbound_peer("p", *subscribe_message("app.x"), 0.0)
    body = codec.join_items([codec.encode_item("x" * 5000)] * 2)
    local, remote = map(envelope_of, router.from_client("a", event("app.x", count=2, headers=(A, B)), body, 0.0))
    assert remote.compressed
    assert local.headers == remote.headers == (A, B)


def test_a_retained_batch_keeps_its_last_headers_across_a_restart(router: Router, tmp_path: Path) -> None:
    router.from_client("a", event("app.x", count=3, headers=(A, A, B)), THREE_ITEMS, 0.0)
    RetainedFiles(tmp_path, router.fanout.retained).save()
    restarted = make_router()
    RetainedFiles(tmp_path, restarted.fanout.retained).load()
    for broker in (router, restarted):
        _, retained = broker.from_client("s", *subscribe_message("app.x"), 0.0)
        assert envelope_of(retained).headers == ({}, {}, B)


def test_waiting_messages_hold_no_uncounted_headers(router: Router) -> None:
    message = request(headers=(LARGEST,))
    job = PoolJob(router.clients["a"], "a@1", Role.ADMIN, 0, "", message, b"", 0.0, 5.0)
    assert job.size > MAX_HEADERS_BYTES
    waiting = Waiting.create(0.0, Kind.REQUEST, [codec.encode_envelope(message), b""], "store")
    assert waiting.size > MAX_HEADERS_BYTES
    assert not waiting.envelope.headers


def test_the_join_port_removes_headers() -> None:
    assert JoinFilter({"store.get"}).filter_request(0.0, "c", "", "127.0.0.1", request(headers=(A,))).headers == ()
