"""On a terminal, `covey tap` and `covey top` count covey's routine traffic instead of listing it."""

import json
import re
from collections import Counter
from typing import Any

import pytest
from covey.bus.rpc.services.service import current_cause
from covey.cli.tap.filtering.filters import names_traffic
from support.bus.fake_tap import FakeTap, lines, record
from support.bus.samples import node_row

ROUTINE = [
    record(0, topic="registry.message.append", source="registry@1", cause=""),
    record(2, topic="registry.watch", cause="client-1@1#2"),
    record(3, topic="controller.host.read", source="resources@1", cause="resources@1#3"),
    record(4, topic="resources.ls", cause="poll:client-1@1#1"),
]
OTHERS = [
    record(5, topic="registry.ls", source="resources@1", cause="client-1@1#9"),
    record(6, topic="controller.file.set", source="resources@1", cause="resources@1#6"),
    record(7, topic="shop.status", cause="resources@1#7"),
    record(8, topic="registry.lease_renew", kind="error", cause="poll:client-1@1#1"),
]


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    """A terminal, on which the tap has its wide view."""
    for command in ("tap", "top"):
        monkeypatch.setattr(f"covey.cli.{command}.commands.is_terminal", lambda stream: stream.output_format == "table")


def test_a_terminal_shows_errors_changes_and_what_users_cause(terminal: None, covey: Any, bus: Any) -> None:
    FakeTap(ROUTINE + OTHERS).put_on(bus)
    *messages, summary = covey("tap", "-o", "table", "--count", "4").stdout.splitlines()
    assert all(expected["topic"] in line for line, expected in zip(messages, OTHERS, strict=True))
    assert summary == "Showed 4 of 100 messages and hid 4 routine messages (see --routine)."


def failure(number: int, topic: str, code: str, **fields: Any) -> dict[str, Any]:
    return record(number, kind="error", topic=topic, error={"code": code, "message": "why", "hint": ""}, **fields)


def test_a_cancelled_poll_and_a_missing_key_are_no_errors(terminal: None, covey: Any, bus: Any) -> None:
    errors = [
        failure(1, "registry.watch", "resource.cancelled"),
        failure(2, "registry.get", "registry.not_found", cause="dcm@1#2"),
        failure(3, "registry.get", "registry.not_found"),
        failure(4, "registry.watch", "registry.compacted"),
    ]
    FakeTap(errors).put_on(bus)
    miss, fault, summary = covey("tap", "-o", "table").stdout.splitlines()
    assert " rep " in miss and miss.endswith("[registry.not_found: why]")
    assert " err " in fault and fault.endswith("[registry.compacted: why]")
    assert "Showed 2 of 100 messages and hid 2 routine" in summary


@pytest.mark.parametrize(("words", "shown"), [([], 3), (["--routine"], 5)])
def test_a_trace_folds_the_steps_within_covey_unless_they_fail(
    covey: Any, bus: Any, words: list[str], shown: int
) -> None:
    def call(
        number: int, topic: str, source: str, provider: str, start: float, end: float, kind: str = "reply"
    ) -> list:
        request = record(number, topic=topic, source=source, destination=topic.partition(".")[0], at=start)
        return [request, record(number, topic=topic, kind=kind, source=provider, destination=source, at=end)]

    steps = [
        *call(1, "shop.order", "client-1@1", "client-2@1", 1.00, 1.09),
        *call(2, "registry.put", "client-2@1", "registry@1", 1.01, 1.04),
        *call(3, "dcm.local", "registry@1", "dcm@1", 1.02, 1.03),
        *call(4, "registry.txn", "client-2@1", "registry@1", 1.05, 1.06, "error"),
        *call(5, "pay.charge", "client-2@1", "client-3@1", 1.07, 1.08),
    ]
    FakeTap(sorted(steps, key=lambda step: step["at"])).put_on(bus)
    result = covey("tap", "--trace", "abc", "--node", "0", "-o", "table", *words)
    *tree, _ = result.stdout.splitlines()
    assert (len(tree), "registry.put" in result.stdout, "registry.txn" in result.stdout) == (shown, bool(words), True)
    assert ("2 of covey's own steps are folded" in result.stderr) != bool(words)


@pytest.mark.parametrize("words", [["--routine"], ["registry.*"]])
def test_routine_traffic_is_shown_on_request(terminal: None, covey: Any, bus: Any, words: list[str]) -> None:
    FakeTap(ROUTINE[:2]).put_on(bus)
    assert "Showed 2 of 100 messages." in covey("tap", "-o", "table", *words).stdout


def test_a_reload_is_routine_only_as_part_of_a_components_check(terminal: None, covey: Any, bus: Any) -> None:
    causes = ("resources@1#1", "client-1@1#2")
    FakeTap([record(topic="dcm.reload", cause=cause) for cause in causes]).put_on(bus)
    message, _ = covey("tap", "-o", "table").stdout.splitlines()
    assert message.endswith("cause client-1@1#2")


def test_a_pipe_gets_every_message(covey: Any, bus: Any) -> None:
    FakeTap(ROUTINE).put_on(bus)
    assert "Showed 4 of 100 messages." in covey("tap", "-o", "table").stdout
    FakeTap(ROUTINE).put_on(bus)
    messages, summary = lines(covey("tap"))
    assert len(messages) == 4 and "routine" not in summary


@pytest.mark.parametrize(
    ("kind", "seconds", "outcome"), [("reply", 1, "2 routine"), ("reply", 3, "late"), ("error", 1, "error")]
)
def test_a_routine_pair_is_shown_only_if_it_fails(
    terminal: None, covey: Any, bus: Any, kind: str, seconds: int, outcome: str
) -> None:
    request = record(topic="dcm.ping", at=1.0, budget=2.0)
    FakeTap([request, request | {"kind": kind, "at": 1.0 + seconds, "destination": request["source"]}]).put_on(bus)
    assert outcome in covey("tap", "--pairs", "-o", "table").stdout.splitlines()[0]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('kind == "request" && topic in ["dcm.ping"]', True),
        ('source =~ "liveness@*"', True),
        ('"abc" == cause', True),
        ('topic =~ "*"', False),
        ('topic != "dcm.ping" && !(topic =~ "groups.*")', False),
        ('source =~ "*@n2" || size > 10', False),
    ],
)
def test_only_a_filter_that_names_traffic_asks_for_it(text: str, expected: bool) -> None:
    assert names_traffic(text) is expected


@pytest.fixture
def polled_node(bus: Any) -> None:
    """A node whose histograms count the requests of `top`, an application and a failing component."""
    counts: Counter[str] = Counter()

    def classes() -> dict[str, Any]:
        assert current_cause.get().startswith("poll:")
        counts.update(["resources.classes", "registry.ls", "dcm.cluster_status", "registry.get", "dcm.ping"])
        return {"items": [], "warnings": [], "told": [1]}

    def latencies() -> dict[str, Any]:
        return {
            topic: {"errors": count if topic == "dcm.ping" else 0, "unanswered": 0, "steps": [(40, count)]}
            | {"routine": count // 2 if topic == "registry.get" else count}
            for topic, count in counts.items()
        }

    registry = {"writable": True, "phase": "writes", "incarnation": [1, 1], "revision": 1, "primary": 1, "servers": []}
    status = {"name": "lab", "id": "c", "quorate": True, "nodes": [node_row()], "registry": registry}
    bus.responses |= {
        ("dcm", "cluster_status"): status
        | {"view": {"id": [1, 1], "members": [1]}, "node_state": "online", "reason": ""},
        ("bus", "latencies"): latencies,
        ("resources", "classes"): classes,
    }


def test_top_hides_its_own_polling_on_a_terminal_only(terminal: None, polled_node: None, covey: Any) -> None:
    top = ("top", "--every", "10ms", "--count", "1")
    text = covey(*top, "-o", "table").stdout
    topics = [row["topic"] for row in json.loads(covey(*top).stdout)["services"]]
    assert len(topics) == 5
    assert [topic for topic in topics if topic in text] == ["dcm.ping", "registry.get"]
    assert "routine req/s hidden" in text
    text = covey(*top, "-o", "table", "--routine").stdout
    assert all(topic in text for topic in topics)


def test_last_says_what_period_it_has_of_each_kind(covey: Any, bus: Any) -> None:
    tap = FakeTap(OTHERS).put_on(bus)
    periods = {"users": 3600, "routine": 360, "routine_faults": 900}
    bus.responses["bus", "tap_attach"] = tap.attach() | {"reach": 360, "periods": periods}
    assert re.search("1h of users' .* 6m of routine .* 15m", covey("tap", "--last", "1h").stderr)


@pytest.mark.parametrize(("last", "is_reported"), [("1h", True), ("15s", False)])
def test_an_empty_result_names_a_recorder_that_has_started_since(covey, bus, last: str, is_reported: bool) -> None:
    tap = FakeTap([]).put_on(bus)
    bus.responses["bus", "tap_attach"] = tap.attach() | {"periods": {"users": 15, "routine": 15, "routine_faults": 15}}
    age = re.search(r"started ([\d.]+)s ago", covey("tap", "--last", last).stderr)
    assert (age is not None and float(age[1]) >= 15) == is_reported


@pytest.mark.parametrize("trace", ["abc", "a" * 32])
def test_a_trace_hides_no_routine_traffic(terminal: None, covey: Any, bus: Any, trace: str) -> None:
    FakeTap().put_on(bus)
    assert "is hidden" not in covey("tap", "--trace", trace, "--node", "0", "-o", "table").stderr
