"""Responses are delivered in order, retried across restarts, isolated from each other, and bounded."""

import itertools
import random
from datetime import UTC, datetime
from typing import Any

import msgspec
import pytest
from covey.components.management.alerts.conditions import alert_store
from covey.components.management.alerts.conditions.delivery import (
    MAX_CONCURRENT_ATTEMPTS,
    MAX_RETRIES_PER_SECOND,
    Attempt,
    DeliveryQueue,
)
from covey.components.management.alerts.definitions import (
    CONDITIONS_PREFIX,
    DROPPED_OUTCOME,
    MAX_PENDING_TRANSITIONS,
    RECORDS_PREFIX,
    Condition,
    Record,
    Response,
    Transition,
)
from covey.components.management.alerts.messages import ConditionsChanged, ResponsesFinished
from covey.components.resources import messages

HOOK = Response(event="app.alarm", on="both")
COMMAND = Response(command=("notify",), on="both")
REMINDING = Response(event="app.alarm", on="both", repeat=600.0)


class Node:
    """A node whose condition `bad` fires for each disk with the model "bad", and runs all the given responses."""

    def __init__(self, new_rig: Any, **responses: Response) -> None:
        self._new_rig = new_rig
        self.responses = responses
        self.condition = Condition(cls="Disk", event='Model == "bad"', responses=tuple(responses))
        self.models: dict[int, str] = {}
        self.rig = new_rig()
        self.rig.registry.put(f"{CONDITIONS_PREFIX}bad", msgspec.to_builtins(self.condition))
        self.restart()

    def restart(self, downtime: float = 1.0) -> None:
        before, self.rig = self.rig, self._new_rig(token=f"run at {self.rig.now}")
        self.rig.registry, self.rig.now = before.registry, before.now + downtime
        self.rig.boot("disks")
        self.rig.describe("disks")
        self.define()
        self._finish_discovery()

    def define(self, cleared_revision: int = 0) -> None:
        self.rig.feed(ConditionsChanged({"bad": (self.condition, 1)}, dict(self.responses), cleared_revision))

    def set_disks(self, *models: str) -> None:
        self.set_slots(dict(enumerate(models)))

    def set_slots(self, models: dict[int, str]) -> None:
        self.models = models
        self.rig.request(len(self.rig.replies) + 1, messages.DiscoverAll(0.0, rediscover=True))
        self._finish_discovery()

    def wait(self, seconds: float) -> None:
        """Let time pass, with a controller that responds."""
        until = self.rig.now + seconds
        while self.rig.now < until:
            self.rig.advance(min(until - self.rig.now, 5.0))
            if self.rig.count("disks", messages.Discover):
                self._finish_discovery()

    def attempts(self) -> list[Attempt]:
        """Return the attempts that started since the last call."""
        notifications, self.rig.notifications = self.rig.notifications, []
        return [body for what, body in notifications if what == "respond"]

    def finish(self, attempt: Attempt, failed: bool = False) -> None:
        self.rig.feed(ResponsesFinished(attempt.id, 1, "503" if failed else "200", failed))

    def run(self, seconds: int, failed: bool = False) -> list[tuple[int, str, int]]:
        """End each attempt at once, and return the second, state and reminder number of each."""
        seen = []
        for second in range(seconds):
            while attempts := self.attempts():
                for attempt in attempts:
                    seen.append((second, attempt.transition.status, attempt.reminder))
                    self.finish(attempt, failed)
            self.wait(1)
        return seen

    def records(self) -> list[Record]:
        values = self.rig.registry.values
        return [msgspec.convert(value, Record) for key, (value, _) in values.items() if key.startswith(RECORDS_PREFIX)]

    def failing(self) -> list[str]:
        now = datetime.fromisoformat(self.rig.machine.format_time(self.rig.now))
        return [name for record in self.records() for name in record.current_failures(self.condition, now)]

    def _finish_discovery(self) -> None:
        self.rig.finish_discovery(*(self.rig.disk(slot, Model=model) for slot, model in self.models.items()))
        self.rig.advance(0)


def states(seen: list[tuple[int, str, int]]) -> list[str]:
    return [state for _, state, _ in seen]


def test_a_failure_is_retried_with_back_off_and_recorded_once(new_rig: Any) -> None:
    node = Node(new_rig, hook=HOOK)
    node.set_disks("bad")
    assert [second for second, _, _ in node.run(100, failed=True)] == [0, 1, 3, 7, 15, 31, 61, 91]
    assert node.failing() == ["hook"]
    assert sum(key.startswith(RECORDS_PREFIX) for write in node.rig.registry.writes for key, _ in write.puts) == 2
    assert states(node.run(60)) == ["fired"]
    assert node.failing() == [] and node.records()[0].last[0].outcomes == {"hook": "200"}


@pytest.mark.parametrize("response", [HOOK, COMMAND])
def test_retries_continue_in_order_across_many_restarts(new_rig: Any, response: Response) -> None:
    node = Node(new_rig, hook=response)
    node.set_disks("bad")
    node.set_disks("good")
    for _ in range(6):
        assert set(states(node.run(2, failed=True))) == {"fired"}
        node.restart()
    assert states(node.run(2)) == ["fired", "rearmed"]


def test_the_next_transition_waits_until_the_previous_result_is_stored(new_rig: Any) -> None:
    node = Node(new_rig, hook=HOOK)
    node.set_disks("bad")
    node.set_disks("good")
    (slow,) = node.attempts()
    node.rig.registry_responds = False
    node.finish(slow)
    assert node.attempts() == []
    node.rig.flush_registry()
    assert [attempt.transition.status for attempt in node.attempts()] == ["rearmed"]


def test_a_recorded_transition_is_retried_while_the_registry_is_unavailable(new_rig: Any) -> None:
    node = Node(new_rig, hook=HOOK)
    node.set_disks("bad")
    node.rig.registry_responds = False
    node.define(cleared_revision=5)  # This starts a read that gets no response.
    assert len(node.run(10, failed=True)) == 4


def test_a_hung_response_delays_only_itself(new_rig: Any) -> None:
    node = Node(new_rig, hung=COMMAND, quick=COMMAND)
    node.set_disks(*["bad"] * 20)
    started = []
    while attempts := node.attempts():
        started += [attempt.name for attempt in attempts]
        for attempt in attempts:
            if attempt.name == "quick":
                node.finish(attempt)
    assert (started.count("hung"), started.count("quick")) == (MAX_CONCURRENT_ATTEMPTS, 20)


@pytest.mark.slow
def test_the_rate_of_retries_is_limited_when_many_alerts_fail(new_rig: Any) -> None:
    node = Node(new_rig, hook=HOOK)
    node.set_disks(*["bad"] * 100)
    assert 100 < len(node.run(20, failed=True)) <= 2 * 100 + 20 * MAX_RETRIES_PER_SECOND


def test_a_response_is_given_up_after_its_retry_period_and_shown_while_the_alert_lasts(new_rig: Any) -> None:
    node = Node(new_rig, hook=msgspec.structs.replace(COMMAND, retry_for=10.0))
    node.set_disks("bad")
    assert [second for second, _, _ in node.run(60, failed=True)] == [0, 1, 3, 7, 15]
    assert node.records()[0].last[0].outcomes == {"hook": "gave up: 503"} and node.failing() == ["hook"]
    node.set_disks("good")
    assert states(node.run(2)) == ["rearmed"] and node.failing() == []


def test_a_retry_period_of_zero_runs_a_command_once(new_rig: Any) -> None:
    node = Node(new_rig, hook=msgspec.structs.replace(COMMAND, retry_for=0.0))
    node.set_disks("bad")
    assert len(node.run(10, failed=True)) == 1 and node.records()[0].last[0].outcomes == {"hook": "503"}


def test_a_command_that_fails_and_then_kills_the_node_is_abandoned(new_rig: Any) -> None:
    node = Node(new_rig, reboot=COMMAND)
    node.set_disks("bad")
    node.run(1, failed=True)
    for _ in range(3):
        node.restart(downtime=COMMAND.retry_seconds)
    assert node.attempts() == [] and "abandoned" in node.records()[0].last[0].outcomes["reboot"]


def test_a_corrected_response_is_tried_at_once(new_rig: Any) -> None:
    node = Node(new_rig, hook=HOOK)
    node.set_disks("bad")
    node.run(35, failed=True)
    node.responses["hook"] = COMMAND
    node.define()
    assert [attempt.response for attempt in node.attempts()] == [COMMAND]


@pytest.mark.parametrize(("retry_after", "expected"), [(45.0, 45), (float("inf"), 300)])
def test_all_alerts_wait_for_a_receiver_that_asks_for_it(new_rig: Any, retry_after: float, expected: int) -> None:
    node = Node(new_rig, hook=HOOK)
    node.set_disks("bad")
    node.rig.feed(ResponsesFinished(node.attempts()[0].id, 1, "429", True, retry_after))
    node.set_disks("bad", "bad")
    assert [second for second, _, _ in node.run(310)] == [expected, expected]


def test_a_pause_concerns_neither_another_response_nor_a_new_definition(new_rig: Any) -> None:
    node = Node(new_rig, hook=HOOK, other=HOOK)
    node.set_disks("bad")
    node.rig.feed(ResponsesFinished(node.attempts()[0].id, 1, "429", True, 60.0))
    node.set_disks("bad", "bad")
    assert [attempt.name for attempt in node.attempts()] == ["other"]
    node.responses["hook"] = COMMAND
    node.define()
    assert [attempt.response for attempt in node.attempts()] == [COMMAND, COMMAND]


def test_a_full_queue_keeps_its_first_and_newest_transitions(new_rig: Any) -> None:
    node = Node(new_rig, hook=HOOK)
    for _ in range(25):
        node.set_disks("bad")
        node.set_disks("good")
    (record,) = node.records()
    assert [transition.number for transition in record.due] == [1, *range(52 - MAX_PENDING_TRANSITIONS, 51)]
    assert len(record.last) == MAX_PENDING_TRANSITIONS
    assert states(node.run(1))[-1] == "rearmed"


def test_a_dropped_transition_says_so() -> None:
    last = tuple(Transition(number, "fired", "", due=("a", "b")) for number in range(1, MAX_PENDING_TRANSITIONS + 1))
    record = Record("c", "", "Disk", "1-a", {}, 1, last=last).with_transition(
        "", Transition(99, "fired", "", due=("a",))
    )
    assert (record.last[1].due, record.last[1].outcomes) == (("b",), {"a": DROPPED_OUTCOME})


def test_reminders_keep_their_schedule_across_a_restart_and_end_with_the_alert(new_rig: Any) -> None:
    node = Node(new_rig, hook=REMINDING)
    node.set_disks("bad")
    assert node.run(700) == [(0, "fired", 0), (600, "fired", 1)]
    node.restart(downtime=100)
    assert node.run(500) == [(400, "fired", 2)]
    node.set_disks("good")
    assert node.run(1300) == [(0, "rearmed", 0)]


def test_a_failed_reminder_is_retried_until_the_alert_resolves(new_rig: Any) -> None:
    node = Node(new_rig, hook=REMINDING)
    node.set_disks("bad")
    node.run(599)
    assert node.run(3, failed=True) == [(1, "fired", 1), (2, "fired", 1)] and node.failing() == ["hook"]
    node.restart()
    assert node.run(1, failed=True) == [(0, "fired", 1)]
    node.set_disks("good")
    assert states(node.run(40)) == ["fired", "rearmed"], "the attempt in flight ends first"
    assert node.failing() == []


def clear(node: Node) -> None:
    """Do what `condition clear` does."""
    (path,) = [key for key in node.rig.registry.values if key.startswith(RECORDS_PREFIX)]
    (record,) = node.records()
    cleared = msgspec.structs.replace(Transition.to("cleared", record.last[-1].at), number=record.number + 1)
    node.rig.registry.put(path, msgspec.to_builtins(record.with_transition(record.rules_digest, cleared)))
    node.define(cleared_revision=node.rig.registry.revision)


def test_a_gone_alert_is_kept_and_repeated_until_it_is_cleared(new_rig: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(alert_store, "ABSENT_RETENTION_SECONDS", 100.0)
    node = Node(new_rig, hook=REMINDING)
    node.set_disks("bad")
    node.set_disks()
    assert states(node.run(700)) == ["fired", "gone", "gone"]
    clear(node)
    assert states(node.run(700)) == ["cleared"] and node.records() == []


def test_the_record_of_a_resolved_alert_expires_with_its_resource(
    new_rig: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(alert_store, "ABSENT_RETENTION_SECONDS", 400.0)
    node = Node(new_rig)
    node.set_disks("bad", "bad", "bad")
    node.set_disks("good", "good", "good")
    node.set_disks("good")
    node.restart()
    node.set_disks("good", "good")
    node.wait(alert_store.ABSENT_RETENTION_SECONDS - 100)
    assert len(node.records()) == 3
    node.wait(200)
    assert sorted(record.key["Slot"] for record in node.records()) == [0, 1]
    node.set_disks("good", "good", "bad")
    assert [record.state for record in node.records()] == ["rearmed", "rearmed", "fired"]


def test_only_the_newest_gone_alerts_are_kept_once_they_are_delivered(
    new_rig: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(alert_store, "MAX_ABSENT_RECORDS", 3)
    node = Node(new_rig, hook=HOOK)
    for slot in range(10):
        node.set_slots({slot: "bad"})
        node.wait(1)
    node.wait(2 * alert_store.PRUNE_INTERVAL_SECONDS)
    assert len(node.records()) == 10
    assert states(node.run(int(2 * alert_store.PRUNE_INTERVAL_SECONDS))).count("gone") == 9
    assert sorted(record.key["Slot"] for record in node.records()) == [6, 7, 8, 9]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_random_faults_neither_reorder_nor_lose_notifications(new_rig: Any, seed: int) -> None:
    rng = random.Random(seed)
    node = Node(new_rig, first=HOOK, second=msgspec.structs.replace(REMINDING, repeat=20.0))
    in_flight: list[Attempt] = []
    received: dict[tuple[str, str], list[int]] = {}

    def receive(attempt: Attempt, failed: bool) -> None:
        if not failed:
            received.setdefault((attempt.record.id, attempt.name), []).append(attempt.transition.number)
        node.finish(attempt, failed)

    for step in range(150):
        in_flight += node.attempts()
        draw = rng.random()
        if step % 12 == 0:
            node.set_slots({slot: rng.choice(["bad", "good"]) for slot in range(3) if rng.random() < 0.9})
        elif draw < 0.05:
            in_flight = []
            node.restart()
        elif draw < 0.2:
            node.rig.registry_responds = not node.rig.registry_responds
            node.rig.flush_registry()
        elif draw < 0.7 and in_flight:
            receive(in_flight.pop(rng.randrange(len(in_flight))), failed=rng.random() < 0.4)
        else:
            node.wait(rng.uniform(0, 10))
    node.rig.registry_responds = True
    node.rig.flush_registry()
    for _ in range(10):
        node.wait(10)
        while in_flight := in_flight + node.attempts():
            receive(in_flight.pop(), failed=False)
    assert node.records() and node.failing() == []
    for record in node.records():
        for name in node.responses:
            numbers = received[record.id, name]
            assert numbers == sorted(numbers) and set(numbers) == set(range(1, record.number + 1))


class Chat:
    """A delivery queue for one response, with the alerts that its receiver has accepted."""

    def __init__(self) -> None:
        ids = itertools.count()
        self.queue = DeliveryQueue(lambda: str(next(ids)), lambda now: datetime.fromtimestamp(now, UTC).isoformat())
        self.queue.responses = {"chat": HOOK}
        self.accepted: list[str] = []

    def fire(self, now: float, name: str, severity: Any, at: float) -> None:
        transition = Transition(1, "fired", datetime.fromtimestamp(at, UTC).isoformat(), due=("chat",))
        condition = Condition(cls="Disk", event="", severity=severity, responses=("chat",))
        self.queue.update(now, name, condition, Record(name, "", "Disk", name, {}, 1, last=(transition,)))

    def serve(self, now: float, capacity: int, retry_after: float = 0.0) -> None:
        """Accept as many attempts as `capacity` allows, and refuse the others."""
        while attempts := self.queue.tick(now):
            for attempt in attempts:
                if (capacity := capacity - 1) >= 0:
                    self.accepted.append(attempt.record.id)
                    outcome = ResponsesFinished(attempt.id, 1, "200")
                else:
                    outcome = ResponsesFinished(attempt.id, 1, "429", True, retry_after)
                self.queue.handle_outcome(now, outcome)
        self.queue.check_invariants()


def test_waiting_notifications_are_sent_by_severity_and_then_by_age() -> None:
    chat = Chat()
    for name, at in (("info", 1), ("warning", 9), ("critical", 8), ("warning", 2), ("critical", 7), ("info", 0)):
        chat.fire(10, f"{name} {at}", name, at)
    chat.serve(10, capacity=6)
    assert chat.accepted == ["critical 7", "critical 8", "warning 2", "warning 9", "info 0", "info 1"]


@pytest.mark.parametrize("retry_after", [0.0, 1.0])
def test_a_critical_alert_that_was_refused_once_overtakes_a_backlog(retry_after: float) -> None:
    chat = Chat()
    for number in range(500):
        chat.fire(0, f"info {number}", "info", 0)
    for second in range(20):
        chat.serve(second, 1, retry_after)
    chat.fire(20, "critical", "critical", 20)
    chat.serve(20, 0, retry_after)
    chat.serve(21, 1, retry_after)
    assert chat.accepted[-1] == "critical"
