"""Queues, limits and failures of shared services, and balancing across nodes."""

import msgspec
import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import CANCEL, INVITE, PASS, Envelope, Hello, Kind, NodeInfo, Role, WorkerOptions
from covey.bus.peers.endpoints import Output
from covey.bus.server.routing import locator, pools
from covey.bus.server.routing.latencies import percentile
from covey.bus.server.routing.router import Router
from support.bus.router import control_messages, envelope_of, errors_in, make_router, reply, request

CALLER = "client-1@1"


def add_worker(router: Router, key: str, options: WorkerOptions | None) -> None:
    """Without options, the worker is a client that states none."""
    hello = Hello(services=("jobs",), shared=("jobs",), workers={"jobs": options} if options else msgspec.UNSET)
    router.connections.hello(key, hello, Role.ADMIN, 0, 200)


def call(router: Router, number: int, now: float = 0.0, destination: str = "jobs@any") -> list[Output]:
    outputs = router.from_client("a", request(destination, number), b"\x80", now)
    router.check_invariants()
    return outputs


def routes(outputs: list[Output]) -> list[tuple[object, str, int]]:
    """Return the receiver, destination and id of each request except the broker's own."""
    requests = [(output.connection.key, envelope_of(output)) for output in outputs if output.kind is Kind.REQUEST]
    return [(key, envelope.destination, envelope.ids[0]) for key, envelope in requests if envelope.source == CALLER]


def report(router: Router, probes: list[Output], capacity: int) -> list[Output]:
    """Answer the probes among the outputs. Each node has balanced workers."""
    pool = {"service": "jobs", "balanced": True, "capacity": capacity}
    status = codec.encode({"parties": [{"services": ["jobs"], "unresponsive": False}], "pools": [pool]})
    outputs = []
    for probe in probes:
        if (envelope := envelope_of(probe)).topic == "bus.status":
            outputs += router.from_link(probe.connection.key, reply(envelope.source, *envelope.ids), status, 0.0)
    return outputs


def decline(
    router: Router, node: int, number: int, now: float = 0.0, source: str = "bus", **details: bool
) -> list[Output]:
    envelope = Envelope(Kind.ERROR, (number,), f"{source}@{node}", CALLER)
    outputs = router.from_link(node, envelope, codec.encode_error(errors.NoService("no", **details)), now)
    router.check_invariants()
    return outputs


@pytest.fixture
def router() -> Router:
    return make_router()


@pytest.fixture
def balancing(router: Router) -> Router:
    """A router without workers that has offered request 1 to node 2. Nodes 2 and 3 have one slot each."""
    outputs = report(router, call(router, 1), 1)
    report(router, outputs, 1)
    assert routes(outputs) == [(2, "jobs@any", 1)]
    return router


def test_a_waiting_request_gets_the_timeout_that_remains_or_expires(router: Router) -> None:
    add_worker(router, "w", WorkerOptions(1))
    assert [len(routes(call(router, number))) for number in (1, 2, 3)] == [1, 0, 0]
    _, second = router.from_client("w", reply(CALLER, 1), b"\xc0", 2.0)
    assert (envelope_of(second).ids, envelope_of(second).budget) == ((2,), 3.0)
    router.sweep(5.5)
    assert routes(router.from_client("w", reply(CALLER, 2), b"\xc0", 5.5)) == []
    assert router.counters["expired"] == 1


def test_latency_includes_the_wait_for_a_worker(router: Router) -> None:
    add_worker(router, "w", WorkerOptions(1))
    for number in (1, 2):
        call(router, number)
    for number in (1, 2):
        router.from_client("w", reply(CALLER, number), b"\xc0", float(number))
    (histogram,) = router.exchange.latencies.state("provider").values()
    assert percentile(histogram.steps, 1.0) == pytest.approx(2.0, rel=0.07)


def test_workers_that_state_no_limit_are_chosen_by_their_load(router: Router) -> None:
    add_worker(router, "slow", None)
    add_worker(router, "fast", None)
    assert routes(call(router, 1))[0][0] == "slow"
    for number in range(2, 6):
        assert routes(call(router, number))[0][0] == "fast"
        router.from_client("fast", reply(CALLER, number), b"\xc0", 0.0)


def test_waiting_calls_end_with_a_cancellation_or_with_their_caller(router: Router) -> None:
    add_worker(router, "w", WorkerOptions(1))
    for number in (1, 2, 3):
        call(router, number)
    router.from_client("a", msgspec.structs.replace(request("jobs"), ids=()), b"one-way", 0.0)
    (cancelled,) = router.from_client("a", Envelope(Kind.CONTROL, (2,), topic=CANCEL), b"", 0.0)
    assert isinstance(errors_in(cancelled)[0], errors.Cancelled)
    assert router.from_client("a", Envelope(Kind.CONTROL, (1,), topic=CANCEL), b"", 0.0) == [], "it is not cancellable"
    router.connections.remove_client("a", "goodbye")
    assert [output.body for output in router.from_client("w", reply(CALLER, 1), b"\xc0", 0.0)] == [b"one-way"]


def test_only_the_caller_can_cancel_a_request(router: Router) -> None:
    router.connections.hello("w", Hello(services=("jobs",), cancellable=True), Role.ADMIN, 0, 200)
    call(router, 1)
    assert router.from_client("s", Envelope(Kind.CONTROL, (1,), CALLER, topic=CANCEL), b"", 0.0) == []
    (notice,) = router.from_client("a", Envelope(Kind.CONTROL, (1,), topic=CANCEL), b"", 0.0)
    assert (notice.connection.key, envelope_of(notice).source, envelope_of(notice).ids) == ("w", CALLER, (1,))


def test_another_node_is_told_of_each_cancellation(router: Router) -> None:
    call(router, 1, destination="jobs@2")
    router.from_client("a", Envelope(Kind.REQUEST, (2,), "", "registry@2", "registry.watch"), b"\x80", 0.0)
    notices = router.from_client("a", Envelope(Kind.CONTROL, (1, 2), topic=CANCEL), b"", 0.0)
    assert [
        (notice.connection.key, envelope_of(notice).topic, codec.decode_body(notice.body)) for notice in notices
    ] == [
        (2, "bus.cancel", {"id": 1}),
        (2, "bus.cancel", {"id": 2}),
    ]


@pytest.mark.parametrize(("limit", "value"), [("MAX_QUEUED_REQUESTS", 1), ("MAX_HELD_BYTES", 2000)])
def test_requests_beyond_a_queue_limit_are_rejected(
    router: Router, limit: str, value: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pools, limit, value)
    add_worker(router, "w", WorkerOptions(1))
    call(router, 1)
    assert call(router, 2) == []
    assert isinstance(errors_in(call(router, 3)[0])[0], errors.Overloaded)
    router.from_client("w", reply(CALLER, 1), b"\xc0", 0.0)
    assert call(router, 4) == []


def test_a_burst_waits_briefly_for_the_capacities_of_other_nodes(router: Router) -> None:
    add_worker(router, "w", WorkerOptions(0, balanced=True))
    assert [len(routes(call(router, number))) for number in (1, 2, 3)] == [1, 0, 0]
    assert [key for key, _, _ in routes(router.sweep(locator.SURVEY_WAIT_SECONDS))] == ["w", "w"]


def test_requests_wait_at_their_own_node_for_the_first_free_slot(balancing: Router) -> None:
    assert [routes(call(balancing, number)) for number in (2, 3)] == [[(3, "jobs@any", 2)], []]
    assert routes(balancing.from_link(3, reply(CALLER, 2), b"\xc0", 0.0)) == [(3, "jobs@any", 3)]


def slot_message(topic: str) -> Envelope:
    return Envelope(Kind.CONTROL, destination="jobs", topic=topic)


def test_a_declined_request_waits_for_the_first_node_that_invites_it(balancing: Router) -> None:
    decline(balancing, 2, 1, busy=True)
    assert decline(balancing, 3, 1, busy=True) == []
    assert routes(balancing.sweep(3.0)) == []
    assert routes(balancing.from_link(3, slot_message(INVITE), b"", 3.0)) == [(3, "jobs@any", 1)]
    assert control_messages(balancing.from_link(2, slot_message(INVITE), b"", 3.0)) == [(2, PASS)]


def test_a_declined_request_goes_to_a_local_worker_that_is_free_first(balancing: Router) -> None:
    for node in (2, 3):
        decline(balancing, node, 1, busy=True)
    balancing.sweep(3.0)
    hello = Hello(services=("jobs",), shared=("jobs",), workers={"jobs": WorkerOptions(1, balanced=True)})
    assert routes(balancing.connections.hello("w", hello, Role.ADMIN, 0, 200)) == [("w", "jobs@any", 1)]


def offer(router: Router, number: int) -> list[Output]:
    envelope = Envelope(Kind.REQUEST, (number,), "far@2", "jobs@any", "jobs.run", budget=5.0)
    return router.from_inbound_peer("p", envelope, b"\x80", 0.0)


def decline_peer(router: Router) -> list[Output]:
    """Decline a peer's offer while local calls wait, and return the outputs once two of those have finished."""
    add_worker(router, "w", WorkerOptions(1, balanced=True))
    router.connections.add_inbound_peer("p", NodeInfo(2), (INVITE,))
    for number in (1, 2, 3):
        call(router, number, destination="jobs")
    assert errors_in(offer(router, 1)[0])[0].details == {"busy": True}
    assert routes(router.from_client("w", reply(CALLER, 1), b"\xc0", 0.0)) == [("w", "jobs", 2)]
    return router.from_client("w", reply(CALLER, 2), b"\xc0", 0.0)


def test_a_declined_peer_takes_turns_with_the_local_queue(router: Router) -> None:
    outputs = decline_peer(router)
    assert (control_messages(outputs), routes(outputs)) == ([("p", INVITE)], [])
    assert [output.connection.key for output in offer(router, 1)] == ["w"]
    assert routes(router.from_client("w", reply("far@2", 1), b"\xc0", 0.0)) == [("w", "jobs", 3)]


@pytest.mark.parametrize("responds", [True, False])
def test_a_reserved_slot_is_released_if_the_peer_passes_or_is_silent(router: Router, responds: bool) -> None:
    decline_peer(router)
    outputs = router.from_inbound_peer("p", slot_message(PASS), b"", 0.0) if responds else router.sweep(1.0)
    assert routes(outputs) == [("w", "jobs", 3)]


@pytest.mark.parametrize("responds", [True, False])
def test_a_draining_worker_awaits_a_caller_until_it_passes_or_is_silent(router: Router, responds: bool) -> None:
    add_worker(router, "w", WorkerOptions(1, balanced=True))
    router.connections.add_inbound_peer("p", NodeInfo(2), (INVITE,))
    offer(router, 1)
    router.connections.hello("w", Hello(draining=("jobs",)), Role.ADMIN, 0, 200)
    assert control_messages(router.from_client("w", reply("far@2", 1), b"\xc0", 0.0)) == [("p", INVITE)]
    assert router.exchange.pools.awaited_services(router.clients["w"]) == ("jobs",)
    if responds:
        router.from_inbound_peer("p", slot_message(PASS), b"", 0.0)
    else:
        router.sweep(pools.DRAIN_RESERVATION_SECONDS)
    router.connections.hello("w", Hello(draining=("jobs",)), Role.ADMIN, 0, 200)
    assert router.exchange.pools.awaited_services(router.clients["w"]) == ()


def test_a_ping_that_a_draining_node_rejects_leaves_the_waiting_requests_for_it(balancing: Router) -> None:
    balancing.exchange.requests.set_capacities(3, {}, 0.0)
    call(balancing, 2)
    balancing.from_client("a", Envelope(Kind.REQUEST, (3,), "", "jobs@any", "jobs.ping"), b"\x80", 0.0)
    assert decline(balancing, 2, 3) == []
    assert balancing.exchange.requests.set_capacities(2, {"jobs": 0}, 0.0) == []
    offers = [routes(balancing.from_link(2, slot_message(INVITE), b"", 0.0)) for _ in range(2)]
    assert offers == [[(2, "jobs@any", 3)], [(2, "jobs@any", 2)]]


def test_a_ping_is_offered_only_once_to_a_node_whose_workers_have_left(balancing: Router) -> None:
    balancing.exchange.requests.set_capacities(3, {}, 0.0)
    balancing.from_link(2, reply(CALLER, 1), b"\xc0", 0.0)
    balancing.from_client("a", Envelope(Kind.REQUEST, (2,), "", "jobs@any", "jobs.ping"), b"\x80", 0.0)
    assert routes(decline(balancing, 2, 2)) == [(2, "jobs@any", 2)]
    assert [envelope_of(output).topic for output in decline(balancing, 2, 2)] == ["bus.status"] * 2


def test_a_handlers_own_error_is_not_taken_for_a_declined_offer(balancing: Router) -> None:
    (output,) = decline(balancing, 2, 1, source="client-5", busy=True)
    assert (output.connection.key, type(errors_in(output)[0])) == ("a", errors.NoService)


def test_a_request_goes_elsewhere_only_if_it_cannot_have_reached_a_failed_node(balancing: Router) -> None:
    assert routes(balancing.link_down(2, "refused", reached=False)) == [(3, "jobs@any", 1)]
    add_worker(balancing, "w", WorkerOptions(1, balanced=True))
    (output,) = balancing.link_down(3, "reset", reached=True)
    assert isinstance(errors_in(output)[0], errors.Unreachable)
    balancing.check_invariants()


def test_a_request_that_a_failed_link_never_wrote_goes_elsewhere(balancing: Router) -> None:
    assert routes(balancing.link_down(2, "reset", reached=True, unsent=[(CALLER, 1)])) == [(3, "jobs@any", 1)]
    balancing.check_invariants()


def test_the_service_is_searched_again_when_all_known_workers_have_left(balancing: Router) -> None:
    decline(balancing, 2, 1)
    assert [envelope_of(output).topic for output in decline(balancing, 3, 1)] == ["bus.status"] * 2
