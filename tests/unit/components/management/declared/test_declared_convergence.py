"""One node's order, actions, checks and returns on a simulated host, with crashes before and after every effect."""

import copy
import json
import math
import random
from base64 import b64decode
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import msgspec
import pytest
from covey.bus.messages import Role
from covey.components.management.declared.model.assignment import Assignment, Turn
from covey.components.management.declared.model.declaration import Declaration, RolloutPolicy, Tombstone, Trigger
from covey.components.management.declared.node.class_decisions.change_requests import PlannedChange
from covey.components.management.declared.node.class_decisions.comparison import assess
from covey.components.management.declared.node.class_decisions.reports import differences
from covey.components.management.declared.node.class_decisions.undo import note_undo, note_undo_error, undo_request
from covey.components.management.declared.node.execution.journal import decode_records, encode_records
from covey.components.management.declared.node.node_decisions.actions_and_checks import ActionOrCheck
from covey.components.management.declared.node.node_decisions.convergence import Convergence
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import Observation
from covey.components.management.declared.node.state.lifecycle import Created
from covey.components.management.declared.node.state.states import Restore, Settled, Undefine
from covey.components.management.declared.rollouts.state import TurnReport
from covey.components.records.failover import State
from covey.components.resources.rpc.failover_rules import ManagedResource
from covey.controllers.schema.classes import Attribute, ClassDescription, resource_id
from covey.errors import Failed
from upgrade.releases import FIXTURES, V0_4, since

TICK_SECONDS = 0.5
RELOAD = Trigger(cls="Unit", key="web", action="Reload")
POLICY = RolloutPolicy(check=("probe",), timeout="20s")

ATTRIBUTES = (
    Attribute(name="Name", type="string", kind="persistent"),
    *(Attribute(name=name, type="string", kind="persistent", writable=True) for name in ("Text", "Mode")),
)
CLASSES = {
    name: ClassDescription(name=name, version=1, controller=name, key=("Name",), attributes=ATTRIBUTES, depends=depends)
    for name, depends in {"File": (), "Unit": (), "Grant": ("File",)}.items()
}


class Crash(Exception):
    pass


@dataclass
class Host:
    """A web server that serves `live`, which is the text of its site at the last reload, and the node on it."""

    resources: dict[str, dict[str, Any]]
    crashes: set[int] = field(default_factory=set)
    faults: set[str] = field(default_factory=set)
    managed: list[ManagedResource] = field(default_factory=list)
    log: list[str] = field(default_factory=list)
    outcomes: list[TurnReport] = field(default_factory=list)
    assignment: Assignment = field(default_factory=lambda: Assignment({}))
    live: str = "old"
    disk: bytes = encode_records({})
    writes: int = 0
    points: int = 0
    now: float = 0.0

    def __post_init__(self) -> None:
        self.boot()

    def boot(self) -> None:
        self.records = decode_records(self.disk)
        self.listed_at = dict.fromkeys(CLASSES, self.now)
        self.seen = copy.deepcopy(self.resources)
        self.node = Convergence(self.records, lambda: DeclaredClass(1, "n1", lambda n: 2.0**n / 2), self.observe)
        self.node.assign(self.now, "n1", self.assignment, -math.inf, {})

    def assign(self, declarations: dict[str, Declaration], turn: str = "") -> None:
        self.assignment = Assignment(declarations, Turn(turn, frozenset(declarations)) if turn else None)
        self.node.assign(self.now, "n1", self.assignment, self.now, {})

    def observe(self, cls: str) -> Observation:
        by_id = {resource_id(1, {"Name": name}): values for name, values in self.seen.items()}
        problem = "it is down" if f"discover {cls}" in self.faults else ""
        managed = self.managed if cls == "Unit" else []
        return Observation(CLASSES[cls], problem, self.listed_at[cls], by_id.get, {}, managed)

    def items(self) -> dict[str, str]:
        planners = self.node.workload.classes.items()
        found = [item for cls, planner in planners for item in differences(self.now, planner, self.observe(cls))]
        return {item.name: f"{item.state}: {item.message}; {item.hint}" for item in found}

    def run(self, seconds: float, *, until_crash: bool = False) -> None:
        for _ in range(int(seconds / TICK_SECONDS)):
            self.now += TICK_SECONDS
            try:
                for cls, planner in self.node.workload.classes.items():
                    self.reconcile(cls, planner)
                self.follow_up()
            except Crash:
                self.boot()
                if until_crash:
                    return

    def may_crash(self) -> None:
        self.points += 1
        if self.points in self.crashes:
            raise Crash

    def save(self) -> None:
        if (data := encode_records(self.records)) != self.disk:
            self.may_crash()
            self.disk, self.writes = data, self.writes + 1

    def discover(self, cls: str) -> None:
        self.listed_at[cls], self.seen = self.now, copy.deepcopy(self.resources)

    def write(self, verb: str, name: str, values: dict[str, Any]) -> Failed | None:
        self.may_crash()
        self.log.append(f"{verb} {name}")
        if f"refuse {name}" not in self.faults:
            self.resources.setdefault(name, {}).update({key: values[key] for key in values.keys() - {"Name"}})
        self.may_crash()
        if {f"refuse {name}", f"write {values.get('Text')}"} & self.faults:
            return Failed("the disk is full")
        self.seen[name] = dict(self.resources[name])
        return None

    def reconcile(self, cls: str, planner: DeclaredClass) -> None:
        planner.describe(CLASSES[cls])
        work = self.node.plan(self.now, cls, observation := self.observe(cls))
        due = [PlannedChange(planner, name, assess(planner, planner.entries[name], observation)) for name in work.due]
        for change in due:
            change.begin(self.now, observation)
        if due or work.undos:
            self.save()
        for identity in work.undos:
            record = planner.records[identity]
            before = observation.attributes(identity)
            if error := self.write("return", record.name, undo_request(cls, identity, record).values):
                note_undo_error(self.now, planner, record, error)
            else:
                note_undo(self.now, planner, record, before, None)
        for change in due:
            error = self.write(change.assessment.action, change.entry.key, change.request({}).values)
            change.finish(self.now, observation, error)
        if work.discover_since is not None and f"slow {cls}" not in self.faults:
            self.discover(cls)

    def follow_up(self) -> None:
        step = self.node.step(self.now)
        self.save()
        if step.report:
            self.may_crash()
            self.outcomes.append(step.report)
        for job in step.jobs:
            self.may_crash()
            with suppress(TimeoutError):
                self.node.jobs.finish(self.now, job, self.perform(job))
            self.may_crash()

    def perform(self, job: ActionOrCheck) -> str:
        self.log.append(word := job.trigger.action if job.trigger else "check")
        if f"hang {word}" in self.faults:
            raise TimeoutError
        if word in self.faults:
            return "it is down"
        if job.trigger:
            self.live = self.resources["site"]["Text"]
        return "500" if self.live == "broken" and not job.trigger else ""


def declare(cls: str, name: str, text: str = "old", mode: str = "", **keys: Any) -> dict[str, Declaration]:
    return {name: Declaration(cls=cls, values={"Name": name, "Text": text} | ({"Mode": mode} if mode else {}), **keys)}


def site(text: str, mode: str = "", rollout: RolloutPolicy | None = POLICY) -> dict[str, Declaration]:
    entries = declare("File", "site", text, mode, on_change=(RELOAD,), rollout=rollout)
    return entries | declare("Unit", "web", after=("site",))


def serving(**options: Any) -> Host:
    return Host({"site": {"Text": "old", "Mode": "644"}, "web": {"Text": "old"}}, **options)


def crash_plans(points: int) -> list[set[int]]:
    """One crash at each point, and seeded series of several."""
    series = [set(random.Random(seed).sample(range(points), 4)) for seed in range(6)]
    return [*({point} for point in range(points)), *series]


def test_a_fresh_host_gets_the_file_then_the_unit_then_the_action_and_two_checks() -> None:
    host = Host({})
    host.assign(site("new"), "t1")
    host.run(5)
    assert host.log == ["define site", "define web", "Reload", "check", "check"]
    host.assign(site("new"))
    host.run(1)
    assert (host.outcomes, host.items()) == ([TurnReport("t1")], {})
    assert {
        (each.state, isinstance(each.origin, Created)) for records in host.records.values() for each in records.values()
    } == {(Settled(), True)}


@pytest.mark.parametrize("rollout", [POLICY, None])
def test_no_crash_loses_the_action(rollout: RolloutPolicy | None) -> None:
    for crashes in crash_plans(16):
        host = serving(crashes=crashes)
        host.assign(site("new", rollout=rollout), "t1")
        host.run(8)
        assert (host.live, host.outcomes[-1], host.items()) == ("new", TurnReport("t1"), {}), crashes


@pytest.mark.slow
@pytest.mark.parametrize(("turn", "text"), [("t1", "broken"), ("", "broken"), ("t1", "unwritable")])
def test_no_crash_loses_the_return(turn: str, text: str) -> None:
    for crashes in crash_plans(28):
        host = serving(crashes=crashes, faults={"write unwritable"})
        host.assign(site(text, "600"), turn)
        host.run(16)
        assert (host.live, host.resources["site"]) == ("old", {"Text": "old", "Mode": "644"}), crashes
        assert "the previous values are back" in host.items()["site"], crashes
        assert {(each.failed, each.is_final) for each in host.outcomes} == ({("site", True)} if turn else set())


@pytest.mark.parametrize("text", ["broken", "new"])
def test_going_back_after_a_crash_restores_what_only_the_newer_version_had(text: str) -> None:
    for point in range(1, 16):
        host = serving(crashes={point})
        host.assign(site(text, "600"), "t1")
        host.run(6, until_crash=True)
        host.assign(site("old", rollout=None))
        host.run(5)
        assert (host.live, host.resources["site"], host.items()) == ("old", {"Text": "old", "Mode": "644"}, {}), point


@pytest.mark.parametrize("rollout", [None, POLICY])
@pytest.mark.parametrize("turn", ["", "t1"])
def test_an_action_that_ends_covey_is_given_up_and_a_correction_still_applies(
    monkeypatch: pytest.MonkeyPatch, rollout: RolloutPolicy | None, turn: str
) -> None:
    host, crashes = serving(), []

    def end_covey(job: ActionOrCheck) -> str:
        crashes.append(job.text)
        raise Crash

    with monkeypatch.context() as patch:
        patch.setattr(host, "perform", end_covey)
        host.assign(site("new", rollout=rollout), turn)
        host.run(120)
    assert crashes == [str(RELOAD)] * 3
    assert "covey has ended 3 times while it ran" in host.items()["site"]
    host.assign(site("newer", rollout=rollout), "t2")
    host.run(20)
    assert (host.live, host.items()) == ("newer", {})


def test_a_failure_is_held_until_the_found_values_change_or_a_turn_comes() -> None:
    host = serving()
    host.assign(site("broken"))
    host.run(60)
    assert host.log == ["set site", "Reload", *["check"] * 4, "return site", "Reload"]
    host.resources["site"]["Text"] = "edited"
    host.discover("File")
    host.run(10)
    assert (host.log.count("set site"), host.live) == (2, "edited")
    host.node.start_over(host.now)
    host.run(10)
    assert (host.log.count("set site"), list(host.node.given_up())) == (2, ["site"])
    host.assign(site("broken"), "t1")
    host.run(10)
    assert (host.log.count("set site"), host.node.given_up()) == (3, {})


def test_a_turn_without_a_policy_fails_only_when_it_stops_making_progress() -> None:
    host = serving(faults={"slow Unit"})
    host.run(1)
    host.assign(declare("File", "site", "new") | declare("Unit", "web", after=("site",)), "t1")
    host.run(50)
    host.node.workload.entries["site"].changed_at = host.now - 1
    host.run(50)
    assert not host.outcomes
    host.run(15)
    assert host.outcomes == [TurnReport("t1", "web", "the change did not finish within 60 s")]


def test_an_action_that_fails_again_during_the_return_is_quoted_once() -> None:
    host = serving(faults={"Reload"})
    host.assign(site("new"), "t1")
    host.run(5)
    assert host.outcomes[0].message.count("it is down") == 1


def test_a_refused_change_is_neither_set_back_nor_followed_by_the_action() -> None:
    host = serving(faults={"refuse site"})
    host.assign(site("new"), "t1")
    host.run(10)
    assert (host.log, host.outcomes[0].is_final) == (["set site"], True)


def test_a_failed_turn_sets_all_its_changes_back() -> None:
    host = serving()
    host.resources["other"] = {"Text": "old"}
    host.discover("File")
    host.assign(site("broken") | declare("File", "other", "new", on_change=(RELOAD,)), "t1")
    host.run(10)
    assert (host.resources["other"]["Text"], host.log.count("Reload"), host.outcomes[0].failed) == ("old", 2, "site")


def test_a_resource_that_could_not_be_defined_is_not_said_to_stay() -> None:
    host = Host({}, faults={"refuse site"})
    host.assign(site("new"), "t1")
    host.run(5)
    assert host.log == ["define site"]
    assert host.outcomes == [TurnReport("t1", "site", "define failed: the disk is full", True)]


def test_a_new_resource_stays_and_its_retry_runs_the_action_again() -> None:
    host = Host({"web": {"Text": "old"}}, faults={"Reload"})
    host.assign(site("broken"), "t1")
    host.run(5)
    assert "was newly defined, and stays" in host.outcomes[0].message
    host.assign({})
    host.run(5)
    host.faults.clear()
    host.assign(site("broken"), "t2")
    host.run(10)
    assert host.outcomes[1].message.startswith("the check failed: 500")


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("", ""),
        ("check", "the check failed: it is down"),
        ("hang check", "the check did not finish within 20 s"),
        ("discover File", "it cannot be checked: it is down"),
        ("slow File", "the change did not finish within 20 s"),
    ],
)
def test_a_turn_without_differences_is_checked_and_always_has_an_outcome(fault: str, message: str) -> None:
    host = serving(faults={fault})
    host.run(1)
    host.assign(site("old"), "t1")
    host.run(25)
    assert (host.outcomes[-1].message, host.outcomes[-1].is_final) == (message, bool(fault))
    assert set(host.log) <= {"check"}


def test_a_standby_gets_the_values_and_proves_nothing() -> None:
    host = serving(managed=[ManagedResource("shop", "web", "Start", "Stop", State("n2", active=True))])
    host.assign(site("broken"), "t1")
    host.run(5)
    assert (host.log, host.outcomes) == (["set site"], [TurnReport("t1", absent=("site",))])


def test_a_correction_waits_for_the_end_of_a_pause_instead_of_being_given_up() -> None:
    managed = [ManagedResource("shop", "web", "Start", "Stop", State("n1", active=True, paused=True))]
    host = serving(managed=managed, faults={"Reload"})
    host.assign(site("new"))
    host.run(60)
    assert (host.log, host.node.given_up(), host.node.failing(host.now)) == (["set site"], {}, {})
    host.faults.clear()
    managed[0] = ManagedResource("shop", "web", "Start", "Stop", State("n1", active=True))
    host.run(5)
    assert (host.live, host.items()) == ("new", {})


def test_a_failure_holds_what_comes_after_it_and_nothing_else() -> None:
    host = serving(faults={"refuse bad", "slow Unit"})
    host.run(1)
    held = declare("File", "next", after=("bad", "elsewhere"))
    free = site("new", rollout=None) | declare("Grant", "grant")
    host.assign(free | declare("File", "bad") | held | declare("Unit", "web", after=("bad",)))
    host.run(10)
    assert (host.live, set(host.log)) == ("new", {"define bad", "set site", "define grant", "Reload"})
    assert all(host.items()[name].endswith("it waits for bad, which has failed") for name in held)
    host.faults.clear()
    host.run(30)
    assert (host.log[-2:], host.items()) == (["define bad", "define next"], {})
    assert host.listed_at["Grant"] >= host.node.workload.entries["next"].changed_at


def test_a_failure_holds_the_dependent_classes_of_its_turn() -> None:
    host = serving(faults={"refuse bad"})
    host.assign(declare("File", "bad") | declare("Grant", "grant"), "t1")
    host.run(5)
    assert host.items()["grant"].endswith("it waits for bad, which has failed")


@pytest.mark.parametrize(("owner", "is_removed"), [("db", True), ("web", False), (None, False)])
def test_a_removal_outside_a_turn_ignores_only_another_owners_failure(owner: str | None, is_removed: bool) -> None:
    host = serving()
    host.resources["old"] = {}
    host.assign(site("broken") | {"old": Declaration(cls="Unit", values={"Name": "old"})})
    host.run(10)
    removal = Declaration(cls="Unit", values={"Name": "old"}, tombstone=Tombstone(1, Role.ADMIN, 0, restores=False))
    assignment = Assignment(site("broken") | {"old": removal}, owners={"site": "web", "old": owner})
    host.node.assign(host.now, "n1", assignment, host.now, {})
    host.run(3)
    assert ("undefine old" in host.log) == is_removed


def test_a_change_whose_action_fails_is_undone_without_a_rollout_key() -> None:
    host = serving(faults={"Reload"})
    host.assign(site("new", rollout=None), "t1")
    host.run(10)
    assert host.items()["site"].startswith("failed: File 'site' was given up: on_change failed: Reload of Unit web")
    assert host.resources["site"]["Text"] == "old"
    assert [(each.failed, each.is_final) for each in host.outcomes] == [("site", True)]
    host.assign(declare("File", "site", "new"), "t2")
    host.run(4)
    assert (host.outcomes[-1], host.items()) == (TurnReport("t2"), {})


def test_many_changes_share_one_action_and_a_few_writes() -> None:
    host = serving()
    files = [declare("File", f"f{index}", on_change=(RELOAD,), rollout=POLICY) for index in range(100)]
    host.assign({name: each for file in files for name, each in file.items()}, "t1")
    host.run(4)
    assert (host.log[100:], host.outcomes) == (["Reload", "check", "check"], [TurnReport("t1")])
    assert host.writes <= 8  # Three of them count the runs of the action and the check.


@pytest.mark.parametrize(("discoveries", "failed"), [(4, ""), (2, "c")])
def test_a_turn_without_a_policy_is_overdue_only_after_a_minute_without_a_change(discoveries: int, failed: str) -> None:
    host = Host({}, faults={"slow File", "slow Unit"})
    host.run(1)
    host.assign(declare("File", "a") | declare("Unit", "b", after=("a",)) | declare("File", "c", after=("b",)), "t1")
    for _ in range(discoveries):
        host.run(4)
        host.now += 40
        host.discover("File")
        host.discover("Unit")
    host.run(4)
    assert not any(outcome.failed for outcome in host.outcomes)
    host.now += 60
    host.run(1)
    assert [outcome.failed for outcome in host.outcomes] == [failed]


@pytest.mark.parametrize(("seconds", "failures"), [(5, [""]), (9, ["site", ""])])
def test_a_controller_that_restarts_briefly_does_not_make_a_turn_fail(seconds: int, failures: list[str]) -> None:
    host = serving(faults={"discover File"})
    host.assign(site("new", rollout=None), "t1")
    host.run(seconds)
    host.faults.clear()
    host.run(10)
    assert [outcome.failed for outcome in host.outcomes] == failures


@pytest.mark.parametrize("release", since(V0_4))
def test_the_journal_of_a_release_resumes_from_every_phase(release: str) -> None:
    """make_journal_fixtures.py has recorded each journal that the release wrote for a good and for a bad change."""
    states = set()
    for case in json.loads((FIXTURES / release / "journals.json").read_text()):
        declared = site(case["text"], "600", POLICY if case["is_guarded"] else None)
        assignment, disk = Assignment(declared, Turn("t1", frozenset(declared))), b64decode(case["journal"])
        host = Host(case["resources"], faults=set(case["faults"]), live=case["live"], disk=disk, assignment=assignment)
        states |= {type(record.state).__name__ for record in host.records["File"].values()}
        host.run(16)
        text, mode = ("new", "600") if case["text"] == "new" else ("old", "644")
        assert (host.live, host.resources["site"]) == (text, {"Text": text, "Mode": mode}), case
        assert host.outcomes[-1].failed == ("" if text == "new" else "site"), case
    assert states >= {"Changing", "RunningActions", "Checking", "Passed", "Failed", "Reverting", "GivenUp"}


@pytest.mark.parametrize(
    ("found", "undo"),
    [({"Type": "absent"}, Undefine()), ({"Path": "/a", "Content": "found:removed"}, Restore({"Path": "/a"}))],
)
def test_the_special_values_of_a_released_journal_become_undos(found: dict[str, str], undo: Any) -> None:
    record = {"name": "a", "phase": "returning", "is_guarded": True, "is_new": undo == Undefine(), "found": found}
    records = decode_records(msgspec.msgpack.encode({"format": 2, "records": {"File": {"id": record}}}))
    assert records["File"]["id"].undo == undo
