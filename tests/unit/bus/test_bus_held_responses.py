"""A response to a full window waits within limits, and beyond them becomes an error that admits that it ran."""

import msgspec
import pytest
from covey import errors
from covey.bus.messages import Hello, Kind, NodeInfo, Role
from covey.bus.peers.endpoints import Output
from covey.bus.server.routing import held_responses
from covey.bus.server.routing.router import Router
from covey.bus.transport.flow_control import WINDOW_BYTES
from support.bus.router import envelope_of, errors_in, make_router, reply, request

BODY = bytes(held_responses.MAX_BYTES_PER_CONNECTION // 9)
"""Eight of these fit the limit of one connection, and 17 that of the broker."""


@pytest.fixture
def router() -> Router:
    return make_router()


def answer_stalled_client(router: Router, key: str, count: int) -> list[Output]:
    router.connections.hello(key, Hello(), Role.ADMIN, 1000, 100)
    client = router.clients[key]
    client.window.add(WINDOW_BYTES)
    outputs = []
    for number in range(1, count + 1):
        router.from_client(key, request("store", number), b"", 0.0)
        outputs += router.from_client("s", reply(client.source, number), BODY, 0.0)
    return outputs


def release(router: Router, now: float = 0.0, peer_has_capacity: bool = False) -> list[Output]:
    return list(router.exchange.responses.held.release(now, lambda *_: peer_has_capacity))


def assert_dropped(outputs: list[Output], count: int) -> None:
    failures = [error for output in outputs for error in errors_in(output)]
    assert [(type(error), error.may_have_run) for error in failures] == [(errors.Overloaded, True)] * count


def test_responses_leave_in_order_as_far_as_the_window_allows(router: Router) -> None:
    assert answer_stalled_client(router, "a", 6) == []
    assert release(router) == []
    router.clients["a"].window.release(WINDOW_BYTES)
    assert [envelope_of(output).ids for output in release(router)] == [(1,), (2,), (3,), (4,)]


def test_each_connection_and_the_broker_have_a_limit(router: Router) -> None:
    assert_dropped(answer_stalled_client(router, "a", 9), 1)
    assert_dropped(answer_stalled_client(router, "b", 8), 0)
    assert_dropped(answer_stalled_client(router, "c", 3), 2)
    assert router.counters["replies_refused"] == 3
    router.check_invariants()


def test_a_client_that_leaves_or_never_reads_gives_the_space_back(router: Router) -> None:
    answer_stalled_client(router, "a", 2)
    answer_stalled_client(router, "b", 3)
    router.connections.remove_client("b", "goodbye")
    assert_dropped(release(router, held_responses.MAX_WAIT_SECONDS), 2)
    assert not router.exchange.responses.held.queues


@pytest.mark.parametrize(("now", "kind", "timeout"), [(2.0, Kind.REPLY, 4.0), (6.0, Kind.ERROR, 0.0)])
def test_a_reply_waits_for_a_full_link_until_its_timeout(
    router: Router, now: float, kind: Kind, timeout: float
) -> None:
    router.connections.add_inbound_peer("p", NodeInfo(2))
    router.from_inbound_peer("p", msgspec.structs.replace(request(), source="x@2"), b"", 0.0)
    (response,) = router.from_client("s", reply("x@2", 7, compressed=True), BODY, 0.0)
    assert router.handle_undeliverable(response, errors.Overloaded("full")) == []
    assert release(router) == []
    (output,) = release(router, now, peer_has_capacity=True)
    assert (output.connection.key, output.kind, envelope_of(output).budget) == ("p", kind, timeout)
