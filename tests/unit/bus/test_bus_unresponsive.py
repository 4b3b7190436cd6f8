"""A provider that has stopped answering gets only the requests that no other can take."""

import itertools
from typing import Any

import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import BACKLOG, INVITE, Envelope, Hello, Kind, NodeInfo, Role, WorkerOptions
from covey.bus.peers.endpoints import Output
from covey.bus.server.routing.router import is_loss
from support.bus.router import control_messages, envelope_of, errors_in, make_router, reply

CALLER = "client-1@1"
DETECTION_SECONDS = 4


class Node:
    """A router whose clients answer probes unless they are `hung`, and whose peers report their `statuses`."""

    def __init__(self) -> None:
        self.router = make_router()
        self.now = 0.0
        self.hung: set[str] = set()
        self.statuses: dict[int, dict[str, Any]] = {node: {"parties": [], "pools": []} for node in (2, 3)}
        self._ids = itertools.count(1)

    def add_worker(self, key: str, accepts: tuple[str, ...] = (BACKLOG,), shared: bool = True, **options: Any) -> None:
        hello = Hello(
            services=("jobs",),
            shared=("jobs",) if shared else (),
            workers={"jobs": WorkerOptions(**options)},
            accepts=accepts,
        )
        self.router.connections.hello(key, hello, Role.ADMIN, 0, 200)

    def add_peer(self, number: int, balanced: bool = False, unresponsive: bool = False) -> None:
        self.statuses[number] = {
            "parties": [{"services": ["jobs"], "unresponsive": unresponsive}],
            "pools": [{"service": "jobs", "balanced": balanced, "capacity": 10}],
        }

    def wait(self, seconds: int) -> list[Output]:
        outputs = []
        for _ in range(seconds):
            self.now += 1
            outputs += self._answer(self.router.sweep(self.now))
        return outputs

    def hang(self, key: str) -> list[Output]:
        self.hung.add(key)
        return self.wait(DETECTION_SECONDS)

    def resume(self, key: str) -> list[Output]:
        self.hung.remove(key)
        self.router.from_client(key, Envelope(Kind.CONTROL, topic=BACKLOG), b"\x80", self.now)
        return self.wait(1)

    def call(self, destination: str = "jobs@any", method: str = "run", count: int = 1) -> list[object]:
        """Return the clients or the nodes that get the calls."""
        outputs = []
        for number in itertools.islice(self._ids, count):
            envelope = Envelope(Kind.REQUEST, (number,), "", destination, f"jobs.{method}", budget=20.0)
            outputs += self._answer(self.router.from_client("a", envelope, b"\x80", self.now))
        return receivers(outputs)

    def decline(self, peer: int, number: int, **details: bool) -> list[Output]:
        error = codec.encode_error(errors.NoService("no", busy=True, **details))
        return self.router.from_link(peer, Envelope(Kind.ERROR, (number,), f"bus@{peer}", CALLER), error, self.now)

    def _answer(self, outputs: list[Output]) -> list[Output]:
        for output in list(outputs):
            key = output.connection.key
            envelope = envelope_of(output)
            response = reply(envelope.source, *envelope.ids)
            if key in self.hung:
                continue
            if envelope.topic == BACKLOG:
                self.router.from_client(key, envelope, b"\x80", self.now)
            elif envelope.topic == "jobs.ping" and envelope.source != CALLER:
                self.router.from_client(key, response, b"\x80", self.now)
            elif envelope.topic == "bus.status":
                outputs += self._answer(
                    self.router.from_link(key, response, codec.encode(self.statuses[key]), self.now)
                )
        self.router.check_invariants()
        return outputs


def receivers(outputs: list[Output]) -> list[object]:
    return [output.connection.key for output in outputs if envelope_of(output).source == CALLER]


@pytest.fixture
def node() -> Node:
    return Node()


@pytest.mark.parametrize("method", ["run", "ping"])
@pytest.mark.parametrize("destination", ["jobs", "jobs@any"])
def test_a_hung_worker_gets_nothing_until_it_answers(node: Node, destination: str, method: str) -> None:
    node.add_worker("v")
    node.add_worker("w")
    assert node.call(destination, method, 2) == ["v", "w"]
    assert receivers(node.hang("w")) == [], "a delivered request is not sent again"
    assert node.call(destination, method, 4) == ["v"] * 4
    node.resume("w")
    assert node.call(destination, method) == ["w"]


def test_a_request_waits_for_a_busy_worker_and_goes_to_a_hung_one_only_as_the_last_resort(node: Node) -> None:
    node.add_worker("busy", concurrency=1)
    node.add_worker("w", concurrency=1)
    node.hang("w")
    assert node.call(count=3) == ["busy"]
    assert receivers(node.router.connections.remove_client("busy", "goodbye")) == ["w"]


@pytest.mark.parametrize("accepts", [(BACKLOG,), ()])
def test_a_slow_handler_is_no_hang(node: Node, accepts: tuple[str, ...]) -> None:
    node.add_worker("w", accepts)
    node.call()
    for _ in range(30):
        node.wait(1)
        assert not node.router.clients["w"].is_unresponsive
    assert set(filter(is_loss, +node.router.counters)) == {"expired"}


def test_a_pause_of_the_broker_is_not_held_against_a_worker(node: Node) -> None:
    node.add_worker("w")
    for now in (1.0, 2.0, 600.0):
        node.router.sweep(now)
    assert not node.router.clients["w"].is_unresponsive


@pytest.mark.parametrize("caller_exits", [False, True])
def test_a_foreign_worker_is_pinged_only_after_it_has_missed_a_call(node: Node, caller_exits: bool) -> None:
    node.add_worker("w", accepts=())
    node.call()
    assert node.hang("w") == []
    assert not node.router.clients["w"].is_unresponsive
    if caller_exits:
        node.router.connections.remove_client("a", "goodbye")
    assert [output.topic for output in node.wait(30)] == ["jobs.ping"]
    assert node.router.clients["w"].is_unresponsive


@pytest.mark.parametrize("options", [{"shared": False}, {}, {"balanced": True}])
def test_any_node_avoids_a_hung_local_provider_if_there_is_another(node: Node, options: dict[str, Any]) -> None:
    node.add_worker("w", **options)
    node.hang("w")
    assert node.call() == ["w"]
    node.wait(15)
    node.add_peer(3, balanced="balanced" in options)
    assert node.call(count=3) + node.call(method="ping") == [3] * 4
    assert node.call("jobs") == ["w"]
    node.resume("w")
    assert node.call() == ["w"]


def test_any_node_avoids_a_hung_remote_provider_if_there_is_another(node: Node) -> None:
    node.add_peer(2, unresponsive=True)
    assert node.call() == [2]
    node.add_peer(3)
    assert node.call(count=2) == [3, 3]


def test_a_node_declines_offers_while_its_workers_hang_and_then_invites(node: Node) -> None:
    node.add_worker("w", balanced=True)
    node.router.connections.add_inbound_peer("p", NodeInfo(2), (INVITE,))
    node.hang("w")
    offer = Envelope(Kind.REQUEST, (1,), "far@2", "jobs@any", "jobs.run", budget=5.0)
    (error,) = errors_in(*node.router.from_inbound_peer("p", offer, b"\x80", node.now))
    assert error.details == {"busy": True, "unresponsive": True}
    assert not error.may_have_run
    assert control_messages(node.resume("w")) == [("p", INVITE)]


@pytest.mark.parametrize(("is_hung", "destinations"), [(False, []), (True, ["jobs@2"])])
def test_a_balanced_request_joins_a_hung_node_only_if_all_hang(
    node: Node, is_hung: bool, destinations: list[str]
) -> None:
    for number in (2, 3):
        node.add_peer(number, balanced=True)
    assert node.call() == [2]
    assert receivers(node.decline(2, 1, unresponsive=True)) == [3]
    assert [envelope_of(output).destination for output in node.decline(3, 1, unresponsive=is_hung)] == destinations
