"""The brief view hides covey's expected errors and lookups, but no fault and no error of a program."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import Record
from covey.bus.codec import encode_error
from covey.bus.routine import CHECKS, ROUTINE, WAITING
from covey.errors import CoveyError, NoService, Refused, ServiceDied
from support.bus.fake_tap import record
from support.bus.samples import tap_state

START = 1_700_000_000.0
ABSENT = NoService("absent")
DIED = ServiceDied("stopped")


class Recording:
    def __init__(self, covey: Any, directory: Path) -> None:
        self._covey = covey
        self._path = directory / "a.pcapng"
        self._records: list[Record] = []

    def call(
        self, at: float, caller: str, topic: str, result: Any, *, by: str = "", body: Any = None, **fields: Any
    ) -> None:
        """Add a call that takes `seconds`. `by` is the client that responds, if that is not named as the service."""
        service = topic.rpartition(".")[0]
        number = len(self._records) + 1
        ends_at = START + at + fields.pop("seconds", 0.01)
        fields = {"topic": topic, "cause": f"{caller}@1#{number}"} | fields
        is_error = isinstance(result, CoveyError)
        request = {"at": START + at, "source": f"{caller}@1", "destination": service}
        response = {"at": ends_at, "source": f"{by or service}@1", "destination": f"{caller}@1"}
        request["body"] = msgspec.msgpack.encode(body or {})
        response["body"] = encode_error(result) if is_error else msgspec.msgpack.encode(result)
        response["kind"] = "error" if is_error else "reply"
        self._records += [Record(**record(number, **fields, **each)) for each in (request, response)]

    def read(self, *words: str) -> list[str]:
        if not self._path.exists():
            segments = Segments(self._path)
            segments.open({1: tap_state(1)})
            for each in sorted(self._records, key=lambda each: each.at):
                segments.write(each)
            segments.close()
        output = self._covey("tap", "read", str(self._path), "--brief", "-o", "json", *words).stdout
        *entries, _ = map(json.loads, output.splitlines())
        return [f"{entry['what']} {entry['outcome']}" for entry in entries]


@pytest.fixture
def recording(covey: Any, tmp_path: Path) -> Recording:
    return Recording(covey, tmp_path)


def test_the_errors_of_a_restart_are_shown_only_with_routine_traffic(recording: Recording) -> None:
    recording.call(0, "resources", "controller.a.reports", DIED, by="controllers", seconds=2, declared_class=WAITING)
    recording.call(1, "dcm", "controller.a.drain", [], by="controllers")
    recording.call(3, "resources", "controller.a.classes", ABSENT, by="bus")
    recording.call(4, "dcm", "controller.b.status", ABSENT, by="bus")
    assert recording.read("--kind", "error") == []
    assert len(recording.read("--kind", "error", "--routine")) == 3


@pytest.mark.parametrize(
    ("at", "caller", "topic", "error", "by"),
    [
        (2, "resources", "controller.a.reports", DIED, "bus"),
        (2, "resources", "controller.a.action", DIED, "controllers"),
        (2, "resources", "controller.b.read", ABSENT, "bus"),
        (60, "resources", "controller.a.read", ABSENT, "bus"),
        (2, "dcm", "controller.a.status", Refused("no"), "controllers"),
        (2, "client-7", "controller.a.read", ABSENT, "bus"),
        (2, "dcm", "registry.put", ABSENT, "bus"),
    ],
)
def test_a_restart_hides_no_other_error(
    recording: Recording, at: float, caller: str, topic: str, error: CoveyError, by: str
) -> None:
    recording.call(1, "dcm", "controller.a.drain", [], by="controllers")
    recording.call(at, caller, topic, error, by=by, declared_class=WAITING if topic.endswith("reports") else "")
    assert recording.read("--kind", "error") == [f"{topic.rpartition('.')[2]} {error.code}"]


@pytest.fixture
def shipped(recording: Recording) -> Recording:
    """A controller starts, runs two actions and is polled. Another one runs an action too."""
    served = {"by": "client-9"}
    recording.call(0, "resources", "controller.notebook.ping", ABSENT, by="bus")
    recording.call(1, "dcm", "controller.notebook.status", ABSENT, by="bus")
    recording.call(2, "resources", "controller.notebook.action", {}, body={"name": "Add"}, **served)
    recording.call(3, "resources", "controller.notebook.action", {}, body={"name": "Clear"}, **served)
    recording.call(4, "resources", "controller.notebook.read", [], cause="run", **served)
    recording.call(5, "resources", "controller.notebook.discover", [], declared_class=ROUTINE, **served)
    recording.call(6, "resources", "controller.file.action", {}, body={"name": "Touch"}, by="controllers")
    return recording


@pytest.mark.parametrize(
    "words",
    [
        ["controller.notebook"],
        ["controller.notebook@n1"],
        ["notebook"],
        ["controller.notebook.*"],
        ["--destination", "controller.notebook"],
    ],
)
def test_naming_a_controller_shows_its_calls_without_routine_ones(shipped: Recording, words: list[str]) -> None:
    assert shipped.read(*words) == ["action Add ok", "action Clear ok", "read ok"]
    assert len(shipped.read(*words, "--routine")) == 6


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["controller.notebook.ping"], "ping bus.no_service"),
        (["notebook", "--topic", "status"], "status bus.no_service"),
        (["controller.*.discover"], "discover ok"),
        (["--topic", "action Clear"], "action Clear ok"),
    ],
)
def test_naming_a_method_or_an_action_shows_it(shipped: Recording, words: list[str], line: str) -> None:
    assert shipped.read(*words) == [line]


def test_a_name_with_a_dot_selects_a_service_or_a_topic(recording: Recording) -> None:
    recording.call(0, "client-7", "shop.eu.order", None)
    recording.call(1, "client-7", "shop.europe.refund", None)
    assert recording.read("shop.eu") == recording.read("shop.eu.order") == ["order ok"]


@pytest.mark.parametrize("body", ["<redacted>", {"name": 7}, ["name"]])
def test_an_action_without_a_readable_name_has_a_plain_line(recording: Recording, body: Any) -> None:
    recording.call(0, "resources", "controller.a.action", {}, body=body)
    assert recording.read() == ["action ok"]


def test_a_trace_folds_only_the_quick_successful_lookups_of_components(recording: Recording) -> None:
    lookup = {"cause": "run", "declared_class": CHECKS}
    recording.call(0, "client-7", "resources.run", None, seconds=9, cause="run")
    recording.call(1, "resources", "registry.ls", [], **lookup)
    recording.call(2, "resources", "registry.ls", Refused("no"), **lookup)
    recording.call(3, "resources", "registry.ls", [], seconds=1, **lookup)
    recording.call(5, "resources", "controller.a.action", None, by="client-9", seconds=2, cause="run")
    recording.call(6, "client-9", "registry.get", 1, **lookup)
    assert recording.read("--trace", "run") == ["run ok", "ls core.refused", "ls ok", "action ok", "get ok"]
    assert len(recording.read("--trace", "run", "--routine")) == 6


def test_a_first_put_is_one_line(recording: Recording) -> None:
    job = {"queue": "q", "id": "a"}
    recording.call(0, "client-7", "registry.add_job", None, body=job)
    recording.call(1, "client-7", "covey-queue.put", {"id": "a", "created": True}, body=job)
    recording.call(2, "client-7", "registry.add_job", Refused("full"), body=job)
    assert recording.read() == ["job a added", "add_job core.refused"]
    assert "add_job ok" in recording.read("--routine")


def test_a_cancelled_job_has_one_line_that_is_no_error(recording: Recording) -> None:
    cancelled = {"id": "a", "claim": 1}
    for at, lost in enumerate([[cancelled], [cancelled, {"id": "b", "claim": 1}]]):
        result = {"jobs": [], "lost": lost, "cancelled": [cancelled]}
        recording.call(at, "client-7", "covey-queue.exchange", result, body={"queue": "q"})
    assert recording.read() == ["job a cancelled", "job b lost"]
    assert recording.read("--kind", "error") == ["job b lost"]
