"""One service in the guard: performs its runner's effects through a worker, and follows changes of its plan.

A service is stopped with the settings and the code that it was started with, and started with those that are configured
now. So the plan in use and the worker are replaced only while it is stopped. A resource that is restarted on its own
keeps its settings. A stop that fails is repeated with the current settings, if those differ.
"""

import asyncio
import dataclasses
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import dropwhile
from pathlib import Path
from typing import Any

import covey
import psutil
from covey.components.management.failover.host.processes import (
    Targets,
    find_leaders,
    find_orphans,
    find_processes,
    find_sessions,
)
from covey.components.management.failover.model.messages import Hazard, Order, Plan, SlowStart, Source, Status
from covey.components.management.failover.model.resources import observed_hazards
from covey.components.management.failover.model.steps import Cancel, Effect, Kill, Outcome, Step
from covey.components.management.failover.model.worker_messages import Observation, Result
from covey.components.policy.resource_states import is_unit
from covey.components.records.failover import Phase, ResourceRef
from covey.controllers.commands.service_processes import service_tag
from covey.controllers.host.cgroups import cgroup_root
from msgspec.structs import replace

from .files import GuardFiles
from .instance_source import KEPT_SETTINGS, InstanceSource
from .launcher import Launcher
from .recoveries import Recoveries
from .replica import ACTIVITIES, Replica
from .runner import Runner
from .service_workers import ServiceWorkers

log = logging.getLogger("covey.failover.guard")

INTERRUPT_TIMEOUT_SECONDS = 0.7
"""How long the steps in progress may outlast a kill, before the worker is replaced."""

UNIT_READ_DELAY_SECONDS = 0.5
"""How soon after the start of a unit has begun it is read, to learn its cgroup while the start may yet hang."""

STANDSTILL_SECONDS = 1.5
"""The guard runs several times a second. A longer gap than this is a *standstill*, as of a paused virtual machine."""

SLOW_START_SECONDS = 1.0
"""How long a start action runs before it is reported. Each report is a write to the registry."""


class GuardedService:
    """`number` is that of the last command. `wake` asks for a call of `advance`, and `arm` arms the watchdog."""

    def __init__(
        self,
        name: str,
        plan: Plan,
        order: Order,
        files: GuardFiles,
        wake: Callable[[], None],
        arm: Callable[[Order], None],
        launcher: Launcher,
    ) -> None:
        record = files.load_record(name)
        self.number = 0
        self._name = name
        self._files = files
        self._wake = wake
        self._arm = arm
        self._planned = plan  # As sent by the component. `_wanted` differs while `InstanceSource` refuses it.
        self._wanted = plan
        self._used = record.plan if record else plan
        self._first_watched_sources = plan.watched_sources  # The worker may have loaded code that is outdated now.
        self._started = set(record.started if record else ())
        self._had_processes = record is not None and record.had_processes
        inherited = record is not None or (order.mode in ("run", "stop") and order.expires is not None)
        additions = self._used.definition.additions(order.proven) if record else ()
        never_started = set(additions) - self._started
        self.runner = Runner(self._used.definition, order, inherited=inherited, stopped=never_started)
        self._launcher = launcher
        self._cgroup = launcher.choose_cgroup(files.directory, name)
        self._workers = ServiceWorkers(name, self._cgroup, launcher)
        self._observations: dict[ResourceRef, Observation] = {}
        self._unit_cgroups: set[Path] = set()
        self._unit_restarts: dict[ResourceRef, int] = {}  # systemd's count at the last read.
        self._corrections: dict[ResourceRef, Source | None] = {}  # The settings of the last retry of a stop.
        self._unrunnable_stops: set[ResourceRef] = set()
        self._recovered = False
        self._recoveries = Recoveries(should_be_active=inherited, has_record=record is not None)
        self._preparation: asyncio.Future[Any] | None = None
        self._daemons_before: dict[ResourceRef, set[int]] = {}  # What was running when each resource was started.
        self._sessions: dict[ResourceRef, set[int]] = {}  # Those of the daemons that each start has left.
        self._adopted_leaders: set[psutil.Process] | None = None  # The session leaders that ran at an adoption.
        self._ran_at = covey.lease_clock()
        self._logged: Status | None = None
        self._last_start: tuple[float, SlowStart] | None = None  # With the time from which it is reported.
        self._replica = _new_replica(self._used)
        self._instance_source = InstanceSource()
        self._main_process: psutil.Process | None = None  # The instance's, which somebody else may have started.

    def obey(self, order: Order, plan: Plan | None) -> None:
        """Take a new order, and a new plan unless it is None."""
        self._planned = plan or self._planned
        self.runner.obey(order)

    def advance(self, now: float) -> None:
        """Begin the effects that are due."""
        self._notice_standstill(now)
        self._choose_plan(now)
        self._follow_plan()
        previous_phase = self.runner.phase
        effects = self.runner.advance(now)
        if self._retry_stop(now):  # The retry begins before the failure is reported, which could get this node fenced.
            effects += self.runner.advance(now)
        if self.runner.definition.resources != self._used.definition.resources:
            self._take_changed_resources()
        for effect in effects:
            self._perform(effect)
        self._advance_replica(now)
        if self._can_replace_plan():
            self._wake()
        self._update_record(previous_phase)
        self._prepare_or_release_worker()
        status = self.runner.status(now)
        failed_at = max(self.runner.failures.times, default=None)
        self._recoveries.observe(covey.now().timestamp(), self.runner.order, status, failed_at)
        for cause in self.runner.take_recoveries():
            self._recoveries.note_lapse(covey.now().timestamp(), cause)
        self._log_changes(self._add_instance(now, status))

    def wake_at(self, now: float) -> float | None:
        """Return when to call `advance` again."""
        times = [self.runner.wake_at(now), self._replica.wake_at(now) if self._replica else None]
        return min((at for at in times if at is not None), default=None)

    def _notice_standstill(self, now: float) -> None:
        """Tell the runner if so much time has passed since the last call that the host seems to have been frozen."""
        seconds = now - self._ran_at
        self._ran_at = now
        if seconds > STANDSTILL_SECONDS:
            log.warning("%s: the guard has not run for %.1f s", self._name, seconds)
            self.runner.discount_standstill(seconds)

    def _prepare_or_release_worker(self) -> None:
        is_stopped = self.runner.phase == "stopped"
        order = self.runner.order
        if not (is_stopped and order.expected):
            self._preparation = None
            if is_stopped and order.mode != "run" and self._replica is None:
                self._workers.release_own()
        elif self._preparation is None:
            self._preparation = self._workers.prepare(self._used)
            self._preparation.add_done_callback(lambda _: self._wake())

    def _log_changes(self, status: Status) -> None:
        before = self._logged
        self._logged = status
        for field in ("failing", "unmet", "problem"):
            if (text := getattr(status, field)) and (before is None or text != getattr(before, field)):
                log.warning("%s: %s", self._name, text)
        problem = status.instance.problem if status.instance else ""
        logged_problem = before.instance.problem if before and before.instance else ""
        if problem and problem != logged_problem:
            log.warning("%s: its instance: %s", self._name, problem)
        if before is None or before.phase != status.phase:
            cause = f", because {status.stop_cause}" if status.phase == "stopping" else ""
            log.info("%s: %s%s", self._name, status.phase, cause)

    def status(self, now: float) -> Status:
        """Return the runner's status, with what the reads and the plans have shown."""
        status = self.runner.status(now)
        resources = self._used.definition.resources
        observed = {ref: self._observations[ref] for ref in resources if ref in self._observations}
        hazards = list(observed_hazards(self._used.definition, observed))
        if (worker := self._workers.own) and worker.cgroup_problem:
            hazards.append(Hazard("unprotected", worker.cgroup_problem))
        adopted = [ref for ref in self.runner.active if ref not in self._started and not is_unit(ref)]
        if self._replica is not None and self._replica.status is not None:
            hazards += [Hazard("unsafe", warning) for warning in self._replica.status.warnings]
            hazards += [KEPT_SETTINGS] if self._instance_source.is_refused else []
            adopted = [ref for ref in adopted if not (ref.replicated and self._main_process)]
        report_at, start = self._last_start or (now, None)
        return replace(
            self._add_instance(now, status),
            adopted=tuple(map(str, adopted)) if status.phase == "running" else (),
            outdated=tuple(map(str, self._outdated())) if status.phase in ("found", "running") else (),
            digests={str(ref): observation.digests for ref, observation in observed.items() if observation.digests},
            hazards=tuple(hazards),
            slow_start=start if status.phase == "starting" and now >= report_at else None,
            misconfigured=status.phase == "blocked" and self._is_misconfigured(),
            recovered=status.phase == "stopped" and self._recovered,
            recovery=self._recoveries.last,
            interruption=self._recoveries.interruption,
            prepared=self._preparation is not None and self._preparation.done(),
        )

    def _is_misconfigured(self) -> bool:
        """Whether all that is left of a failed stop is unreadable, has never worked, or has an unrunnable stop."""
        active = set(self.runner.active)
        misconfigured = self.runner.inventory.unreadable.union(self._unrunnable_stops, self.runner.additions)
        return bool(active) and active <= misconfigured

    async def close(self) -> None:
        """End the worker, and remove the cgroup unless the service is left running."""
        await self._workers.close()
        for _ in range(20 if self.runner.phase == "stopped" else 1):  # The keeper exits just after the worker.
            with suppress(OSError):
                if self._cgroup is not None and self._cgroup.exists():
                    self._cgroup.rmdir()
                return
            await asyncio.sleep(0.05)

    def _update_record(self, previous_phase: Phase) -> None:
        phase = self.runner.phase
        if phase == "running" and previous_phase != "running":
            has_processes = bool(find_processes([self._cgroup] if self._cgroup else [], *self._workers.pids))
            if previous_phase != "starting" and self._had_processes and not has_processes:
                self._started.clear()  # Somebody has restarted it by hand, for example during a pause.
            self._had_processes = has_processes
        if phase in ("found", "starting", "blocked"):
            self._recovered = False
        if phase == "stopped":
            self._recovered |= bool(self._corrections)
            self._corrections = {}
            self._unrunnable_stops.clear()
            self._daemons_before.clear()
            self._adopted_leaders = None
            self._started.clear()
            self._files.delete_record(self._name)
        elif phase in ("starting", "running"):
            self._files.save_record(self._name, self._used, frozenset(self._started), self._had_processes)

    # --- plans ------------------------------------------------------------------------------------------------

    def _outdated(self) -> list[ResourceRef]:
        """Return the resources whose settings have changed since the plan in use was taken."""
        wanted = self._wanted.resource_sources
        return [ref for ref, source in self._used.resource_sources.items() if wanted.get(ref, source) != source]

    def _newer_sources(self) -> dict[ResourceRef, Source | None]:
        """Return the current settings of the outdated resources, and of those that are being removed."""
        wanted = dict(self._wanted.removed) | self._wanted.resource_sources
        used = self._used.resource_sources
        return {ref: wanted[ref] for ref, source in used.items() if wanted.get(ref, source) != source}

    def _needs_new_plan(self) -> bool:
        used = self._used
        wanted = self._wanted
        changed = (used.definition.resources, used.sources) != (wanted.definition.resources, wanted.sources)
        return changed or self._first_watched_sources != wanted.watched_sources

    def _can_replace_plan(self) -> bool:
        runner = self.runner
        order = self.runner.order
        cleared = runner.phase == "blocked" and order.epoch != runner.failures.epoch
        claimed = order.mode != "run" or order.fingerprint == self._wanted.definition.fingerprint
        needs_new_worker = self._needs_new_plan() or bool(self._workers.stuck)
        is_inactive = runner.phase == "stopped" or cleared
        return is_inactive and claimed and needs_new_worker

    def _follow_plan(self) -> None:
        runner = self.runner
        used = self._used
        wanted = self._wanted
        if self._can_replace_plan():
            self._workers.renew(share_again=self._needs_new_plan())
            runner.reconfigure(self._outdated())
            if wanted.definition.replicated != used.definition.replicated:
                self._replica = _new_replica(wanted)
                self._main_process = None
            self._used = wanted
            self._observations = {}
            self._first_watched_sources = wanted.watched_sources
            self._unit_cgroups.clear()  # A unit may have been passed to another service.
            self.runner = runner.replacement(wanted.definition)
            self._corrections = {}
        elif wanted.definition.resources == used.definition.resources:
            runner.definition = wanted.definition
            self._used = replace(wanted, sources=used.sources)
        is_claimed = (runner.order.mode, runner.order.fingerprint) == ("run", wanted.definition.fingerprint)
        has_changed = wanted.definition.resources != self._used.definition.resources
        self.runner.upcoming = wanted.definition if is_claimed and has_changed else None
        if self.runner.phase == "running":
            self._take_corrected_additions()
        self.runner.start_deferred = self._needs_new_plan() or (self._replica is not None and self._replica.busy)
        self.runner.correctable = self._newer_sources().keys() - self._corrections.keys()

    def _take_changed_resources(self) -> None:
        """The runner has changed over to the wanted definition. The resources that stayed active keep their sources."""
        kept = {ref: self._used.source(ref) for ref in self.runner.active}
        self._used = replace(self._wanted, sources=tuple((self._wanted.resource_sources | kept).values()))
        self._forget_removed_resources()

    def _take_corrected_additions(self) -> None:
        """Use new settings for the inactive resources of a running service, which are additions that have failed."""
        if corrected := {ref: self._wanted.source(ref) for ref in self._outdated() if ref not in self.runner.active}:
            self._used = replace(self._used, sources=tuple((self._used.resource_sources | corrected).values()))
            self.runner.reconfigure(corrected)

    def _forget_removed_resources(self) -> None:
        """Forget their cgroups too, since a removed unit may join another service, which a kill must not hit."""
        resources = self._used.definition.resources
        self._started.intersection_update(resources)
        self._observations = {ref: each for ref, each in self._observations.items() if ref in resources}
        self._unit_cgroups.clear()
        for ref, observation in self._observations.items():
            self._observe(ref, Result(0, "running", observation=observation))

    def _retry_stop(self, now: float) -> bool:
        """Repeat a failed stop once for each change of the settings of what it has left. Return whether it began."""
        if not self.runner.may_retry_stop:
            return False
        corrections = {ref: source for ref, source in self._newer_sources().items() if ref in self.runner.active}
        if all(self._corrections.get(ref) == source for ref, source in corrections.items()):
            return False
        self._corrections = corrections
        self.runner.retry_stop(now)
        return True

    def _source_for(self, step: Step) -> Source | None:
        """Corrected settings may name another address or path, so those of the start still verify the stop."""
        if step.corrected:
            return self._newer_sources().get(step.ref) or self._used.source(step.ref)
        uses_correction = step.operation == "stop" or step.ref in self.runner.inventory.unreadable
        if uses_correction and step.ref in self._corrections:
            return self._corrections[step.ref]
        return self._used.source(step.ref)

    # --- the instance of a replicated resource ----------------------------------------------------------------

    def _choose_plan(self, now: float) -> None:
        replica = self._replica
        chooser = self._instance_source
        self._wanted = chooser.choose(now, self._used, self._planned, replica.status if replica else None)
        if replica is None or (source := chooser.untested) is None:
            return

        def record(result: asyncio.Future[Result]) -> None:
            chooser.record(source, result.result().instance, replica.status)
            self._wake()

        step = Step("inspect", self._used.definition.resources[0])
        self._workers.perform(step, source, self._used, self.runner.phase).add_done_callback(record)

    def _advance_replica(self, now: float) -> None:
        if (replica := self._replica) is None:
            return
        replica.obey(now, self.runner.order.assignment, self.runner.duty)
        for effect in replica.advance(now):
            if isinstance(effect, Cancel):
                self._perform(effect)
                continue
            if effect.operation in ("launch", "halt", "rejoin"):
                log.info("%s: its instance is %s", self._name, ACTIVITIES[effect.operation])
            self._send(effect).add_done_callback(partial(self._finish_on_instance, replica, effect))

    def _finish_on_instance(self, replica: Replica, step: Step, future: asyncio.Future[Result]) -> None:
        result = future.result()
        replica.done(covey.lease_clock(), step, result)
        if (status := result.instance) is not None:
            self._track_main_process(status.pid)
            if (status.role == "primary") != (self.runner.duty == "primary"):
                self.runner.recheck(step.ref)
        self._wake()

    def _track_main_process(self, pid: int) -> None:
        """The handle is kept, since it cannot be mistaken for a later process with the same id."""
        if self._main_process is None or self._main_process.pid != pid:
            self._main_process = None
            with suppress(psutil.Error):
                self._main_process = psutil.Process(pid) if pid > 1 else None

    def _add_instance(self, now: float, status: Status) -> Status:
        """Until the instance has been read, the probe is not complete."""
        if self._replica is None:
            return status
        instance = self._replica.report(now)
        is_probing = instance is None and status.phase in ("stopped", "found")
        return replace(status, instance=instance, phase="probing" if is_probing else status.phase)

    # --- effects ----------------------------------------------------------------------------------------------

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, Cancel):
            self._workers.interrupt(lambda step: step is effect.step)
        elif isinstance(effect, Kill):
            self._workers.track(self._kill(self.runner, effect))
        else:
            try:
                if effect.operation in ("start", "monitor"):
                    self._arm(self.runner.order)
            except covey.Failed as error:
                self._finish(self.runner, effect, Result(0, "failed", error.message))
                return
            if effect.operation == "start":
                self._started.add(effect.ref)
                self._daemons_before[effect.ref] = self._find_daemons()
                timeout = self._observations.get(effect.ref, Observation()).start_timeout
                start = SlowStart(str(effect.ref), time.time(), timeout)
                self._last_start = covey.lease_clock() + SLOW_START_SECONDS, start
            self._send_for_runner(self.runner, effect)
            if effect.operation == "start" and is_unit(effect.ref):
                asyncio.get_running_loop().call_later(UNIT_READ_DELAY_SECONDS, self._read_unit, effect.ref)

    def _send(self, step: Step) -> asyncio.Future[Result]:
        return self._workers.perform(step, self._source_for(step), self._used, self.runner.phase)

    def _send_for_runner(self, runner: Runner, step: Step) -> None:
        self._send(step).add_done_callback(lambda result: self._finish(runner, step, result.result()))

    def _read_unit(self, ref: ResourceRef) -> None:
        if self.runner.phase in ("starting", "running", "stopping"):
            self._send_for_runner(self.runner, Step("monitor", ref))

    def _finish(self, runner: Runner, step: Step, result: Result) -> None:
        if runner is self.runner:
            self._observe(step.ref, result)
            if step.operation == "start":
                self._last_start = None
                started = find_sessions(self._find_daemons(), self._daemons_before.get(step.ref, set()))
                self._sessions[step.ref] = set(started.values())
            elif (
                result.outcome == "running" and step.operation in ("probe", "monitor") and self._adopted_leaders is None
            ):
                self._adopted_leaders = find_leaders(self._find_members())
            if step.operation == "stop" and result.unrunnable:
                self._unrunnable_stops.add(step.ref)
            elif step.operation == "stop":
                self._unrunnable_stops.discard(step.ref)
            now = covey.lease_clock()
            self._notice_standstill(now)  # A result may arrive before the next call of `advance`.
            runner.done(now, step, _outcome(step, result), result.reason)
            self._count_crashes(step, result)
            self._wake()

    def _count_crashes(self, step: Step, result: Result) -> None:
        """Compare systemd's restart counts, since a unit that crashes between two checks looks healthy to both."""
        if result.observation is None or result.observation.restarts is None:
            return
        restarts = result.observation.restarts
        before = self._unit_restarts.get(step.ref, restarts)
        self._unit_restarts[step.ref] = restarts
        crashes = restarts - before if restarts >= before else restarts  # A start resets the count.
        if crashes and step.operation == "monitor":
            self.runner.crashed(covey.lease_clock(), step.ref, crashes)
        elif crashes and step.operation == "require":
            self.runner.requirement_crashed(covey.lease_clock(), step.ref)

    def _observe(self, ref: ResourceRef, result: Result) -> None:
        if result.observation is None or ref not in self._used.definition.resources:
            return
        self._observations[ref] = result.observation
        if root := cgroup_root():
            self._unit_cgroups |= {root / path.strip("/") for path in result.observation.cgroups if path.strip("/")}

    async def _kill(self, runner: Runner, kill: Kill) -> None:
        try:
            remaining = await (self._interrupt_and_kill(kill) if kill.interrupt else self._kill_processes(kill))
            problem = f"its processes could not be killed: {', '.join(map(str, remaining[:10]))}" if remaining else ""
        except Exception as error:  # A kill without a result would hold up the stop.
            log.exception("%s: the kill failed", self._name)
            problem = f"its processes could not be killed: {error!r}"
        if problem:
            log.error("%s: %s", self._name, problem)
        runner.killed(kill, problem)
        self._wake()

    async def _interrupt_and_kill(self, kill: Kill) -> list[int]:
        """Kill at once, and again when no step is left that could start something."""
        log.warning("%s: killing it, because %s", self._name, self.runner.status(covey.lease_clock()).killed)
        worker = self._workers.own
        resources = self._used.definition.resources
        results = self._workers.interrupt(lambda step: step.ref in resources)
        if remaining := await self._kill_processes(kill):
            return remaining
        unfinished = (await asyncio.wait(results, timeout=INTERRUPT_TIMEOUT_SECONDS))[1] if results else ()
        if worker is not None and (unfinished or worker.stuck.intersection(resources)):
            log.warning("%s: replacing the worker, since a controller does not respond", self._name)
            worker.abort()
        return await self._kill_processes(kill)

    async def _kill_processes(self, kill: Kill) -> list[int]:
        targets = dataclasses.replace(self._targets(kill), must_exit=self._replica is None)
        count, remaining = await self._launcher.kill(targets)
        if count:
            log.info("%s: killed %d of its processes", self._name, count)
        return remaining

    def _targets(self, kill: Kill) -> Targets:
        keeper, worker = self._workers.pids
        if kill.first is not None:
            return self._leftovers(kill.first)
        cgroups = [*self._unit_cgroups, *([self._cgroup] if self._cgroup else [])]
        daemons = [unit for observation in self._observations.values() for unit in observation.daemons]
        mount_points = [each.mount_point for each in self._observations.values() if each.mount_point]
        roots = [self._main_process] if self._main_process else []
        tag = "" if self._cgroup else service_tag(self._files.directory, self._name)
        if kill.interrupt:
            return Targets(cgroups, keeper, worker, daemons, mount_points, roots, tag=tag)
        if kill.repeated:  # The other cgroups have the commands that are removing an address or a mount.
            cgroups = [path for path in self._unit_cgroups if path.name.removeprefix("_") in daemons]
            return Targets(cgroups, 0, worker, daemons, mount_points)
        return Targets(cgroups, keeper, worker, roots=roots, tag=tag)

    def _leftovers(self, first: ResourceRef) -> Targets:
        """Return what is left of a resource and those after it. An orphan keeps the session of its dead parent."""
        daemons = self._find_daemons()
        earlier = self._daemons_before.get(first)
        if earlier is None:  # It was adopted, so only the death of a leader tells whose the processes are.
            return Targets(roots=find_orphans(self._find_members(), self._adopted_leaders or set()))
        if earlier.isdisjoint(daemons):
            return Targets((), *self._workers.pids)
        stopped = dropwhile(lambda ref: ref != first, self._used.definition.resources)
        sessions = {session for ref in stopped for session in self._sessions.get(ref, ())}
        return Targets(roots=[each for each, session in find_sessions(daemons, earlier).items() if session in sessions])

    def _find_members(self) -> set[int]:
        """Return the processes in the service's cgroup, which include those that a previous guard has started."""
        return find_processes([self._cgroup] if self._cgroup else [], *self._workers.pids)

    def _find_daemons(self) -> set[int]:
        """Return the processes that the service's start actions have left behind."""
        return find_processes((), *self._workers.pids)


def _new_replica(plan: Plan) -> Replica | None:
    return Replica(plan.definition.replicated) if plan.definition.replicated else None


def _outcome(step: Step, result: Result) -> Outcome:
    """A failed probe is *unreadable* unless systemd has answered: an agent exits with 1 whether it is active or not."""
    shows_activity = is_unit(step.ref) and result.observation is not None
    if step.operation == "probe" and result.outcome == "failed" and not shows_activity:
        return "unreadable"
    return result.outcome
