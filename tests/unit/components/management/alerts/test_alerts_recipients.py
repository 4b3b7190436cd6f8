"""Every response that was given an alert's start is given its end, through edits, silences and recoveries."""

import random
from datetime import datetime, timedelta
from typing import Any

import msgspec
import pytest
from covey.components.interfaces.conditions import Silence
from covey.components.management.alerts.conditions.delivery import Attempt
from covey.components.management.alerts.conditions.recipients import MAX_UNUSED_RESPONSES, Recipients
from covey.components.management.alerts.definitions import (
    CONDITIONS_PREFIX,
    RECORDS_PREFIX,
    UNRESOLVED,
    Condition,
    Record,
    Response,
    Webhook,
)
from covey.components.management.alerts.messages import ConditionsChanged, ResponsesFinished
from covey.components.management.alerts.silences import is_silenced
from covey.components.resources import messages
from msgspec.structs import replace

KEY = f"{CONDITIONS_PREFIX}bad"
BAD = Condition(cls="Disk", event='Model == "bad"', severity="critical", responses=("pager",))
RESPONSES = {
    "pager": Response(webhook=Webhook("http://127.0.0.1/"), on="both"),
    "chat": Response(webhook=Webhook("http://127.0.0.1/", body="{message}"), on="both", retry_for=120.0),
    "nag": Response(event="app.alarm", on="both", repeat=60.0),
    "manager": Response(webhook=Webhook("http://127.0.0.1/", format="alertmanager"), on="both", repeat=60.0),
}


class Node:
    """A node with disks and the condition `bad`. `sent` has the attempts that succeeded."""

    def __init__(self, new_rig: Any, *models: str, responses: tuple[str, ...] = ("pager",)) -> None:
        self._new_rig = new_rig
        self.rig, self.models = new_rig(), list(models)
        self.definitions = ConditionsChanged({}, RESPONSES)
        self.is_receiver_up = True
        self.sent: list[Attempt] = []
        self._store(replace(BAD, responses=responses))
        self.restart()

    def restart(self) -> None:
        before, self.rig = self.rig, self._new_rig(token=f"run at {self.rig.now}")
        self.rig.registry, self.rig.now = before.registry, before.now + 1
        self.rig.boot("disks")
        self.rig.describe("disks")
        self.rig.feed(self.definitions)
        self.run(1)

    def define(self, condition: Condition | None) -> None:
        self._store(condition)
        self.change()

    def _store(self, condition: Condition | None) -> None:
        conditions = {"built-in": (Condition(cls="Disk", event="false"), 0)}
        self.rig.registry.values.pop(KEY, None)
        if condition is not None:
            self.rig.registry.put(KEY, msgspec.to_builtins(condition))
            conditions["bad"] = condition, self.rig.registry.values[KEY][1]
        self.definitions = replace(self.definitions, conditions=conditions)

    def change(self, **changes: Any) -> None:
        self.definitions = replace(self.definitions, **changes)
        self.rig.feed(self.definitions)

    def silence(self, seconds: float) -> None:
        since = self.rig.machine.format_time(self.rig.now)
        until = (datetime.fromisoformat(since) + timedelta(seconds=seconds)).isoformat()
        self.change(silences=(Silence("bad", None, None, "maintenance", since, until),))

    def set_disks(self, *models: str) -> None:
        self.models = list(models)
        self.rig.request(len(self.rig.replies) + 1, messages.DiscoverAll(0.0, rediscover=True))
        self.run(1)

    def run(self, seconds: int) -> None:
        for _ in range(seconds):
            if self.rig.count("disks", messages.Discover):
                self.rig.finish_discovery(*(self.rig.disk(slot, Model=each) for slot, each in enumerate(self.models)))
            while self.rig.count("disks", messages.Read):
                self.rig.receive("disks", messages.ReadResult(self.rig.pop_call("disks", messages.Read).id, {}))
            self.rig.advance(1)
            while self.rig.notifications:
                what, attempt = self.rig.notifications.pop(0)
                if what == "respond":
                    self.sent += [attempt] if self.is_receiver_up else []
                    self.rig.feed(ResponsesFinished(attempt.id, 1, "", not self.is_receiver_up))

    def news(self, seconds: int = 2) -> list[tuple[str, int, str, str]]:
        """Return the response, slot, state and reason of what has been sent since the last call."""
        self.run(seconds)
        sent, self.sent = self.sent, []
        return [(each.name, each.record.key["Slot"], each.transition.status, each.transition.reason) for each in sent]

    def records(self) -> dict[str, Any]:
        return {key: value for key, value in self.rig.registry.values.items() if key.startswith(RECORDS_PREFIX)}

    def restore(self, records: dict[str, Any]) -> None:
        for key in self.records():
            del self.rig.registry.values[key]
        self.rig.registry.values |= records
        self.definitions = replace(self.definitions, recovered_at=self.definitions.recovered_at + 1)
        self.restart()


def test_an_edit_ends_the_alerts_and_those_that_still_apply_fire_again(new_rig: Any) -> None:
    node = Node(new_rig, "bad")
    node.news()
    node.define(replace(BAD, event='Model != "good"'))
    assert node.news() == [("pager", 0, "rearmed", "the condition was changed"), ("pager", 0, "fired", "")]
    node.define(replace(BAD, event='Model == "worse"'))
    assert node.news() == [("pager", 0, "rearmed", "the condition was changed")]


def test_the_end_of_an_undefined_condition_survives_an_outage_and_a_restart(new_rig: Any) -> None:
    node = Node(new_rig, "bad")
    node.news()
    node.is_receiver_up = False
    node.define(None)
    node.run(5)
    node.is_receiver_up = True
    node.restart()
    assert [attempt.condition.severity for attempt in node.sent] == ["critical"]
    assert node.news() == [("pager", 0, "rearmed", "the condition was undefined")]
    assert node.records() == {}


def test_a_response_that_is_removed_with_its_condition_still_gets_the_end(new_rig: Any) -> None:
    node = Node(new_rig, "bad")
    node.definitions = replace(node.definitions, responses={})
    node.define(None)
    node.run(2)
    assert node.sent[-1].transition.status == "rearmed" and node.sent[-1].response.webhook


def test_only_the_last_unused_responses_are_kept() -> None:
    recipients = Recipients(str)
    for number in range(MAX_UNUSED_RESPONSES + 10):
        recipients.set_definitions(0, ConditionsChanged({}, {str(number): RESPONSES["pager"]}), in_use=["0"])
    assert list(recipients.responses)[:2] == ["0", "8"]


def test_a_removed_response_gets_its_end_however_many_are_removed_after_it(new_rig: Any) -> None:
    node = Node(new_rig, "bad")
    for number in range(MAX_UNUSED_RESPONSES + 10):
        node.change(responses={str(number): RESPONSES["nag"]})
    node.set_disks("good")
    assert node.sent[-1].transition.status == "rearmed" and node.sent[-1].response.webhook


def test_a_response_without_ends_does_not_count_as_sent_for_the_next_alert(new_rig: Any) -> None:
    node = Node(new_rig, "good")
    node.change(responses={"pager": Response(event="app.alarm")})
    for model in ("bad", "good", "bad"):
        node.set_disks(model)
    assert [attempt.record.sent for attempt in node.sent] == [(), ()]


def test_an_edit_ends_the_alerts_of_gone_resources(new_rig: Any) -> None:
    node = Node(new_rig, "bad")
    node.set_disks()
    node.news()
    node.define(replace(BAD, select="Slot > 0"))
    assert node.news() == [("pager", 0, "rearmed", "the condition was changed")]


def test_a_definition_of_a_newer_release_does_not_end_the_alerts(new_rig: Any) -> None:
    node = Node(new_rig, "bad")
    node.news()
    before = node.records()
    node.change(conditions={"built-in": node.definitions.conditions["built-in"]}, undecodable=frozenset({"bad"}))
    assert node.news() == [] and node.records() == before


def test_an_added_response_has_its_full_retry_period_and_a_removed_one_gets_the_end(new_rig: Any) -> None:
    node = Node(new_rig, "bad")
    node.news(130)
    node.is_receiver_up = False
    node.define(replace(BAD, responses=("chat",)))
    node.run(5)
    node.is_receiver_up = True
    assert node.news(10) == [("chat", 0, "fired", "")]
    node.set_disks("good")
    assert sorted(node.news()) == [("chat", 0, "rearmed", ""), ("pager", 0, "rearmed", "")]


def test_the_record_of_an_older_release_is_not_sent_again_and_gets_its_end(new_rig: Any) -> None:
    node = Node(new_rig, "bad")
    node.news()
    for value, _ in node.records().values():
        del value["notified"], value["sent"]
    node.restart()
    assert node.news() == []
    node.define(None)
    assert node.news() == [("pager", 0, "rearmed", "the condition was undefined")]


def test_a_silence_holds_back_starts_but_not_the_ends_of_what_was_sent(new_rig: Any) -> None:
    node = Node(new_rig, "bad", "good", "good")
    node.news()
    node.silence(100)
    node.set_disks("good", "bad", "bad")
    node.set_disks("good", "good", "bad")
    node.restart()
    assert node.news(90) == [("pager", 0, "rearmed", "")]
    assert node.news(10) == [("pager", 2, "fired", "")]


def test_a_silence_stops_reminders_except_those_that_keep_alertmanagers_alert_open(new_rig: Any) -> None:
    node = Node(new_rig, "bad", responses=("nag", "manager"))
    node.news()
    node.silence(100)
    assert [name for name, *_ in node.news(70)] == ["manager"]
    assert sorted(name for name, *_ in node.news(60)) == ["manager", "nag"]


@pytest.mark.parametrize(
    ("cls", "values", "expected"),
    [
        ("ClusterNode", {}, True),
        ("ClusterRegistry", {"FailedServers": 1}, True),
        ("ClusterRegistry", {"FailedServers": 2}, False),
        ("FailoverService", {"Node": "n2"}, False),
        ("Finding", {"Node": "n2"}, True),
        ("Finding", {"Node": ""}, False),
    ],
)
def test_a_nodes_silence_covers_only_what_its_maintenance_explains(cls: str, values: Any, expected: bool) -> None:
    record = Record("down", "", cls, "0-a", {"Name": "a"}, 2)
    assert is_silenced([Silence(None, 2, None, "", "", "")], record, values) == expected
    assert not is_silenced([Silence(None, 3, None, "", "", ""), Silence(None, None, "b", "", "", "")], record, values)
    assert is_silenced([Silence(None, None, "a", "", "", "")], record, values)


def test_after_a_restore_each_state_is_restated_once_to_the_receivers_that_track_alerts(new_rig: Any) -> None:
    node = Node(new_rig, "bad", "good", responses=("pager", "chat"))
    node.news()
    backup = node.records()
    node.set_disks("good", "bad")
    node.news()
    node.models = ["bad", "good"]
    node.restore(backup)
    reason = "the registry was restored or recovered"
    assert sorted(node.news(40)) == [("pager", 0, "fired", reason), ("pager", 1, "rearmed", reason)]
    node.restart()
    assert node.news(40) == []


def test_a_node_that_remembers_its_starts_restates_only_the_unresolved_alerts(new_rig: Any) -> None:
    node = Node(new_rig, "bad", "bad", "good", "good")
    node.news()
    node.definitions = replace(node.definitions, knows_own_starts=True)
    node.models = ["bad", "good", "bad", "good"]
    node.restore(node.records())
    restated = ("pager", 0, "fired", "the registry was restored or recovered")
    assert sorted(node.news(40)) == [restated, ("pager", 1, "rearmed", ""), ("pager", 2, "fired", "")]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_the_receivers_open_alerts_become_those_that_fire(new_rig: Any, seed: int) -> None:
    rng, node = random.Random(seed), Node(new_rig, "good", "good", "good")
    definitions = [None, BAD, replace(BAD, event='Model != "good"'), replace(BAD, responses=("nag",))]
    for _ in range(40):
        match rng.randrange(7):
            case 0 | 1:
                node.set_disks(*rng.choices(["good", "bad", "worse"], k=3))
            case 2 | 3:
                node.rig.registry_responds = False  # The edit meets writes that are in flight.
                node.define(rng.choice(definitions))
                node.set_disks(*rng.choices(["good", "bad", "worse"], k=3))
                node.rig.registry_responds = True
                node.rig.flush_registry()
            case 4:
                node.silence(rng.choice([0, 5, 20]))
            case 5:
                node.is_receiver_up = not node.is_receiver_up
            case 6:
                node.restart()
    node.is_receiver_up = True
    node.define(BAD)
    states = {(name, slot): state for name, slot, state, _ in node.news(70)}
    firing = {slot for slot, model in enumerate(node.models) if model == "bad"}
    open_alerts = {alert for alert, state in states.items() if state in UNRESOLVED}
    assert {slot for name, slot in open_alerts if name == "pager"} == firing
    assert {slot for _, slot in open_alerts} == firing
