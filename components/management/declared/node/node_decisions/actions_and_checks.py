"""Steps 2 and 3 of a change: decides when to run which action or check, and notes the results. Pure: no I/O.

Many changes usually share one action, such as a reload, and one check. So a job waits for the changes that are related
to it, and then runs once on behalf of all their records.
"""

import math
from collections.abc import Container
from typing import NamedTuple

from covey.components.management.declared.model.declaration import Trigger
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.record import Record
from covey.components.management.declared.node.state.states import Changing, Checking, GivenUp, RunningActions
from covey.components.management.declared.node.state.transitions import Attempts
from covey.components.management.declared.node.state.workload import Workload
from covey.controllers.schema.key_notation import to_key_text

from .turn_outcome import LocalTurn

CHECK_INTERVAL_SECONDS = 1.0

CHECK_PASSES = 2
"""Successes in a row. A reload is often asynchronous, so the first may come from the old configuration."""

CHECK_FAILURES = 4
"""The failures after which a change is given up."""

MAX_UNFINISHED_RUNS = 3
"""A job is run again after a restart. One that restarts covey or the host would do so for ever, so it fails instead."""

MAX_RUNNING_ACTIONS = 16
MAX_RUNNING_CHECKS = 4

UNRELATED_WAIT_SECONDS = 5.0
"""How long an action or a check waits for changes that have nothing to do with it."""


class ActionOrCheck(NamedTuple):
    """The action `trigger`, or without one a try of the check `command`, on behalf of some records."""

    trigger: Trigger | None
    command: tuple[str, ...]
    timeout: float
    records: list[tuple[Record, Attempts]]
    """Each record with the `Attempts` that it had when the job began. A record gets new ones when it moves on."""

    @property
    def text(self) -> str:
        """Identifies the action or the check."""
        return str(self.trigger) if self.trigger else " ".join(self.command)

    @property
    def current(self) -> list[Record]:
        """The records that have not moved on since the job began."""
        return [record for record, attempts in self.records if record.attempts is attempts]


class _Unfinished(NamedTuple):
    """Some declarations with work left, the actions that they trigger, and the classes and keys of their resources."""

    names: set[str]
    triggers: set[str]
    resources: set[tuple[str, str]]
    includes_turn: bool


class JobScheduler:
    """The actions and checks that are running on this node."""

    def __init__(self, workload: Workload) -> None:
        self._workload = workload
        self._running: list[ActionOrCheck] = []

    def start_due(
        self, now: float, turn: LocalTurn | None, sources: Container[str]
    ) -> tuple[list[ActionOrCheck], float]:
        """Return the jobs to start now, which then count as running, and when another may become due.

        `sources` are the declarations to which others refer.
        """
        taken = {id(record) for job in self._running for record in job.current}
        waiting = [each for each in self._workload.active_records() if _needs_job(each) and id(each) not in taken]
        if not waiting:
            return [], math.inf
        changing = self._describe_unfinished(self._changing_names(), turn)
        # A dependant waits for the actions of its source, which therefore must not wait for it.
        entries = self._workload.entries
        unhindered = {
            name for name in changing.names & entries.keys() if not (entries[name].wait or entries[name].awaited)
        }
        before_sources = self._describe_unfinished(unhindered | (changing.names - entries.keys()), turn)
        acting = self._describe_unfinished(self._acting_names(), turn)
        ready, next_at = [], math.inf
        for record in waiting:
            # An action waits for changes. A check, which is next if no action is left, also waits for actions.
            earlier_steps = [changing] if record.actions else [changing, acting]
            if record.actions and record.name in sources:
                earlier_steps = [before_sources]
            not_before = self._earliest_start(record, earlier_steps, turn)
            if not_before > now:
                next_at = min(next_at, not_before)
            elif self._skip_stopped(record, turn):
                next_at = now  # The record has moved on, so its next step may be due at once.
            else:
                ready.append(record)
        started = []
        for job in self._start(now, ready, waiting):
            if _count_run(job):
                started.append(job)
            else:
                # Its count stays, so each retry is refused until the resource changes again.
                self._end(now, job, f"covey has ended {MAX_UNFINISHED_RUNS} times while it ran, so it is not run again")
                next_at = now
        return started, next_at

    def _changing_names(self) -> set[str]:
        """Return the declarations whose resources are about to be changed, or to have a change undone."""
        # A declaration that follows an undo is not applied before the actions that have to show its result.
        names = {
            name
            for name, entry in self._workload.entries.items()
            if entry.is_busy and not self._workload.record_of(name).attempts.awaits_actions
        }
        names |= {record.name for _, record in self._workload.list_due_undos()}
        # An undo is *settling* if it has been made, but a backend with a `settle` time does not show it yet.
        for observation, resource_id, record in self._workload.observe_active():
            if isinstance(record.state, GivenUp) and not observation.problem and observation.is_settling(resource_id):
                names.add(record.name)
        return names

    def _acting_names(self) -> set[str]:
        """Return the declarations that are past step 1, and have actions left whose last try has not failed."""
        records = (record for record in self._workload.active_records() if record.is_about_to_act)
        return {record.name for record in records if not isinstance(record.state, Changing)}

    def _describe_unfinished(self, names: set[str], turn: LocalTurn | None) -> _Unfinished:
        """Collect what `_is_related` needs to know about some declarations."""
        triggers: set[str] = set()
        resources: set[tuple[str, str]] = set()
        for name in names & self._workload.entries.keys():
            entry = self._workload.entries[name]
            triggers.update(map(str, entry.declaration.on_change))
            resources.add((entry.declaration.cls, to_key_text(entry.declaration.cls, entry.key)))
        return _Unfinished(names, triggers, resources, includes_turn=bool(turn and names & turn.names))

    def _earliest_start(self, record: Record, earlier_steps: list[_Unfinished], turn: LocalTurn | None) -> float:
        """Return when a record's next job may start. That is infinite while it waits for something other than time.

        `earlier_steps` is the work that should precede the job. Related work is awaited however long it takes, and
        other work for `UNRELATED_WAIT_SECONDS`.
        """
        unfinished = [step for step in earlier_steps if step.names]
        is_in_turn = turn is not None and record.name in turn.names
        # A job waits while its failover service is paused. In a turn it starts all the same, and the action then
        # fails, so that the rollout does not hang.
        if not is_in_turn and self._acts_on_paused_service(record):
            return math.inf
        # The controller of the next action may have asked not to be called for a while.
        if record.actions and self._workload.observe(record.actions[0].cls).is_paused:
            return math.inf
        if any(_is_related(record, is_in_turn, step) for step in unfinished):
            return math.inf
        # The actions after an undo bring a service back, so they do not wait for unrelated work.
        if unfinished and not record.has_failed:
            return max(record.attempts.retry_at, record.attempts.since + UNRELATED_WAIT_SECONDS)
        return record.attempts.retry_at

    def _acts_on_paused_service(self, record: Record) -> bool:
        """Return whether a record's `on_change` names a resource of a failover service that is paused on this node."""
        assert record.change is not None
        for trigger in record.change.on_change:
            for resource in self._workload.observe(trigger.cls).managed:
                # Where the service does not run, the action is skipped anyway, so a pause is no reason to wait.
                is_paused_here = resource.state.paused and not resource.is_stopped_on(self._workload.node_name)
                if is_paused_here and resource.key == to_key_text(trigger.cls, trigger.key):
                    return True
        return False

    def _skip_stopped(self, record: Record, turn: LocalTurn | None) -> bool:
        """Drop the actions and the check that cannot run on this node. Return whether there were any.

        A resource is *stopped* if failover or a declaration means it not to run on this node. An action might start it,
        and a check would fail. The turn is told, since it then proves nothing about the declaration.
        """
        before = record.state
        # A check proves nothing if the resource or the target of an action is stopped, or if this node lacks the
        # declaration or its class, or must leave the resource alone.
        if record.check and self._workload.proves_nothing(record.name):
            record.end_check()
        actions = tuple(each for each in record.actions if not self._workload.is_stopped(each.cls, each.key))
        if actions != record.actions:
            if not actions:
                record.set_error("")  # No action is left to retry, so clear the last error.
            record.keep_actions(actions)
        has_skipped = record.state is not before
        if has_skipped and turn:
            turn.skipped.add(record.name)
        return has_skipped

    def _start(self, now: float, ready: list[Record], waiting: list[Record]) -> list[ActionOrCheck]:
        """Start the next job of each ready record, within the limits on running jobs, and return the new jobs.

        `waiting` has all records that need a job, ready or not. An action runs once for all of them that have it due.
        A check runs once for the ready records that have the same one.
        """
        started = []
        served: set[int] = set()
        # The record with the most actions goes first. Another record's first action may be its last one, and running
        # that for both now would break its order.
        for record in sorted(ready, key=lambda each: -len(each.actions)):
            is_check = not record.actions
            running = sum((job.trigger is None) == is_check for job in self._running)
            if id(record) in served or running >= (MAX_RUNNING_CHECKS if is_check else MAX_RUNNING_ACTIONS):
                continue
            if record.actions:
                trigger = record.actions[0]
                sharing = [(each, each.attempts) for each in waiting if trigger in each.actions]
                job = ActionOrCheck(trigger, command=(), timeout=0.0, records=sharing)
            else:
                job = _check_job(now, [each for each in ready if not each.actions and each.check == record.check])
            served.update(map(id, job.current))
            self._running.append(job)
            started.append(job)
        return started

    def finish(self, now: float, job: ActionOrCheck, error: str) -> None:
        """Note the result of a job. `error` is empty after a success."""
        _forget_runs(job)
        self._end(now, job, error)

    def _end(self, now: float, job: ActionOrCheck, error: str) -> None:
        """Take the records of a job to their next step, or note its error."""
        self._running = [each for each in self._running if each is not job]
        current = set(map(id, job.current))
        for declared, _, record in self._workload.active():
            if id(record) not in current:
                continue
            if record.has_failed:
                declared.needs_plan = True  # This job follows an undo, and the planner reports how that stands.
            if job.trigger is None and isinstance(record.state, Checking):
                _finish_check(now, declared, record, error)
            elif job.trigger is not None and job.trigger in record.actions:
                _finish_action(now, declared, record, job.trigger, error)

    def postpone(self, now: float, job: ActionOrCheck) -> None:
        """Try an action again shortly, because its controller is starting or stopping."""
        _forget_runs(job)
        self._running = [each for each in self._running if each is not job]
        for record in job.current:
            record.attempts.retry_at = now + CHECK_INTERVAL_SECONDS


def _count_run(job: ActionOrCheck) -> bool:
    """Count a start of a job in its records, and return whether it may run.

    The count is in the journal, and a result clears it. So it only grows if covey ends while the job runs. The job is
    refused once all its records have reached `MAX_UNFINISHED_RUNS`.
    """
    if all(record.unfinished_jobs.get(job.text, 0) >= MAX_UNFINISHED_RUNS for record in job.current):
        return False
    for record in job.current:
        record.unfinished_jobs = record.unfinished_jobs | {job.text: record.unfinished_jobs.get(job.text, 0) + 1}
    return True


def _forget_runs(job: ActionOrCheck) -> None:
    """Clear the count of a job's unfinished runs, since this run has ended without ending covey."""
    for record, _ in job.records:
        record.unfinished_jobs = {text: count for text, count in record.unfinished_jobs.items() if text != job.text}


def _needs_job(record: Record) -> bool:
    """Return whether a record's present step is an action or a check. A given-up one has actions after its undo."""
    if isinstance(record.state, GivenUp):
        return bool(record.state.actions)
    return isinstance(record.state, RunningActions | Checking)


def _is_related(record: Record, is_in_turn: bool, unfinished: _Unfinished) -> bool:
    """Return whether some unfinished work must precede a record's job, however long it takes.

    It must if it is for the same declaration, triggers one of the same actions, belongs to the same turn, or concerns
    a resource on which the actions run. The actions after an undo bring a service back, so they wait only in the first
    two cases, in which the work would run them again anyway.
    """
    assert record.change is not None
    on_change = record.change.on_change
    if record.name in unfinished.names:
        return True
    if any(str(trigger) in unfinished.triggers for trigger in on_change):
        return True
    if record.has_failed:
        return False
    if is_in_turn and unfinished.includes_turn:
        return True
    return any((trigger.cls, to_key_text(trigger.cls, trigger.key)) in unfinished.resources for trigger in on_change)


def _check_job(now: float, records: list[Record]) -> ActionOrCheck:
    """Return one try of the check that these records share. The first try starts the timeout of each."""
    policy = records[0].check  # It is the same for all of them.
    assert policy is not None
    for record in records:
        record.attempts.deadline = min(record.attempts.deadline, now + policy.timeout_seconds)
    remaining = min(record.attempts.deadline for record in records) - now
    timeout = max(remaining, CHECK_INTERVAL_SECONDS)  # A try near or past the deadline still gets a chance.
    sharing = [(record, record.attempts) for record in records]
    return ActionOrCheck(trigger=None, command=policy.check, timeout=timeout, records=sharing)


def _finish_action(now: float, declared: DeclaredClass, record: Record, trigger: Trigger, error: str) -> None:
    """Go on to a record's next action or step, or note that this action has failed."""
    if error:
        declared.note_error(now, record, f"on_change failed: {trigger}: {error}")
        return
    record.set_error("")  # An empty message clears the error of an earlier try.
    record.keep_actions(tuple(each for each in record.actions if each != trigger))
    record.attempts = Attempts(since=record.attempts.since)  # The next job starts without failures or back-off.


def _finish_check(now: float, declared: DeclaredClass, record: Record, error: str) -> None:
    """Count one try of a check, and end the step after enough passes in a row, enough failures, or the timeout."""
    attempts = record.attempts
    attempts.retry_at = now + CHECK_INTERVAL_SECONDS
    if not error:
        attempts.passes += 1
        if attempts.passes >= CHECK_PASSES:
            record.end_check()
        return
    attempts.passes = 0
    attempts.failures += 1
    if attempts.failures >= CHECK_FAILURES or attempts.retry_at >= attempts.deadline:
        declared.note_error(now, record, f"the check failed: {error}")
