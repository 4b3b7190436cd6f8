"""In the flight recorder, routine traffic and its faults displace neither users' messages nor each other."""

import time
from typing import Any

import pytest
from covey.bus import codec
from covey.bus.capture.flight_recorder import CAPACITY_BYTES, Recorder
from covey.bus.capture.record import Record
from covey.bus.capture.traffic_classes import TrafficClasses
from covey.bus.messages import Envelope, Kind
from covey.bus.routine import CHECKS, ROUTINE, WAITING
from covey.errors import CoveyError, KeyNotFound, NotFound, Unreachable

USER = "client-1@1"
COMPONENT = "dcm@1"
LARGE = bytes(60_000)
FLOOD = range(100, 100 + 2 * CAPACITY_BYTES // len(LARGE))
DAY_SECONDS = 86_400


class Traffic:
    def __init__(self) -> None:
        classes = TrafficClasses()
        classes.declare({"controller.host": {"read": CHECKS}, "dcm": {"whereabouts": CHECKS}})
        classes.declare({"registry": {"get": CHECKS, "lease_renew": ROUTINE, "watch": WAITING}})
        self.recorder = Recorder(classes)

    def add(self, envelope: Envelope, source: str, body: bytes) -> None:
        self.recorder.record(time.monotonic(), "out", envelope, codec.encode_envelope(envelope), source, body)

    def request(self, caller: str, topic: str, number: int, body: bytes = b"", **fields: Any) -> None:
        self.add(Envelope(Kind.REQUEST, (number,), topic=topic, **fields), caller, body)

    def respond(self, caller: str, topic: str, number: int, error: CoveyError | None = None, **fields: Any) -> None:
        envelope = Envelope(Kind.ERROR if error else Kind.REPLY, (number,), destination=caller, topic=topic, **fields)
        self.add(envelope, "provider@1", codec.encode_error(error) if error else b"")

    def fail(self, caller: str, topic: str, error: CoveyError, **fields: Any) -> None:
        self.request(caller, topic, 1, **fields)
        self.respond(caller, topic, 1, error, **fields)

    def flood(self, topic: str = "dcm.ping", error: CoveyError | None = None, **fields: Any) -> None:
        for number in FLOOD:
            self.request(COMPONENT, topic, number, LARGE, **fields)
            self.respond(COMPONENT, topic, number, error, **fields)
            self.recorder.compress_block()

    def records(self) -> list[Record]:
        replay = self.recorder.replay(DAY_SECONDS, 1)
        records = [record for _ in range(len(replay)) for record in replay.pop().records]
        assert records == sorted(records, key=lambda record: record.at)
        assert sum(len(record.body or b"") for record in records) < CAPACITY_BYTES
        return records

    def kinds(self, number: int = 1) -> list[str]:
        return [record.kind for record in self.records() if record.id == number]


@pytest.fixture
def traffic() -> Traffic:
    return Traffic()


@pytest.mark.parametrize(
    "flood",
    [
        {"topic": "controller.host.read"},
        {"topic": "registry.lease_renew.user", "causes": (f"{USER}#9",)},
        {"topic": "resources.ls", "causes": (f"poll:{USER}#9",)},
        {"topic": "dcm.whereabouts", "error": Unreachable("x" * 1900, "y" * 1900)},
    ],
)
def test_a_users_failed_call_outlasts_routine_traffic(traffic: Traffic, flood: dict[str, Any]) -> None:
    traffic.fail(USER, "shop.order", NotFound("no tea"))
    traffic.fail(COMPONENT, "registry.get", KeyNotFound("no tea"), causes=(f"{USER}#1",))
    traffic.flood(**flood)
    assert traffic.kinds() == ["request", "error"] * 2
    assert traffic.kinds(FLOOD[0]) == []
    periods = traffic.recorder.periods(DAY_SECONDS)
    assert periods.routine <= periods.routine_faults <= periods.users < DAY_SECONDS
    assert periods.routine < periods.users


def test_a_fault_of_routine_traffic_keeps_its_request_and_is_replayed_once(traffic: Traffic) -> None:
    traffic.request(COMPONENT, "registry.watch", 1)
    traffic.flood()
    traffic.respond(COMPONENT, "registry.watch", 1, Unreachable("no link"))
    assert traffic.kinds() == ["request", "error"]
    traffic.flood()
    assert traffic.kinds() == ["request", "error"]


def test_an_expected_error_is_evicted_with_routine_traffic(traffic: Traffic) -> None:
    traffic.fail(COMPONENT, "registry.get", KeyNotFound("no key"))
    traffic.flood()
    assert traffic.kinds() == []


def test_users_messages_leave_a_reserve_for_routine_traffic(traffic: Traffic) -> None:
    traffic.request(COMPONENT, "dcm.ping", 1)
    traffic.flood("shop.order")
    assert traffic.kinds() == ["request"]
    periods = traffic.recorder.periods(DAY_SECONDS)
    assert periods.users < periods.routine


def test_a_batch_loses_the_routine_requests_whose_replies_were_evicted(traffic: Traffic) -> None:
    batch = Envelope(Kind.REQUEST, (1, 2), topic="registry.get", count=2, causes=("", f"{USER}#1"))
    traffic.add(batch, COMPONENT, codec.encode_item([{}, {}]))
    assert [record.cause for record in traffic.records()] == [f"{COMPONENT}#1", f"{USER}#1"]
    traffic.flood()
    assert (traffic.kinds(1), traffic.kinds(2)) == ([], ["request"])


@pytest.mark.parametrize("which", [b"", b"\x00\x07"])
def test_an_invalid_batch_is_recorded(traffic: Traffic, which: bytes) -> None:
    variants = ((Kind.ERROR, "dcm.ping", "", 0.0),)
    traffic.add(Envelope(Kind.ERROR, (1,), count=2, abouts=variants, which=which), USER, b"\xc1")
    assert traffic.kinds() == ["error"]


def test_a_request_before_its_method_was_declared_is_evicted_with_its_reply(traffic: Traffic) -> None:
    declared = TrafficClasses()
    traffic.recorder = Recorder(declared)
    traffic.request(USER, "shop.health", 1)
    assert traffic.kinds() == ["request"]
    declared.learn("shop.health", ROUTINE)
    traffic.respond(USER, "shop.health", 1)
    traffic.fail(USER, "shop.order", NotFound("no tea"))
    traffic.flood("shop.health")
    assert [record.topic for record in traffic.records() if record.id == 1] == ["shop.order"] * 2
