"""A replay chooses its steps, and compares outcomes and failures, from messages alone."""

import math
from itertools import count
from typing import Any

import covey
import msgspec
import pytest
from covey.apps.unhandled import UnfitBody, make_unhandled_error
from covey.bus.capture.record import Record
from covey.bus.codec import encode_error
from covey.bus.messages import FIRST_RECEIPT_ID
from covey.components.interfaces.queue import Assignment, Exchanged, JobError, JobSummary, Outcome
from covey.components.replay.failures import FailureComparison, FailureLog, compare_failures
from covey.components.replay.outcomes import failed_outcome, find_differing_fields
from covey.components.replay.report import Report, require_input
from covey.components.replay.senders import Program
from covey.components.replay.steps import Plan, Recording
from msgspec.structs import replace

SHOP = Program(frozenset({"shop"}), frozenset({"mail"}), frozenset({"order.*"}))
PROGRAM = "client-1@1"
VISITOR = "client-2@1"

_numbers = count(1)


def message(kind: str, source: str, destination: str, topic: str, body: Any, id: int = 0, cause: str = "") -> Record:
    data = encode_error(body) if kind == "error" else msgspec.msgpack.encode(body)
    return Record(next(_numbers), 1, "in", kind, source, destination, topic, id, cause, len(data), data)


def call(topic: str, arguments: Any, result: Any, source: str = VISITOR, provider: str = PROGRAM) -> list[Record]:
    id = next(_numbers)
    kind = "error" if isinstance(result, covey.CoveyError) else "reply"
    return [
        message("request", source, topic.partition(".")[0], topic, arguments, id, f"{source}#{id}"),
        message(kind, provider, source, topic, result, id, f"{source}#{id}"),
    ]


def event(topic: str, source: str = VISITOR) -> list[Record]:
    return [message("event", source, "", topic, {})]


def plan(records: list[Record]) -> Plan:
    return Recording(records).plan(records, SHOP)


def list_topics(planned: Plan) -> list[str]:
    return [step.record.topic for step in planned.steps]


@pytest.mark.parametrize(
    ("old", "new", "ignored", "fields"),
    [
        ({"a": [1, math.nan]}, {"a": [1, math.nan]}, [], []),
        (math.nan, 1.0, [], ["reply"]),
        (1, True, [], ["reply"]),
        ({"a": None}, {}, [], ["reply.a"]),
        ([1], [1, 2], [], ["reply"]),
        ({"id": 1, "a": [{"id": 1}]}, {"id": 2, "a": [{"id": 2}]}, ["id"], []),
        ({"id": 1, "a": [{"id": 1}]}, {"id": 2, "a": [{"id": 2}]}, ["reply.a[0].id"], ["reply.id"]),
    ],
)
def test_replies_differ_at_the_paths_that_are_not_ignored(
    old: Any, new: Any, ignored: list[str], fields: list[str]
) -> None:
    assert find_differing_fields({"reply": old}, {"reply": new}, ignored) == fields


def test_an_exception_is_compared_without_its_location_and_never_equals_a_reply() -> None:
    old = failed_outcome(covey.InternalError("ValueError: late (refund, shop.py:52)"))
    assert old == failed_outcome(covey.InternalError("ValueError: late (refund, shop.py:60)"))
    assert old != failed_outcome(covey.InternalError("ValueError: early (refund, shop.py:52)"))
    assert find_differing_fields({"reply": None}, old, ["error", "reply"]) == ["its outcome"]


def test_only_what_others_have_sent_to_the_program_is_planned() -> None:
    records = [
        *call("shop.place", {}, 40),
        *call("shop.ping", {}, {}),
        *call("shop.price", {}, 40, source=PROGRAM),
        *call("bank.pay", {}, True, provider="client-3@1"),
        *call("registry.add_job", {"queue": "mail", "id": "a"}, True, provider="registry@1"),
        *call("registry.add_job", {"queue": "other", "id": "b"}, True, provider="registry@1"),
        *event("order.placed", PROGRAM),
        *event("order.paid"),
        *event("dcm.node", "dcm@1"),
    ]
    planned = plan(records)
    assert list_topics(planned) == ["shop.place", "registry.add_job", "order.paid"]
    assert Report(planned).describe().endswith("called, but not served by the program: bank")


def test_a_connection_that_continues_the_programs_call_belongs_to_the_program() -> None:
    request, reply = call("shop.place", {}, 40)
    own = replace(event("order.placed", "client-4@1")[0], cause=request.cause, at=request.at + 0.5)
    assert list_topics(plan([request, own, reply])) == ["shop.place"]


def test_a_message_that_two_nodes_have_recorded_is_planned_once() -> None:
    records = [*call("shop.place", {}, 40, provider="client-1@2"), *event("order.paid")]
    copies = [replace(record, node=2) for record in records]
    assert list_topics(plan(records + copies)) == ["shop.place", "order.paid"]


@pytest.mark.parametrize(
    ("records", "reason"),
    [
        (call("shop.place", {"password": "<redacted>"}, 1), "redacted"),
        ([replace(record, body=None) for record in call("shop.place", {}, 1)], "truncated"),
        (call("shop.place", {}, 1)[:1], "unanswered"),
        (call("shop.list/stream", {}, {"items": 3, "closed": True}), "closed early"),
        (call("shop.list/stream", {}, covey.Cancelled("the reader was silent")), "closed early"),
    ],
)
def test_a_replay_whose_calls_are_all_skipped_is_refused(records: list[Record], reason: str) -> None:
    planned = plan(records + event("order.paid"))
    assert planned.skipped == {reason: 1}
    with pytest.raises(covey.Refused):
        require_input(planned, SHOP)


def test_a_replay_is_refused_unless_something_reaches_the_program() -> None:
    require_input(plan(event("order.paid")), SHOP)
    require_input(plan(call("shop.list/stream", {}, {"items": 3})), SHOP)
    with pytest.raises(covey.Refused, match="no call, job or event"):
        require_input(plan(event("weather.changed")), SHOP)


BROKEN = JobError(covey.InternalError.code, "ValueError: broken (send, line 3)")
MOVED = JobError(covey.InternalError.code, "ValueError: broken (send, line 9)")
OTHER = JobError(covey.InternalError.code, "OSError: other (send, line 3)")
LATER = JobError(covey.Retry.code, "later")
UNFIT = JobError(covey.Retry.code, "unfit", UnfitBody.class_names)
UNHANDLED = JobError(covey.Retry.code, "no handler", make_unhandled_error("it").class_names)
DONE = None


def job(*attempts: JobError | None, id: str = "a", body: Any = "text") -> list[Record]:
    """Return a worker's exchanges for the attempts at a job. It sends each outcome twice, as after a lost response."""

    def exchange(outcomes: list[Outcome], jobs: list[Assignment]) -> list[Record]:
        arguments = {"queue": "mail", "worker": "w", "outcomes": outcomes}
        return call("covey-queue.exchange", arguments, Exchanged(jobs, []), PROGRAM, "covey-queue@1")

    records = []
    for number, error in enumerate(attempts, 1):
        records += exchange([], [Assignment(id, number, body, {}, number, 5, None)])
        records += exchange([Outcome(id, number, error=error)], [])
        records += exchange([Outcome(id, number, error=error)], [])
    return records


def failed_handler(text: str = "ValueError: broken (shop.py:3)", id: int = 0) -> list[Record]:
    return [message("error", PROGRAM, VISITOR, "order.paid", covey.Failed(text), id)]


def compare(recorded: list[Record], replayed: list[Record], *ignored: str) -> FailureComparison:
    return compare_failures(FailureLog(recorded), FailureLog(replayed), ignored)


@pytest.mark.parametrize(
    ("recorded", "replayed"),
    [
        ([], job(BROKEN)),
        (job(DONE), job(BROKEN)),
        (job(DONE), job(BROKEN, DONE)),
        (job(DONE), job(UNFIT)),
        (job(DONE), job(UNHANDLED)),
        (job(OTHER), job(BROKEN)),
        (job(BROKEN, DONE), job(BROKEN, BROKEN)),
        (job(BROKEN) + job(DONE, id="b"), job(DONE) + job(BROKEN, id="b")),
        (job(BROKEN), job(BROKEN, id="b", body="other")),
        (job(BROKEN), job(BROKEN, id="b") + job(BROKEN, id="c")),
        ([], failed_handler()),
        ([], failed_handler(id=FIRST_RECEIPT_ID)),
        (failed_handler("OSError: other"), failed_handler()),
        (failed_handler(), failed_handler() + failed_handler()),
        ([*failed_handler(), replace(failed_handler()[0], node=2)], failed_handler() + failed_handler()),
    ],
)
def test_a_failure_that_the_recording_lacks_is_new(recorded: list[Record], replayed: list[Record]) -> None:
    assert len(compare(recorded, replayed).new) == 1


@pytest.mark.parametrize(
    ("recorded", "replayed", "ignored"),
    [
        (job(BROKEN), job(MOVED, MOVED), ""),
        (job(BROKEN, DONE), job(BROKEN, DONE), ""),
        (job(BROKEN), job(BROKEN, id="b"), ""),
        (job(BROKEN, body={"at": 1}), job(BROKEN, id="b", body={"at": 2}), "at"),
        (job(OTHER), job(BROKEN), "message"),
        (failed_handler(), failed_handler("ValueError: broken (shop.py:9)"), ""),
    ],
)
def test_a_recorded_failure_is_only_counted(recorded: list[Record], replayed: list[Record], ignored: str) -> None:
    assert compare(recorded, replayed, ignored) == FailureComparison(recorded_count=1)


def test_a_job_that_a_retry_completed_in_the_recording_is_undecided_until_its_retry() -> None:
    comparison = compare(job(BROKEN, DONE), job(BROKEN))
    assert (comparison.new, [each.id for each in comparison.undecided]) == ([], ["a"])


def test_the_error_of_a_call_is_left_to_the_comparison_of_outcomes() -> None:
    assert compare([], call("shop.place", {}, covey.Failed("no"))) == FailureComparison()


@pytest.mark.parametrize(
    ("state", "error", "new_count"),
    [("delayed", LATER, 0), ("failed", LATER, 1), ("delayed", JobError(covey.WorkerLost.code, "silent"), 1)],
)
def test_a_postponed_job_fails_only_with_its_last_attempt_or_its_worker(
    state: str, error: JobError, new_count: int
) -> None:
    log = FailureLog(job(LATER))
    log.take_listed(JobSummary("mail", "a", state, 1, 5, None, 0.0, 0.0, None, None, error))
    assert len(compare_failures(FailureLog(job(DONE)), log, ()).new) == new_count
