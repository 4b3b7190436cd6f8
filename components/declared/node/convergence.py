"""Decides what follows a node's changes across classes: dependants, actions, checks and outcomes. Pure: no I/O.

The caller makes the records durable before it carries out anything that is returned from here.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from ....config.suggestions import format_some
from ....controllers.schema.key_notation import names_resource, to_key_text
from ..model.assignment import Assignment, Outcome, Turn
from ..model.declaration import FILE_CLASS, Declaration, RolloutPolicy, Trigger, can_undo, removal_group, source_name
from ..model.order import stages
from .entries import Entry, Observation, Wait, Work
from .planner import ClassPlanner
from .record import ABSENT, Attempts, Record, Records
from .reports import turn_warnings

CHECK_INTERVAL_SECONDS = 1.0

CHECK_PASSES = 2
"""Successes in a row. A reload is often asynchronous, so the first may come from the old configuration."""

CHECK_FAILURES = 4
"""The failures after which a change is given up."""

MAX_RUNNING_ACTIONS = 16
MAX_RUNNING_CHECKS = 4

UNRELATED_WAIT_SECONDS = 5.0
"""How long an action or a check waits for changes that have nothing to do with it."""

UNKNOWN_GRACE_SECONDS = 8.0
"""How long a turn keeps quiet about a resource that cannot be checked, since the next discovery may succeed."""

MAX_WARNINGS = 8
"""The resources that the outcome of a turn names because they are not quite as declared."""

CLOCK_TICK_SECONDS = 1e-6
"""Moves a virtual clock on, so that a discovery that began before a request has an earlier time than the request."""

RUNNING_ATTRIBUTE = "ShouldRun"
"""A resource of any class is meant to be stopped where this is declared as false."""


class Job(NamedTuple):
    """An action, or else one try of a check, on behalf of some records."""

    trigger: Trigger | None
    command: tuple[str, ...]
    timeout: float
    records: list[tuple[Record, Attempts]]

    @property
    def current(self) -> list[Record]:
        """The records that have not moved on since it began."""
        return [record for record, attempts in self.records if record.attempts is attempts]


@dataclass
class Step:
    """The jobs to start, a new outcome to report, and when to step again."""

    jobs: list[Job] = field(default_factory=list)
    report: tuple[Turn, Outcome] | None = None
    next_at: float = math.inf


@dataclass
class _TurnState:
    """`failure` is final, and `checked` names the declarations whose checks have been scheduled.

    Some actions or the check of the `skipped` ones did not run. The postponed removals follow once it `has_passed`.
    """

    turn: Turn
    started_at: float
    timeout: float
    is_guarded: bool
    checked: set[str] = field(default_factory=set)
    skipped: set[str] = field(default_factory=set)
    has_passed: bool = False
    failure: tuple[str, str] | None = None
    reported: Outcome | None = None
    is_over: bool = False
    waited: float = 0.0
    """The seconds spent waiting for controllers and contents. They have their own deadlines, apart from `timeout`."""
    waiting_since: float | None = None


class Convergence:
    """All declarations of a node. `records` is the content of its journal."""

    def __init__(
        self, records: Records, new_planner: Callable[[], ClassPlanner], observe: Callable[[str], Observation]
    ) -> None:
        self.planners: dict[str, ClassPlanner] = {}
        self.entries: dict[str, Entry] = {}
        self._records = records
        self._new_planner = new_planner
        self._observe = observe
        self.node_name = ""
        self._turn: _TurnState | None = None
        self._jobs: list[Job] = []
        self._depends: dict[str, tuple[str, ...]] = {}
        self._ordered: list[str] = []
        self._linked: list[str] = []  # Those of `_ordered` that may wait for another, or that another may wait for.
        self._stopped: dict[str, list[str]] = {}
        self._reserved = frozenset[str]()
        self._removals: list[str] = []
        self._unproved = frozenset[str]()
        self._awaits_rename = False

    def assign(
        self, now: float, node_name: str, assignment: Assignment, since: float, applied: Mapping[str, str]
    ) -> None:
        """Replace the declarations. A changed one needs a discovery that began at `since` or later."""
        self.node_name, self._reserved = node_name, assignment.reserved
        self._unproved, self._awaits_rename = assignment.unproved, _renames_file(assignment.lacking.values())
        by_class: dict[str, dict[str, Declaration]] = {}
        for name, declaration in assignment.declarations.items():
            by_class.setdefault(declaration.cls, {})[name] = declaration
        for cls in sorted((by_class.keys() | self._records.keys()) - self.planners.keys()):
            self.planners[cls] = self._new_planner()
            self.planners[cls].records = self._records.setdefault(cls, {})
        self._keep_passed_changes(assignment)
        for cls, planner in self.planners.items():
            planner.node_name = node_name
            planner.declare(since, by_class.get(cls, {}), applied)
        self.entries = {name: entry for each in self.planners.values() for name, entry in each.entries.items()}
        if assignment.turn != (self._turn and self._turn.turn):
            self._begin_turn(now, since, assignment.turn)
        self._share_turn()
        self._sort()

    def _keep_passed_changes(self, assignment: Assignment) -> None:
        """Forget what a turn has replaced once it has succeeded, or else a removal that follows would undo it."""
        removed = {source_name(name) for name, each in assignment.declarations.items() if each.tombstone}
        for planner, resource_id, record in list(self._active_records()):
            name, entry = record.name, self.entries.get(record.name)
            if not (record.has_passed and record.is_verified) or name in assignment.reserved:
                continue
            declared = assignment.declarations.get(name)
            is_settled = assignment.turn is None and entry is not None and declared == entry.declaration
            is_dropped = declared is None and name not in assignment.lacking
            if is_settled or is_dropped or (name in removed and assignment.turn != (self._turn and self._turn.turn)):
                planner.close(resource_id)

    def settle_removals(self) -> None:
        """Keep the removals that were carried out. Otherwise the loss of a tombstone would bring its file back."""
        for record in (record for records in self._records.values() for record in records.values()):
            if record.phase == "open" and record.removed:
                record.is_guarded, record.found = False, {}

    def start_over(self, now: float) -> None:
        """Compare everything with a new discovery, and retry what has failed and is not given up."""
        for planner in self.planners.values():
            planner.start_over(now, planner.entries)

    def given_up(self) -> dict[str, str]:
        """Return why each declaration is given up, except for those whose failure the present turn reports."""
        turn = self._turn.turn.id if self._turn else None
        return {
            record.name: record.describe_failure()
            for planner, resource_id, record in self._active_records()
            if record.has_failed and record.turn != turn and not planner.is_outdated(resource_id)
        }

    def failing(self, now: float) -> dict[str, str]:
        """Return why each declaration keeps failing, except for those of the present turn, which reports them."""
        names = self._turn.turn.names if self._turn else ()
        planners = self.planners.values()
        reasons = (
            (name, each.lasting_failure(now, entry)) for each in planners for name, entry in each.entries.items()
        )
        return {name: reason for name, reason in reasons if reason and name not in names}

    def finished_removals(self) -> list[str]:
        """Return the tombstones that have been carried out for good."""
        names = self._turn.turn.names if self._turn else ()
        records = ((name, self.record_of(name)) for name in self._removals if name not in names)
        return [name for name, each in records if each.phase == "idle" and each.removed == self.entries[name].version]

    def record_of(self, name: str) -> Record:
        """Return the record of a declaration's resource."""
        return self.planners[self.entries[name].declaration.cls].record_of(self.entries[name])

    def plan(self, now: float, cls: str, observation: Observation) -> Work:
        """Decide what to do next about a class."""
        planner = self.planners[cls]
        planner.needs_plan = False
        if observation.description and self._depends.get(cls, ()) != observation.description.depends:
            self._depends[cls] = observation.description.depends
            for other in observation.description.depends:
                self._depends[removal_group(other)] = (*self._depends.get(removal_group(other), ()), removal_group(cls))
            self._sort()
        work = planner.plan(now, observation)
        self._follow_order()
        entries = [(name, planner.entries[name]) for name in work.due]
        work.due = [name for name, entry in entries if not entry.wait and entry.declared_at <= observation.listed_at]
        others = (record for each, _, record in self._active_records() if each is not planner and not record.error)
        if work.returns and any(
            record.phase in ("failed", "returning") and record.found != ABSENT for record in others
        ):
            # Another resource may need a new file to go back, as a unit does to be stopped and disabled.
            work.returns = [each for each in work.returns if planner.records[each].found != ABSENT]
            work.plan_at(now + CHECK_INTERVAL_SECONDS)
        return work

    def step(self, now: float) -> Step:
        """Decide what follows the changes. Afterwards, each planner with `needs_plan` must plan."""
        step, self._stopped = Step(), {}
        if (state := self._turn) and not state.is_over:
            self._count_waiting(now, state)
            self._advance_turn(now, state)
        self._undo_late_removals(now)
        self._follow_order()
        self._start_jobs(now, step)
        self._request_discoveries(now)
        if state and not state.is_over:
            self._conclude_turn(now, state, step)
        self._close_records()
        return step

    def finish(self, now: float, job: Job, error: str) -> None:
        """Note the result of a job."""
        self._jobs = [each for each in self._jobs if each is not job]
        planners = {id(record): planner for planner, _, record in self._active_records()}
        for record in job.current:
            if (planner := planners.get(id(record))) is None:
                continue
            planner.needs_plan |= record.has_failed
            if job.trigger is None:
                self._finish_check(now, planner, record, error)
            elif not error:
                record.owed, record.error = [each for each in record.owed if each != job.trigger], ""
                record.attempts = Attempts(record.attempts.since)
            else:
                planner.record_error(now, record, f"on_change failed: {job.trigger}: {error}")

    def postpone(self, now: float, job: Job) -> None:
        """Try an action again shortly, because its controller is starting or stopping."""
        self._jobs = [each for each in self._jobs if each is not job]
        for record in job.current:
            record.attempts.retry_at = now + CHECK_INTERVAL_SECONDS

    def _finish_check(self, now: float, planner: ClassPlanner, record: Record, error: str) -> None:
        attempts = record.attempts
        attempts.retry_at = now + CHECK_INTERVAL_SECONDS
        attempts.passes = 0 if error else attempts.passes + 1
        attempts.failures += bool(error)
        if attempts.passes >= CHECK_PASSES:
            record.check = None
        elif error and (attempts.failures >= CHECK_FAILURES or attempts.retry_at >= attempts.deadline):
            planner.record_error(now, record, f"the check failed: {error}")

    def _sort(self) -> None:
        declarations = {name: entry.declaration for name, entry in self.entries.items()}
        classes = {linked for cls, depends in self._depends.items() if depends for linked in (cls, *depends)}
        names = {linked for name, each in declarations.items() if each.after for linked in (name, *each.after)}
        names |= {name for name, entry in self.entries.items() if entry.wait or entry.declaration.cls in classes}
        self._removals = [name for name, each in declarations.items() if each.tombstone]
        classes = {declarations[name].cls for name in self._removals}
        names |= {name for name, each in declarations.items() if each.cls in classes}
        ordered = stages(declarations, self._depends) if names else [list(declarations)]
        in_order = (name for stage in ordered for name in stage)
        self._ordered = sorted(in_order, key=lambda name: not declarations[name].tombstone)
        self._linked = [name for name in self._ordered if name in names]

    def _follow_order(self) -> None:
        """Tell each entry what it waits for, and require a discovery after another class has changed before it."""
        passed_on: dict[str, Wait | None] = {}
        class_waits: dict[str, Wait] = {}
        class_changed_at: dict[str, float] = {}
        removing: dict[str, Wait] = {}  # A file must make room before its successor is validated.
        failure, unsettled = self._turn and self._turn.failure, self._unsettled_change() if self._removals else None
        for name in self._ordered if failure else self._linked:
            entry = self.entries[name]
            cls, group = entry.declaration.cls, entry.declaration.group
            depends = self._depends.get(group, ())
            after = [other for other in entry.declaration.after if other in passed_on]
            waits = [*map(passed_on.get, after), *map(class_waits.get, depends)]
            waits.append(self._postponement(name, unsettled) if entry.declaration.tombstone else removing.get(cls))
            if self._turn and failure and name in self._turn.turn.names:
                waits.append(Wait(failure[0], "failed"))
            wait = max(filter(None, waits), key=_is_stuck, default=None)
            times = [self.entries[other].changed_at for other in after if self.entries[other].declaration.cls != cls]
            changed_at = max([*times, *(class_changed_at.get(other, -math.inf) for other in depends), -math.inf])
            self.planners[cls].follow(entry, wait, changed_at)

            own = Wait(name, entry.standing) if entry.standing in ("busy", "unknown", "failed") else None
            passed_on[name] = result = max(filter(None, [own, wait]), key=_is_stuck, default=None)
            if result and (group not in class_waits or _is_stuck(result)):
                class_waits[group] = result
            class_changed_at[group] = max(class_changed_at.get(group, -math.inf), entry.changed_at)
            if entry.declaration.tombstone and entry.is_busy:
                removing[cls] = Wait(name, "busy")

    def _postponement(self, name: str, unsettled: Wait | None) -> Wait | None:
        """Return what a removal waits for. Only that of a file can be undone."""
        state, entry = self._turn, self.entries[name]
        if entry.standing == "ok":
            return None
        is_file = can_undo(self._observe(entry.declaration.cls).description)
        if state and name in state.turn.names:
            return None if is_file or state.has_passed else Wait("the other changes and their checks", "postponed")
        if is_file and self._awaits_rename:  # That may be of the file that was to replace this one.
            return Wait("the rollout of a rename", "postponed")
        # A node that catches up outside a turn keeps the same order, and `_undo_late_removals` takes the file back.
        if is_file and entry.declaration.rollout and not _has_failed(unsettled):
            return None
        return Wait("this node's turn", "postponed") if state and not state.is_over else unsettled

    def _undo_late_removals(self, now: float) -> None:
        """Bring back the files that were removed outside a turn, if a change that followed has failed."""
        if not self._removals or not _has_failed(unsettled := self._unsettled_change()):
            return
        assert unsettled is not None
        for planner, _, record in self._active_records():
            if record.phase == "open" and record.found and record.name in self._removals and self._is_late(record.name):
                record.fail(now, _blame(unsettled.name), "")
                planner.needs_plan = True

    def _is_late(self, name: str) -> bool:
        """Return whether a removal has begun outside a turn, and is not in reserve for an unchecked change."""
        return not (self._turn and name in self._turn.turn.names) and name not in self._reserved

    def _unsettled_change(self) -> Wait | None:
        """Return a guarded change that may yet be set back, or has been."""
        waits = []
        for name, entry in self.entries.items():
            if entry.declaration.rollout and not entry.declaration.tombstone:
                record = self.record_of(name)
                if record.has_failed:
                    return Wait(name, "failed")
                if entry.standing == "busy" or not (record.phase == "idle" or record.is_verified):
                    waits.append(Wait(name, "postponed"))
        return next(iter(waits), None)

    def _request_discoveries(self, now: float) -> None:
        """Have each change observed after its last step. Those of a turn share one discovery for each class."""
        records = [(planner, each) for planner, _, each in self._active_records() if each.phase == "open"]
        records = [(planner, each) for planner, each in records if each.is_unseen and not each.has_steps]
        if not (records := [(planner, each) for planner, each in records if each.attempts.observe_at == math.inf]):
            return
        state = self._turn
        unfinished = state.turn.names if state and self._overdue(state) and not self._problem(state) else ()
        for planner, record in records:
            if record.name not in unfinished:
                record.attempts.observe_at, planner.needs_plan = now + CLOCK_TICK_SECONDS, True

    def _active_records(self) -> Iterator[tuple[ClassPlanner, str, Record]]:
        for planner in self.planners.values():
            yield from ((planner, key, record) for key, record in planner.records.items() if record.phase != "idle")

    def _close_records(self) -> None:
        """Those of a guarded turn stay open while it lasts. Until its success is stored, the rollout may halt."""
        undoable = self._removals if self._removals and self._unsettled_change() else ()
        for planner, resource_id, record in list(self._active_records()):
            is_replaced = record.is_guarded and planner.is_outdated(resource_id)
            is_needed = record.name in planner.guarded or (record.is_guarded and record.name in self._reserved)
            may_be_undone = bool(record.found) and record.name in undoable
            if record.is_verified and not (is_needed or is_replaced or may_be_undone):
                planner.close(resource_id)

    def _start_jobs(self, now: float, step: Step) -> None:
        records = [record for _, _, record in self._active_records()]
        running = {id(record) for job in self._jobs for record in job.current}
        owing = [each for each in records if (each.owed or each.check) and each.phase in ("open", "given_up")]
        if not (owing := [each for each in owing if not each.is_pending and id(each) not in running]):
            return
        returning = {each.name for each in records if each.phase in ("failed", "returning") and not each.error}
        changing = self._unfinished(returning | {name for name, entry in self.entries.items() if entry.is_busy})
        acting = self._unfinished({each.name for each in records if each.owed and not (each.error or each.is_pending)})

        ready: list[Record] = []
        for record in owing:
            unfinished = [each for each in ([changing] if record.owed else [changing, acting]) if each.names]
            not_before = record.attempts.retry_at
            if self._waits_for_resume(record) or any(self._is_related(record, each) for each in unfinished):
                continue
            if unfinished and record.phase == "open":
                not_before = max(not_before, record.attempts.since + UNRELATED_WAIT_SECONDS)
            if not_before > now:
                step.next_at = min(step.next_at, not_before)
            elif self._skip_stopped(record):
                step.next_at = now
            else:
                ready.append(record)

        # The longest list goes first, since a shorter one may begin with an action that the longer one has last.
        for record in sorted(ready, key=lambda each: -len(each.owed)):
            if id(record) in running:
                continue
            checks = sum(each.trigger is None for each in self._jobs)
            if record.owed and len(self._jobs) - checks < MAX_RUNNING_ACTIONS:
                sharing = [each for each in owing if record.owed[0] in each.owed]
                job = Job(record.owed[0], (), 0.0, [(each, each.attempts) for each in sharing])
            elif not record.owed and checks < MAX_RUNNING_CHECKS:
                job = self._check_job(now, [each for each in ready if not each.owed and each.check == record.check])
            else:
                continue
            running.update(id(each) for each in job.current)
            self._jobs.append(job)
            step.jobs.append(job)

    def _check_job(self, now: float, records: list[Record]) -> Job:
        policy = records[0].check
        assert policy is not None
        for record in records:
            record.attempts.deadline = min(record.attempts.deadline, now + policy.timeout_seconds)
        timeout = max(min(record.attempts.deadline for record in records) - now, CHECK_INTERVAL_SECONDS)
        return Job(None, policy.check, timeout, [(record, record.attempts) for record in records])

    def _unfinished(self, names: set[str]) -> _Unfinished:
        entries = [self.entries[name] for name in names if name in self.entries]
        triggers = {str(trigger) for entry in entries for trigger in entry.declaration.on_change}
        targets = {(each.declaration.cls, to_key_text(each.declaration.cls, each.key)) for each in entries}
        return _Unfinished(names, triggers, targets, bool(self._turn and names & self._turn.turn.names))

    def _is_related(self, record: Record, unfinished: _Unfinished) -> bool:
        """Return whether some unfinished work must precede a record's actions or its check."""
        is_in_turn = self._turn is not None and record.name in self._turn.turn.names and record.phase == "open"
        if record.name in unfinished.names or (is_in_turn and unfinished.has_turn):
            return True
        return any(
            str(trigger) in unfinished.triggers
            or (record.phase == "open" and (trigger.cls, to_key_text(trigger.cls, trigger.key)) in unfinished.targets)
            for trigger in record.on_change
        )

    def _waits_for_resume(self, record: Record) -> bool:
        """Return whether a paused service holds up a record's actions and check. Only a turn has to fail for that."""
        if self._turn and record.name in self._turn.turn.names:
            return False
        return any(
            each.key == to_key_text(trigger.cls, trigger.key)
            for trigger in record.on_change
            for each in self._observe(trigger.cls).managed
            if each.state.get("paused") and not each.is_stopped_on(self.node_name)
        )

    def _skip_stopped(self, record: Record) -> bool:
        """Drop the actions and the check that concern something stopped. Return whether there were any."""
        before = (record.owed, record.check)
        record.owed = [trigger for trigger in record.owed if not self.is_stopped(trigger.cls, trigger.key)]
        if record.check and self._proves_nothing(record.name):
            record.check = None
        if not record.owed:
            record.error = ""
        if (is_skipped := before != (record.owed, record.check)) and self._turn:
            self._turn.skipped.add(record.name)
        return is_skipped

    def _proves_nothing(self, name: str) -> bool:
        """Return whether a declaration's check cannot work here, or its actions do not run."""
        if (entry := self.entries.get(name)) is None or entry.standing in ("absent", "skipped"):
            return True
        declaration = entry.declaration
        subjects = [(trigger.cls, trigger.key) for trigger in declaration.on_change]
        if declaration.rollout and declaration.rollout.check:
            subjects.append((declaration.cls, entry.key))
        return any(self.is_stopped(cls, key) for cls, key in subjects)

    def is_stopped(self, cls: str, key: str) -> bool:
        """Return whether failover or a declaration means a resource not to run on this node."""
        if cls not in self._stopped:
            keys = [each.key for each in self._observe(cls).managed if each.is_stopped_on(self.node_name)]
            for entry in self.planners[cls].entries.values() if cls in self.planners else ():
                if entry.target and entry.target.values.get(RUNNING_ATTRIBUTE) is False:
                    keys.append(entry.key)
            self._stopped[cls] = [to_key_text(cls, each) for each in keys]
        stopped, text = self._stopped[cls], to_key_text(cls, key)
        if text in stopped:
            return True
        found = self._observe(cls).find(text) if stopped else None
        return found is not None and any(names_resource(each, *found) for each in stopped)

    def _begin_turn(self, now: float, since: float, turn: Turn | None) -> None:
        self._turn = None
        if turn is not None:
            policies = [self.entries[name].declaration.rollout for name in turn.names & self.entries.keys()]
            timeout = max(each.timeout_seconds for each in [*filter(None, policies)] or [RolloutPolicy()])
            # A file is removed before its successor is tried, so a failure must bring it back in any case.
            renames = _renames_file(self.entries[name].declaration for name in turn.names & self.entries.keys())
            self._turn = _TurnState(turn, now, timeout, any(policies) or renames)
            for planner in self.planners.values():
                planner.start_over(since, turn.names, turn.id)
                planner.forget_errors(turn.names)

    def _share_turn(self) -> None:
        """A turn with one `rollout` is guarded as a whole, because its check judges all its changes."""
        state = self._turn
        guarded = dict.fromkeys(state.turn.names, state.turn.id) if state and state.is_guarded else {}
        for planner in self.planners.values():
            planner.guarded = guarded

    def _count_waiting(self, now: float, state: _TurnState) -> None:
        """Stop the clock of a turn while it needs a controller that is starting, or contents that are on their way."""
        if state.waiting_since is not None:
            state.waited += now - state.waiting_since
        classes = set()
        for name in state.turn.names & self.entries.keys():
            entry = self.entries[name]
            classes.add(entry.declaration.cls)
            classes.update(trigger.cls for trigger in entry.declaration.on_change)
            if entry.wait and entry.wait.name in self.entries:
                classes.add(self.entries[entry.wait.name].declaration.cls)
        is_waiting = any(self._observe(cls).expects_controller for cls in classes)
        is_waiting |= any(self.planners[cls].awaits_contents for cls in classes & self.planners.keys())
        state.waiting_since = now if is_waiting else None

    def _advance_turn(self, now: float, state: _TurnState) -> None:
        """Schedule the checks of a turn, or give up all its changes."""
        if state.is_guarded and not state.failure:
            state.failure = self._final_failure(now, state)
        if state.failure:
            for planner, _, record in self._active_records():
                if record.phase == "open" and record.is_guarded and record.name in state.turn.names:
                    is_cause = record.name == state.failure[0]
                    record.fail(now, state.failure[1] if is_cause else _blame(state.failure[0]), state.turn.id)
                    planner.needs_plan = True
            return
        for name in (state.turn.names & self.entries.keys()) - state.checked:
            entry = self.entries[name]
            if entry.standing != "ok":
                continue
            state.checked.add(name)
            if name in state.turn.repeated and entry.changed_at < state.started_at and entry.declaration.on_change:
                self.planners[entry.declaration.cls].repeat_actions(now, name)
            elif entry.declaration.rollout and entry.declaration.rollout.check:
                self.planners[entry.declaration.cls].require_check(now, name)

    def _final_failure(self, now: float, state: _TurnState) -> tuple[str, str] | None:
        records = [record for _, _, record in self._active_records()]
        if failed := [record for record in records if record.has_failed and record.turn == state.turn.id]:
            blames = {_blame(record.name) for record in failed}
            cause = min(failed, key=lambda record: record.failure in blames)
            return cause.name, cause.failure
        for name in sorted(self._due_names(state) & self.entries.keys()):
            if self.entries[name].standing == "failed":
                return name, self.entries[name].reason
        if now < state.started_at + state.timeout + state.waited:
            return None
        return self._problem(state) or self._overdue(state)

    def _problem(self, state: _TurnState) -> tuple[str, str] | None:
        """Return a declaration of the turn that makes no progress, and why."""
        names = self._due_names(state)
        entries = [(name, self.entries[name]) for name in self._ordered if name in names]
        problems = [(name, entry.reason) for name, entry in entries if entry.standing in ("failed", "unknown")]
        problems += [(each.name, each.error) for _, _, each in self._active_records() if each.error]
        problems += [
            (name, f"it {each.wait}") for name, each in entries if each.standing == "busy" and not each.is_busy
        ]
        return next((problem for problem in problems if problem[0] in names), None)

    def _overdue(self, state: _TurnState) -> tuple[str, str] | None:
        """Return the first unfinished step of the turn, described as having timed out."""
        names = self._due_names(state)
        steps = [(name, "the change") for name in self._ordered if self.entries[name].standing == "busy"]
        records = [record for _, _, record in self._active_records()]
        steps += [(each.name, "on_change") for each in records if each.owed or each.is_pending]
        steps += [(each.name, "the check") for each in records if each.check]
        late = ((name, f"{step} did not finish within {state.timeout:g} s") for name, step in steps)
        return next((each for each in late if each[0] in names), None)

    def _due_names(self, state: _TurnState) -> frozenset[str]:
        """Return the declarations of a turn without its postponed removals."""
        return state.turn.names.difference(name for name in self._removals if self.entries[name].is_postponed)

    def _conclude_turn(self, now: float, state: _TurnState, step: Step) -> None:
        step.next_at = min(step.next_at, now + CHECK_INTERVAL_SECONDS)  # A class can vanish without an event.
        absent, notes = frozenset[str](), ""
        problem = state.failure or self._problem(state)
        if state.failure:
            records = [each for _, _, each in self._active_records() if each.has_failed and each.turn == state.turn.id]
            if any((each.phase != "given_up" or each.owed) and not each.error for each in records):
                return
            name, message = state.failure
            parts = [each.describe_failure() for each in records if each.name == name] or [message]
            notable = [each for each in records if each.name != name and (each.is_new or each.error or each.staying)]
            parts += [f"{each.name}: {each.describe_failure()}" for each in notable[:3]]
            problem = (name, "; ".join(parts))
        elif problem and (entry := self.entries.get(problem[0])) and entry.standing == "unknown":
            if now < state.started_at + UNKNOWN_GRACE_SECONDS:
                return
        elif not problem and (overdue := self._overdue(state)):
            changed_at = [self.entries[name].changed_at for name in state.turn.names & self.entries.keys()]
            if state.is_guarded or now < max([state.started_at, *changed_at]) + state.timeout + state.waited:
                return
            problem = overdue
        elif not problem:
            names = sorted(state.turn.names & self.entries.keys())
            if any(self.record_of(name).is_unseen for name in names):
                return
            postponed = state.turn.names - self._due_names(state)
            absent = frozenset(filter(self._proves_nothing, state.turn.names)) | (state.skipped & state.turn.names)
            if postponed and absent <= postponed:
                # What follows cannot be undone, so a failure is retried instead.
                state.has_passed, state.is_guarded, state.started_at, step.next_at = True, False, now, now
                return
            absent |= postponed  # Without a check here, they follow once another node has proved the changes.
            warnings = [
                each for name in names for each in turn_warnings(name, self.entries[name], self.record_of(name))
            ]
            notes = format_some(warnings, MAX_WARNINGS)
        outcome = Outcome(*(problem or ("", notes)), is_final=bool(state.failure), absent=absent)
        if outcome != state.reported:
            state.reported, step.report = outcome, (state.turn, outcome)
        state.is_over = outcome.is_final or not outcome.failed
        passed = frozenset() if outcome.failed else state.turn.names - self._reserved - (absent & self._unproved)
        for _, _, record in self._active_records():
            record.has_passed |= record.name in passed


class _Unfinished(NamedTuple):
    """Some declarations, with the actions that they trigger and the classes and keys of their resources."""

    names: set[str]
    triggers: set[str]
    targets: set[tuple[str, str]]
    has_turn: bool


def _is_stuck(wait: Wait) -> bool:
    return wait.standing != "busy"


def _renames_file(declarations: Iterable[Declaration]) -> bool:
    """Return whether some declarations both remove and change files."""
    return len({each.tombstone is None for each in declarations if each.cls == FILE_CLASS}) == 2


def _has_failed(wait: Wait | None) -> bool:
    return wait is not None and wait.standing == "failed"


def _blame(name: str) -> str:
    return f"it was applied together with {name}, which has failed"
