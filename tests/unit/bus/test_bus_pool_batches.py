"""Batches of calls to shared services: each worker gets its share in one message."""

import random
from collections import Counter
from typing import Any

import msgspec
import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import FIRST_RECEIPT_ID, Envelope, Hello, Kind, NodeInfo, Role, WorkerOptions
from covey.bus.peers.endpoints import Output
from covey.bus.server.routing import locator
from covey.bus.server.routing.router import Router
from support.bus.router import envelope_of, errors_in, make_router, reply, request

CALLER = "client-1@1"


@pytest.fixture
def router() -> Router:
    return make_router()


def add_worker(router: Router, key: str, batches: Any = True, **options: Any) -> None:
    workers = {"jobs": WorkerOptions(receipts=True, batches=batches, **options)}
    router.connections.hello(key, Hello(services=("jobs",), shared=("jobs",), workers=workers), Role.ADMIN, 0, 200)


def body_of(count: int) -> bytes:
    return codec.join_items([codec.encode(index) for index in range(count)])


def send(router: Router, envelope: Envelope, now: float = 0.0) -> list[Output]:
    outputs = router.from_client("a", envelope, body_of(envelope.count), now)
    router.check_invariants()
    return outputs


def call(router: Router, *ids: int, destination: str = "jobs", now: float = 0.0) -> list[tuple[Any, tuple[int, ...]]]:
    return messages(send(router, request(destination, *ids), now))


def messages(outputs: list[Output]) -> list[tuple[Any, tuple[int, ...]]]:
    """Return the receiver and the ids of each request message except the broker's own."""
    requests = [(output.connection.key, envelope_of(output)) for output in outputs if output.kind is Kind.REQUEST]
    return [(key, envelope.ids) for key, envelope in requests if not envelope.source.startswith("bus/")]


def mixed(ids: tuple[int, ...], *verbs: str, **fields: Any) -> Envelope:
    """Return a mixed batch whose items use the verbs in turn, each verb with a timeout of its own."""
    abouts = tuple((Kind.REQUEST, f"jobs.{verb}", "", 1.0 + index) for index, verb in enumerate(verbs))
    which = bytes(index % len(verbs) for index in range(len(ids)))
    return Envelope(Kind.REQUEST, ids, "", "jobs", "jobs.*", len(ids), budget=9.0, abouts=abouts, which=which, **fields)


def test_a_batch_occupies_a_slot_for_each_call_and_the_rest_waits(router: Router) -> None:
    add_worker(router, "w", concurrency=3)
    assert call(router, 1, 2, 3, 4, 5) == [("w", (1, 2, 3))]
    (pool,) = router.exchange.pools.state()
    assert (pool.queued, pool.workers[0].active, pool.workers[0].requests) == (2, 3, 3)
    assert messages(router.from_client("w", reply(CALLER, 2), b"\xc0", 0.0)) == [("w", (4,))]


def test_a_worker_that_has_not_asked_for_batches_gets_single_calls(router: Router) -> None:
    add_worker(router, "old", batches=msgspec.UNSET)
    add_worker(router, "new")
    assert call(router, 1, 2, 3, 4) == [("new", (1, 2)), ("old", (3,)), ("old", (4,))]


@pytest.mark.parametrize("seed", range(5))
def test_each_worker_gets_as_many_calls_as_it_would_one_by_one(seed: int) -> None:
    chance = random.Random(seed)
    batched, single = make_router(), make_router()
    for key in "xyz":
        concurrency = chance.choice((0, 0, 3, 8))
        add_worker(batched, key, concurrency=concurrency)
        add_worker(single, key, concurrency=concurrency, batches=False)
    for first in range(10, 500, 10):
        ids = range(first, first + chance.randint(1, 7))
        finishers = chance.sample("xyz", chance.randint(2, 3))
        counts = []
        for router in (batched, single):
            counts.append(Counter(key for key, numbers in call(router, *ids) for _ in numbers))
            for worker in router.exchange.pools.by_service["jobs"].workers:
                while worker.active and (key := worker.client.connection.key) in finishers:
                    router.from_client(key, reply(*next(iter(worker.active))), b"\xc0", 0.0)
        assert counts[0] == counts[1]


@pytest.mark.parametrize("verbs", [(), ("a", "b", "c")])
def test_each_call_of_a_divided_batch_keeps_its_own_fields(router: Router, verbs: tuple[str, ...]) -> None:
    add_worker(router, "x")
    add_worker(router, "y")
    ids = (1, 2, 3, 4, 5)
    fields = {"causes": tuple("ABCDE"), "request_ids": tuple("abcde"), "headers": tuple({"h": x} for x in "12345")}
    batch = mixed(ids, *verbs, **fields) if verbs else request("jobs", *ids, **fields)
    outputs = send(router, batch)
    assert messages(outputs) == [("y", (1, 2)), ("x", (3, 4, 5))]
    assert all(codec.is_valid_envelope(envelope_of(output)) for output in outputs)

    def describe(envelope: Envelope, body: Any) -> list[Any]:
        return [
            (each.ids, each.topic, each.budget, each.causes, each.request_ids, each.headers, bytes(item))
            for each, item in codec.split_message(envelope, body)
        ]

    received = [item for output in outputs for item in describe(envelope_of(output), output.body)]
    assert received == describe(batch, body_of(5))


def test_one_way_requests_in_a_batch_each_get_a_receipt(router: Router) -> None:
    add_worker(router, "w")
    sends = messages(send(router, msgspec.structs.replace(request("jobs", 1, 2), ids=())))
    first, *among_calls = messages(send(router, mixed((1, 0), "run")))
    assert first == ("w", (1,))
    assert [len(ids) == 1 and ids[0] >= FIRST_RECEIPT_ID for _, ids in sends + among_calls] == [True] * 3


def test_a_ping_in_a_batch_takes_no_slot(router: Router) -> None:
    add_worker(router, "w", concurrency=2)
    assert messages(send(router, mixed((1, 2, 3), "run", "ping"))) == [("w", (1,)), ("w", (2,)), ("w", (3,))]


def test_an_unresponsive_worker_gets_no_share(router: Router) -> None:
    add_worker(router, "hung")
    add_worker(router, "w")
    router.clients["hung"].is_unresponsive = True
    assert call(router, 1, 2, 3, 4) == [("w", (1, 2, 3, 4))]


def test_a_batch_does_not_overtake_waiting_calls(router: Router) -> None:
    add_worker(router, "hung", concurrency=3)
    add_worker(router, "busy", concurrency=1)
    router.clients["hung"].is_unresponsive = True
    assert call(router, 1, 2) == [("busy", (1,))]
    router.clients["hung"].is_unresponsive = False
    assert call(router, 3, 4) == [("hung", (2,)), ("hung", (3,)), ("hung", (4,))]


def test_a_batch_leaves_the_slot_that_is_reserved_for_another_node(router: Router) -> None:
    add_worker(router, "w", concurrency=2, balanced=True)
    router.connections.add_inbound_peer("p", NodeInfo(2), ("invite",))
    call(router, 1, 2)
    router.from_inbound_peer("p", Envelope(Kind.REQUEST, (1,), "far@2", "jobs@any", "jobs.run"), b"\x80", 0.0)
    router.from_client("w", reply(CALLER, 1, 2), body_of(2), 0.0)
    assert call(router, 3, 4) == [("w", (3,))]


def test_a_balanced_batch_leaves_other_nodes_their_share(router: Router) -> None:
    add_worker(router, "w", balanced=True)
    assert call(router, 1, 2, destination="jobs@any") == [("w", (1,))], "the other nodes have not reported yet"
    now = locator.SURVEY_WAIT_SECONDS
    router.sweep(now)
    router.exchange.pools.set_capacities(2, {"jobs": 1000})
    expected = [("w", (3, 4)), (2, (5,)), (2, (6,)), (2, (7,)), (2, (8,))]
    assert call(router, *range(3, 9), destination="jobs@any", now=now) == expected


def test_the_death_of_a_worker_fails_only_its_unanswered_calls(router: Router) -> None:
    add_worker(router, "x")
    add_worker(router, "y")
    assert call(router, *range(1, 7)) == [("x", (1, 2, 3)), ("y", (4, 5, 6))]
    router.from_client("x", reply(CALLER, 2), b"\xc0", 0.0)
    (failure,) = [output for output in router.connections.remove_client("x", "gone") if output.kind is Kind.ERROR]
    assert envelope_of(failure).ids == (1, 3)
    assert [type(error) for error in errors_in(failure)] == [errors.ServiceDied] * 2


@pytest.mark.parametrize("destination", ["jobs", "jobs@any"])
def test_a_batch_that_cannot_be_divided_is_rejected(router: Router, destination: str) -> None:
    add_worker(router, "x", balanced=True)
    add_worker(router, "y", balanced=True)
    *_, failure = router.from_client("a", request(destination, 1, 2, 3, 4), body_of(3), 0.0)
    assert [type(error) for error in errors_in(failure)] == [errors.Malformed] * 4
    assert [worker.active for worker in router.exchange.pools.state()[0].workers] == [0, 0]
