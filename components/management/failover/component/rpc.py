"""The RPC methods of the service `failover`. They work on any node, through the registry."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import covey
import msgspec
from covey.bus.polling import Poll
from covey.bus.rpc.services.withheld import may_see_data, withhold
from covey.components.interfaces.cluster_file import Effect
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.failover import Dependent, Service, StartOutcome
from covey.components.interfaces.hold import ServiceStep
from covey.components.interfaces.registry import call_registry
from covey.components.interfaces.resources import call_resources
from covey.components.interfaces.shutdown import Remainder
from covey.components.management.failover.host.check_command import run_check
from covey.components.management.failover.host.watchdog import inspect_watchdog, is_watchdog_running
from covey.components.management.failover.interface import (
    DeviceProblem,
    DeviceStatus,
    ExplainedService,
    FenceResult,
    Inspection,
    ServiceEvent,
    UndefinedService,
    call_failover,
)
from covey.components.management.failover.model.messages import HISTORY, RECOVERIES, Device, Status
from covey.components.management.failover.model.placement import Situation
from covey.components.management.failover.model.settings import depends_on
from covey.components.policy.limits import check_limit
from covey.components.records.failover import SERVICES, STANDBY, STATES, VERSION, Definition, State
from covey.components.records.guard_files import has_guard
from covey.components.records.hold import HELD
from msgspec.structs import asdict, replace

from .commands import outcomes, planned_stops
from .commands.effects import Prediction, predict, predict_relabelling, without_nodes
from .commands.restart_pauses import RestartPauses, check_restartable, is_owner_ready
from .commands.shutdown import find_remainders
from .explanations import backlogs, explain
from .explanations.hold_plan import steps_after_hold
from .explanations.longest_pause import explain_longest_pause
from .fencing.fencer import Fencer
from .running.device_checks import DeviceChecks, device_findings
from .running.hazards import collect_hazards, inspect_own_host, inspect_settings, inspect_units
from .sections.definition import MAX_SERVICES
from .sections.device_section import MAX_DEVICES, inspect_devices
from .sections.requirements import suggest_requirement
from .sections.section import FailoverSection
from .shared_state.history import new_event, read_history, record_event
from .shared_state.mirror import WRITE_TIMEOUT_SECONDS, Mirror

log = logging.getLogger(__name__)

POLL_SECONDS = 0.05
"""Seconds between reads while a call waits for its effect."""

RESUME_WAIT_SECONDS = 60.0
"""How long `resume` waits for the report of a service's node. It takes at most half of the call's timeout."""

PROBE_WAIT_SECONDS = 15.0
"""How long the end of a hold waits for new probes. A service does not start until they have finished."""

BACKLOG_WAIT_SECONDS = 10.0
"""How long `move` waits for its target to apply declarations. It takes at most half of the call's timeout."""

REPORT_DELAY_SECONDS = 2.5
"""How long an instance may take to be reported as unfit.

A guard reads a replica's status once a second, and PostgreSQL's controller reuses its findings for another second.
"""

OWNER_TIMEOUT_SECONDS = 2.0
"""How long the owner of a paused service may take to respond before `resume` counts it as silent."""


class FailoverService:
    """Inspects and controls failover services. Define them with `dcm.cluster_apply`."""

    def __init__(
        self,
        context: covey.ComponentContext,
        mirror: Mirror,
        restart_pauses: RestartPauses,
        fencer: Fencer,
        checks: DeviceChecks,
    ) -> None:
        self.own_statuses: Callable[[], dict[str, Status]] = dict
        self._mirror = mirror
        self._context = context
        self._restart_pauses = restart_pauses
        self._fencer = fencer
        self._checks = checks
        self._bus = context.bus

    @covey.verb(covey.Role.LOOK, read_only=True, routine="checks")
    async def ls(self, request: covey.Request) -> list[Service]:
        """List the services with their states and nodes. The reasons need the role operator."""
        mirror = await self._load()
        situations = await self._situations(mirror, _service_names(mirror))
        return [_visible_to(request, _row(mirror, situation)) for situation in situations]

    @covey.verb(covey.Role.LOOK, read_only=True, routine="checks")
    def last_known(self, request: covey.Request) -> list[Service]:
        """List the services as this node last knew them. Unlike `ls`, this works without a quorum."""
        mirror = self._mirror
        me = self._context.local.node_name
        own = self.own_statuses()
        rows = [explain.outdated_row(mirror.situation(name), me, own.get(name)) for name in _service_names(mirror)]
        return [_visible_to(request, row) for row in rows]

    @covey.verb(covey.Role.OPERATOR, read_only=True, routine="checks")
    async def start_outcomes(self) -> list[StartOutcome]:
        """Return how far each service has got with its definition, for an apply that waits."""
        mirror = await self._load()
        return [
            outcomes.assess_start(situation, [mirror.situation(former) for former in situation.formers])
            for situation in await self._situations(mirror, sorted(mirror.definitions))
        ]

    @covey.verb(covey.Role.OPERATOR, read_only=True)
    async def predict(
        self,
        request: covey.Request,
        *,
        absent: Sequence[str] = (),
        standby: Sequence[str] = (),
        loses_quorum: bool = False,
    ) -> list[Effect]:
        """Return what would happen to the services if the nodes of these names left, or were put in standby."""
        if absent:  # The method `standby` does its own waiting, and then checks the instances.
            await self._wait_for_instance_reports(request)
        mirror = await self._load()
        effects = []
        for situation in await self._situations(mirror, sorted(mirror.definitions)):
            state = situation.state
            if loses_quorum and situation.holder and not state.paused:
                predictions = [Prediction(state.owner, "stop", True, "it needs the quorum", is_hazard=True)]
            else:
                predictions = list(predict(situation, without_nodes(situation, absent, standby)))
            effects += [Effect(situation.name, *each) for each in predictions]
        return effects

    @covey.verb(covey.Role.OPERATOR, read_only=True)
    async def predict_labels(self, *, name: str, labels: dict[str, str]) -> list[Effect]:
        """Return what would happen to the services if the node of this name had these labels."""
        mirror = await self._load()
        return [
            Effect(situation.name, *each)
            for situation in await self._situations(mirror, sorted(mirror.definitions))
            for each in predict_relabelling(situation, name, labels)
        ]

    @covey.verb(covey.Role.COMPONENT)
    async def remainders(self) -> list[Remainder]:
        """Return where services may still be active, for `covey cluster offline`."""
        mirror = await self._load()
        return [each for name in _service_names(mirror) for each in find_remainders(mirror.situation(name))]

    @covey.verb(covey.Role.OPERATOR, read_only=True)
    async def why(self, *, name: str) -> ExplainedService:
        """Return a service's entry, with an `explanation` of its placement as a list of sentences."""
        mirror = await self._load(name)
        (situation,) = await self._situations(mirror, [name])
        explanation = list(explain.sentences(situation, list(mirror.nodes), mirror.essential, mirror.absent_servers))
        if name in mirror.holders and not situation.is_holder_heard:
            with suppress(covey.CoveyError):  # The lease may have just expired.
                lease = await call_registry(self._bus).lease_ttl(lease=mirror.holders[name].lease)
                explanation.insert(1, explain.lease_left(situation, lease.remaining))
        if situation.state.active:
            explanation[1:1] = explain_longest_pause(situation, mirror.target(situation.state.owner))
            broken = await device_findings(self._bus, mirror, situation.state.owner)
            explanation += [f"Warning: {finding.message}; {finding.hint}." for finding in broken]
        if suggestion := await suggest_requirement(self._bus, name, situation.definition):
            explanation.append(f"Warning: {suggestion}.")
        return ExplainedService(**asdict(_row(mirror, situation)), explanation=explanation)

    @covey.verb(covey.Role.OPERATOR, read_only=True)
    async def history(self, *, name: str | None = None) -> list[ServiceEvent]:
        """Return the recent events of a service (default: all), oldest first."""
        mirror = await self._load(name)
        names = [name] if name is not None else sorted(mirror.definitions)
        events = [(event, each) for each in names for event in (await read_history(self._bus, each))[0]]
        return [
            ServiceEvent(service, covey.format_time(event.at), event.node, event.event, event.detail)
            for event, service in sorted(events, key=lambda pair: pair[0].at)
        ]

    @covey.verb(covey.Role.COMPONENT)
    async def inspect(self, *, services: dict[str, Definition]) -> Inspection:
        """Return this node's `version`, and its `hazards` and `digests` for each definition. Nothing is changed."""
        hazards = {}
        mirror = await self._load()
        has_device = self._context.local.node_name in mirror.fenceable
        watchdog = self._context.options.watchdog
        # A guard may have started the timer itself. It then knows better, and reports that with its services.
        is_taken = bool(watchdog) and not has_guard(self._context.local.state_dir) and is_watchdog_running(watchdog)
        digests = await asyncio.gather(*(inspect_settings(self._context, each) for each in services.values()))
        for name, definition in services.items():
            status = Status(hazards=tuple(await inspect_units(self._context, definition)))
            host = inspect_own_host(self._context, mirror.situation(name), definition)
            hazards[name] = collect_hazards(host, status, has_fence_device=has_device, watchdog_taken=is_taken)
        has_watchdog = bool(watchdog) and not inspect_watchdog(watchdog)
        return Inspection(VERSION, hazards, dict(zip(services, digests, strict=True)), has_watchdog)

    @covey.verb(covey.Role.COMPONENT)
    async def try_checks(self, *, commands: list[list[str]]) -> list[str]:
        """Run the checks of new requirements once. Return why each has failed, or "" for one that has passed."""
        return await asyncio.gather(*map(run_check, commands))

    @covey.verb(covey.Role.COMPONENT)
    async def inspect_devices(self, *, devices: dict[str, Device]) -> list[DeviceProblem]:
        """Check fence devices against this node's agents and secret files. No device is contacted."""
        return await inspect_devices(devices)

    @covey.verb(covey.Role.OPERATOR)
    async def fence(self, request: covey.Request, *, name: str | int, test: bool = False) -> FenceResult:
        """Turn a node off with its devices, which needs the role admin. With `test`, only ask them for its status."""
        if not test and request.role < covey.Role.ADMIN:
            raise covey.Denied("fencing a node requires the admin role")
        node = await self._node_name(name)
        mirror = await self._load()
        devices = mirror.devices_of(node)
        if not devices:
            raise covey.NotFound(f"{node} has no fence device", "add one to the section `fencing` of a cluster file")
        if test:
            ranked = sorted(devices, key=lambda each: (devices[each].level, each))
            return FenceResult(node, False, [await self._checks.check(each, devices[each], node) for each in ranked])
        try:
            used = await self._fencer.by_hand(node)
        except covey.Failed as error:  # The device may have acted all the same.
            await self._record_failed_fencing(request, mirror, node, error.message)
            raise
        await self._audit(request, "fence", node=node)
        return FenceResult(node, True, [DeviceStatus(each, devices[each].level, "off") for each in used])

    @covey.verb(covey.Role.OPERATOR, read_only=True)
    async def dependents(self, *, settings: list[str], controllers: list[str]) -> list[Dependent]:
        """Return the services on this node that need a restart to follow changes of these settings or controllers.

        `settings` are dotted names in the node file.
        """
        mirror = await self._load()
        node = self._context.local.node_name
        listed = await call_resources(self._bus).controllers()
        controller_of = {cls: controller.name for controller in listed for cls in controller.classes}
        exec_settings = (self._context.local.settings.get("controllers") or {}).get("exec") or {}
        inline = (exec_settings.get("options") or {}).get("classes") or ()
        rows = []
        for name, state in sorted(mirror.states.items()):
            refs = state.resources if state.is_owned_by(node) else ()
            used = [(ref, controller_of[ref.cls]) for ref in refs if ref.cls in controller_of]
            used_settings = [each for each in settings if any(depends_on(*pair, each, inline) for pair in used)]
            used_controllers = sorted({controller for _, controller in used}.intersection(controllers))
            if used_settings or used_controllers:
                rows.append(Dependent(name, used_settings, used_controllers, explain.restart_hint(name)))
        return rows

    @covey.verb(covey.Role.OPERATOR, read_only=True, routine="checks")
    async def findings(self) -> list[covey.Finding]:
        """Return the problems of all services, for `covey doctor`."""
        mirror = await self._load()
        situations = await self._situations(mirror, _service_names(mirror))
        findings = [
            finding
            for situation in situations
            for finding in explain.findings(situation, mirror.essential, mirror.absent_servers)
        ]
        for node in sorted(mirror.standby.keys() & mirror.nodes.keys()):
            message = f"{node} is in standby, so it runs no services"
            hint = f"run `covey failover unstandby {node}`"
            findings.append(covey.Finding("doctor.failover_standby", "warning", None, message, hint))
        hint = "delete unused ones from the cluster file, and apply it with --prune"
        findings += check_limit("failover services", len(mirror.definitions), MAX_SERVICES, hint)
        findings += check_limit("fence devices", len(mirror.devices), MAX_DEVICES, hint)
        return findings + await device_findings(self._bus, mirror)

    @covey.verb(covey.Role.OPERATOR)
    async def move(
        self, request: covey.Request, *, name: str, to: str | int, wait: bool = True, force: bool = False
    ) -> Service:
        """Move a service to a node, given by name or number, and wait until it runs there.

        `force`, for admins, accepts a node that has yet to apply the service's declarations.
        """
        if force and request.role < covey.Role.ADMIN:
            raise covey.Denied("force requires the admin role")
        node = await self._node_name(to)
        with suppress(TimeoutError):
            async with asyncio.timeout(min(BACKLOG_WAIT_SECONDS, request.budget / 2 or BACKLOG_WAIT_SECONDS)):
                await self._wait_for_instance_reports(request, name)
                if not force:
                    await self._wait_until(name, lambda each: each.held or not backlogs.move_obstacle(each, node))

        def change(situation: Situation) -> State:
            outcomes.check_movable(backlogs.exempting(situation, node), node)
            if not force:
                backlogs.check_move(situation, node)
            planned_stops.check_move(situation, node)
            stays = situation.holder == node and not situation.definition.failback
            exempt = "" if situation.state.is_owned_by(node) else node  # Only a new claim would end it.
            state = replace(situation.state, target="" if stays else node, exempt=exempt)
            if situation.hold_down(node):  # A new epoch ends the hold-down, as after `clear`.
                return replace(state, epoch=state.epoch + 1)
            return state

        def withdraw(situation: Situation) -> State:
            """A move that is reported as failed must not happen later, when its target has recovered."""
            state = situation.state
            if situation.held:
                return state  # The error says that it is carried out when the hold ends.
            if state.target != node or state.token != before.token or state.blocked:
                return state  # It has been replaced or carried out, or it continues after the failed stop.
            return replace(state, target=before.target, exempt=before.exempt)

        before = (await self._load(name)).situation(name).state
        await self._change(request, "move", name, change, to=node, force=force)
        try:
            service = await self._wait_until(name, partial(outcomes.has_arrived, node=node), wait)
        except covey.Failed:
            await self._store(name, withdraw)
            raise
        _check_not_fenced(service, before, (await self._load()).situation(name).state)
        return service

    @covey.verb(covey.Role.ADMIN)
    async def promote(self, request: covey.Request, *, name: str, to: str | int, wait: bool = True) -> Service:
        """Make a node's copy the primary, giving up the writes that it lacks.

        The service must be down, unless that copy is kept or was promoted by hand.
        """
        node = await self._node_name(to)
        see_why = f"see `covey failover why {name}`"

        def change(situation: Situation) -> State:
            replication = situation.replication
            is_foreign = replication is not None and replication.has_foreign_writes(node)
            if not (is_foreign and situation.state.paused):
                outcomes.check_enabled(situation)
            if replication is None:
                raise covey.Refused(f"{name} is not replicated", "use `covey failover move`")
            instance = replication.instance(node)
            complete = situation.holder or situation.choice
            if complete and not (is_foreign or instance.kept):
                raise covey.Refused(f"{complete} can run {name} without a loss", see_why)
            if reason := situation.unfit_host(node):
                raise covey.Refused(f"{node} cannot run {name}: {reason}", see_why)
            if not (instance.data_id and instance.origin):
                raise covey.Refused(f"{node} is not known to have a database", see_why)
            return replace(situation.state, roster=replication.reset(node))

        def promoted(situation: Situation) -> bool:
            outcomes.check_not_held(situation)
            return situation.state.paused or (outcomes.has_started(situation) and situation.holder == node)

        await self._change(request, "promote", name, change, to=node)
        return await self._wait_until(name, promoted, wait)

    @covey.verb(covey.Role.OPERATOR)
    async def stop(self, request: covey.Request, *, name: str, wait: bool = True) -> Service:
        """Stop a service and keep it stopped, and wait until that is confirmed. Fails if its node cannot confirm it."""

        def change(situation: Situation) -> State:
            outcomes.check_managed(situation)
            return replace(situation.state, stopped=True, target="")

        await self._change(request, "stop", name, change)
        return await self._wait_until(name, outcomes.has_stopped, wait)

    @covey.verb(covey.Role.OPERATOR)
    async def start(self, request: covey.Request, *, name: str, wait: bool = True) -> Service:
        """Let a stopped service run again, and wait until it does."""

        def change(situation: Situation) -> State:
            outcomes.check_managed(situation)
            return replace(situation.state, stopped=False)

        await self._change(request, "start", name, change)
        return await self._wait_until(name, outcomes.check_started, wait)

    @covey.verb(covey.Role.OPERATOR)
    async def restart(self, request: covey.Request, *, name: str, wait: bool = True) -> Service:
        """Stop a service and start it on the same node with the current settings, and wait until it runs."""
        await self._wait_for_instance_reports(request, name)
        node = ""
        see_why = f"see `covey failover why {name}`"

        def change(situation: Situation) -> State:
            nonlocal node
            outcomes.check_enabled(situation)
            if situation.held:
                raise covey.Refused(f"{name} is not restarted: {HELD}", see_why)
            if not situation.state.is_owned_by(situation.holder):
                raise covey.Refused(f"{name} is not running", see_why)
            planned_stops.check_restart(situation)
            node = situation.holder
            return replace(situation.state, restart=True)

        def restarted(situation: Situation) -> bool:
            state, where, reason = explain.summary(situation)
            if state == "blocked" and not outcomes.is_being_fenced(situation):
                raise covey.Failed(f"{name} was not restarted, and is blocked: {reason}", see_why)
            if not outcomes.check_started(situation) or situation.state.restart:
                return False
            if where != node:
                message = f"{name} was not restarted on {node}, and is running on {where} instead"
                raise covey.Failed(message, f"see `covey failover history {name}`")
            return True

        await self._change(request, "restart", name, change)
        return await self._wait_until(name, restarted, wait)

    @covey.verb(covey.Role.OPERATOR)
    async def standby(self, request: covey.Request, *, name: str | int, wait: bool = True) -> list[Service]:
        """Keep all services off a node, given by name or number, and wait until they have left. It keeps its vote."""
        node = await self._node_name(name)
        await self._wait_for_instance_reports(request)
        mirror = await self._load()
        moving = [each for each in _service_names(mirror) if outcomes.is_active_on(mirror.situation(each), node)]
        if paused := [each for each in moving if mirror.states[each].paused]:
            raise covey.Refused(
                f"the paused service {paused[0]} runs on {node}", f"run `covey failover resume {paused[0]}`"
            )
        for each in _service_names(mirror):
            planned_stops.check_standby(mirror.situation(each), node)
        for each in moving:
            await self._move_asynchronous_primary(mirror.situation(each), node)
        await self._bus.registry.put(STANDBY + node, {})
        await self._audit(request, "standby", node=node)
        # The node may have claimed a service meanwhile. From now on it cannot.
        latest = await self._load()
        situations = map(latest.situation, _service_names(latest))
        awaited = [each.name for each in situations if each.name in moving or outcomes.may_be_active_on(each, node)]
        for each in moving:
            await self._record(request, each, "standby", node)
        has_left = partial(outcomes.has_left, node=node)
        for service in [await self._wait_until(each, has_left) for each in awaited if wait]:
            before = mirror.situation(service.name)
            after = (await self._load()).situation(service.name)
            _check_not_fenced(service, before.state, after.state)
            had_other_node = before.defined and any(other != node for other in before.ranking)
            must_not_start = after.held or after.state.stopped
            was_to_move = had_other_node and not must_not_start
            if was_to_move and service.state not in ("running", "failing", "paused"):
                message = f"{node} is in standby, but {service.name} is {service.state}: {service.reason}"
                raise covey.Failed(message, f"`covey failover unstandby {node}` lets it return")
        return await self.ls(request)

    @covey.verb(covey.Role.OPERATOR)
    async def unstandby(self, request: covey.Request, *, name: str | int) -> list[Service]:
        """Let a node run services again."""
        node = str(name) if name in (await self._load()).standby else await self._node_name(name)
        await self._bus.registry.delete(STANDBY + node)
        await self._audit(request, "unstandby", node=node)
        return await self.ls(request)

    @covey.verb(covey.Role.OPERATOR)
    async def pause(self, request: covey.Request, *, name: str | None = None) -> list[Service]:
        """Stop managing a service (default: all), and wait until its node would leave it running."""

        def change(situation: Situation) -> State:
            outcomes.check_defined(situation)
            return replace(situation.state, paused=True, paused_for="", paused_at=0.0)

        names = [name] if name is not None else sorted((await self._load()).definitions)
        for each in names:
            await self._change(request, "pause", each, change)
        return [await self._wait_until(each, outcomes.is_left_running) for each in names]

    @covey.verb(covey.Role.OPERATOR)
    async def pause_for_restart(self, request: covey.Request, *, everywhere: bool = False) -> list[str]:
        """Pause the services that run on this node, or `everywhere`, until its daemon has restarted. Return them.

        They also resume if the daemon is still running after 30 s. Refused while a service is changing its state.
        """
        node = self._context.local.node_name

        def is_affected(situation: Situation) -> bool:
            return everywhere or outcomes.is_active_on(situation, node)

        def change(situation: Situation) -> State:
            check_restartable(situation, affected=is_affected(situation))
            if explain.summary(situation)[0] == "running" and is_affected(situation):
                now = self._mirror.clock.now().timestamp()
                return replace(situation.state, paused=True, paused_for=node, paused_at=now)
            return situation.state

        async with self._restart_pauses.pausing():
            mirror = await self._load()
            situations = [mirror.situation(name) for name in _service_names(mirror)]
            for situation in [each for each in situations if change(each) != each.state]:
                await self._change(request, "pause", situation.name, change, restart=True)
            rows = [
                await self._wait_until(each.name, outcomes.has_pause_settled)
                for each in situations
                if is_affected(each)
            ]
        return [row.name for row in rows if row.paused_for == node]

    @covey.verb(covey.Role.OPERATOR)
    async def resume(
        self, request: covey.Request, *, name: str | None = None, force: bool = False, wait: bool = False
    ) -> list[Service]:
        """Manage a paused service (default: all) again. It is probed everywhere and adopted where it runs.

        Without `force`, a service stays paused while that would get its node fenced. The call waits for such a node,
        and is refused if it does not report in time. The other services are resumed all the same. It is also refused
        for a service with a copy that was promoted by hand.

        With `wait`, it then waits until the services run, and fails if one will not.
        """

        def change(situation: Situation) -> State:
            if not force:
                planned_stops.check_resume(situation)
            return situation.state.resumed()

        names = [name] if name is not None else sorted((await self._load()).definitions)
        deadline = covey.lease_clock() + min(RESUME_WAIT_SECONDS, request.budget / 2 or RESUME_WAIT_SECONDS)
        rows: dict[str, Service] = {}
        while True:
            mirror = await self._load(name)
            pending = [mirror.situation(each) for each in names if each not in rows]
            endangered = {} if force else await self._endangered_owners(mirror, pending)
            for each in pending:
                if each.name not in endangered:
                    rows[each.name] = await self._change(request, "resume", each.name, change)
            if not endangered and wait:
                return await self._wait_for_resumed(names, owners_due_at=0.0 if force else deadline)
            if not endangered:
                return [rows[each] for each in names]
            if covey.lease_clock() >= deadline:
                raise covey.Refused(
                    "; ".join(
                        f"{each} stays paused, because {owner} does not report and would be fenced"
                        for each, owner in endangered.items()
                    ),
                    "try again when that node is back, or use --force to fence it and move the service",
                )
            await asyncio.sleep(10 * POLL_SECONDS)

    @covey.verb(covey.Role.COMPONENT)
    async def plan_resume(self, *, probe: bool = False) -> list[ServiceStep]:
        """Return what the end of a hold would do. `probe` first looks for resources that were started by hand."""
        # To a new mirror, a restore has only just happened. So the plan and its digest do not change with time.
        mirror = await Mirror(self._bus).load()
        for name in mirror.definitions if probe else ():
            while not await _request_probe(await self._load(), name):  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
        async for _ in Poll(POLL_SECONDS, timeout=PROBE_WAIT_SECONDS):
            if not _is_probing(await mirror.load()):
                break
        reported = {name for member in mirror.members.values() for name in member.services}
        situations = await self._situations(mirror, sorted(reported.union(_service_names(mirror))))
        return [step for situation in situations for step in steps_after_hold(situation)]

    @covey.verb(covey.Role.OPERATOR)
    async def clear(self, request: covey.Request, *, name: str | None = None, force: bool = False) -> list[Service]:
        """Forget the failures, blocks and requested move of a service (default: all), and probe it again.

        `force`, for admins, asserts that it is stopped on the nodes that do not report.
        """
        if force and request.role < covey.Role.ADMIN:
            raise covey.Denied("force requires the admin role")

        def change(situation: Situation) -> State:
            state = situation.state
            is_left_over = state.active and not situation.defined
            unconfirmed = {state.owner} if name and is_left_over else set()
            heard = situation.members.keys() - set(situation.former_blockers)
            if situation.is_left_on_former_host:
                heard.discard(state.owner)
            if not force and (silent := sorted((state.blocked.keys() | unconfirmed) - heard)):
                message = f"{situation.name} may still be running on {silent[0]}, which does not report"
                raise covey.Refused(message, "bring that node back, or make sure that it is down and use --force")
            will_not_probe = bool(state.blocked) and not situation.defined
            cannot_confirm_stop = not situation.is_owner_heard or will_not_probe
            if force and cannot_confirm_stop:
                # A lock that the owner still holds must expire all the same.
                state = state.ended(f"{state.owner} was lost")
            return replace(state.unblocked(), target="", fenced="", epoch=state.epoch + 1)

        names = [name] if name is not None else _service_names(await self._load())
        return [await self._change(request, "clear", each, change, force=force) for each in names]

    @covey.verb(covey.Role.ADMIN)
    async def undefine(self, request: covey.Request, *, name: str) -> UndefinedService:
        """Remove a service, and wait until the nodes that report have stopped it."""
        while True:
            mirror = await self._load(name)
            outcomes.check_defined(mirror.situation(name))
            if mirror.held and mirror.situation(name).active_nodes:
                raise covey.Refused(f"{name} is active, and {HELD}", f"`covey failover stop {name}` stops it then")
            then = [{"op": "delete", "key": prefix + name} for prefix in (SERVICES, HISTORY, RECOVERIES)]
            if retained := mirror.situation(name).state.retired():
                then.append({"op": "put", "key": STATES + name, "value": msgspec.to_builtins(retained)})
            else:
                then.append({"op": "delete", "key": STATES + name})
            section = FailoverSection(self._bus)
            if await section.commit(self._bus, request, "failover undefine", compare=mirror.unchanged(name), then=then):
                break
        await self._audit(request, "undefine", service=name)
        await asyncio.sleep(mirror.situation(name).forgotten_lease_seconds)
        while _is_being_removed((await mirror.load()).situation(name)):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        state = mirror.situation(name).state
        if state.blocked:
            raise covey.Failed(f"{name} is undefined, but {explain.summary(mirror.situation(name))[2]}")
        return UndefinedService(name, stopped=not state.active)

    async def _load(self, name: str | None = None) -> Mirror:
        mirror = await Mirror(self._bus, self._mirror.restore, self._mirror.clock).load()
        if name is not None and name not in _service_names(mirror):
            known = ", ".join(sorted(mirror.definitions)[:20])
            hint = f"defined: {known}" if known else "define one with `covey failover define FILE`"
            raise covey.NotFound(f"there is no failover service '{name}'", hint)
        is_blocked = any(state.blocked for state in mirror.states.values())
        if is_blocked or any(definition.replicated for definition in mirror.definitions.values()):
            await mirror.load_cluster()  # It decides whether a node can be fenced, and whose copies are compared.
        return mirror

    async def _wait_for_instance_reports(self, request: covey.Request, name: str | None = None) -> None:
        """Give the instances of a running replicated service (default: any) time to report that they are unfit.

        A script may edit a database's files and restart it at once, when the reports still describe the old files.
        The service keeps running during this wait, which takes at most half of the call's timeout.
        """
        mirror = await self._load(name)
        names = [name] if name is not None else _service_names(mirror)
        situations = [mirror.situation(each) for each in names]
        if any(each.replication and each.holder for each in situations):
            await asyncio.sleep(min(REPORT_DELAY_SECONDS, request.budget / 2 or REPORT_DELAY_SECONDS))

    async def _move_asynchronous_primary(self, situation: Situation, node: str) -> None:
        """Move the service first. If no replica gets all writes, its node takes it back, which standby would forbid."""
        name = situation.name
        state = situation.state
        spares = situation.spares(node)
        is_asynchronous = state.roster is not None and not state.roster.synchronous
        if not is_asynchronous or not spares:
            return
        if not outcomes.has_started(situation) or situation.held:
            return

        def has_ended(later: Situation) -> bool:
            if later.state.target != spares[0] or later.state.token != state.token:
                return outcomes.check_started(later)
            return bool(later.unfit(spares[0]))

        await self._store(name, lambda later: backlogs.exempting(later, spares[0]).state)
        try:
            service = await self._wait_until(name, has_ended)
        finally:
            await self._store(name, lambda later: replace(later.state, target=""))
        if service.node == node:
            message = f"{node} is not in standby, because no replica of {name} has all of its writes"
            raise covey.Refused(message, f"see `covey failover why {name}`")

    async def _wait_for_resumed(self, names: Sequence[str], owners_due_at: float) -> list[Service]:
        """Wait for the outcome of each service. Raises Failed, with all that will not run."""

        def has_resumed(situation: Situation) -> bool:
            return outcomes.has_resumed(situation, awaits_owner=covey.lease_clock() < owners_due_at)

        rows = []
        errors = []
        for name in names:
            try:
                rows.append(await self._wait_until(name, has_resumed))
            except covey.Failed as error:
                errors.append(error)
        if errors:
            raise covey.Failed("the pause has ended, but " + "; ".join(each.message for each in errors), errors[0].hint)
        return rows

    async def _endangered_owners(self, mirror: Mirror, situations: Sequence[Situation]) -> dict[str, str]:
        """Return, by paused service, the owner that could be fenced for its silence if the service were resumed."""
        left_running = [each for each in situations if each.state.paused and each.state.active]
        exposed = [each for each in left_running if each.can_fence(each.state.owner)]
        reporting = {each.state.owner for each in exposed if is_owner_ready(each)}
        responding = set()
        if reporting:
            await mirror.load_cluster()
        for owner in reporting & mirror.nodes.keys():  # A report outlasts a daemon that could not withdraw it.
            with suppress(covey.CoveyError):
                await call_failover(self._bus, node=mirror.nodes[owner].number, timeout=OWNER_TIMEOUT_SECONDS).ls()
                responding.add(owner)
        return {each.name: each.state.owner for each in exposed if each.state.owner not in responding}

    async def _node_name(self, name_or_number: str | int) -> str:
        for node in (await call_dcm(self._bus).cluster_status()).nodes:
            if str(name_or_number) in (node.name, str(node.number)):
                return node.name
        raise covey.NotFound(f"there is no node '{name_or_number}'", "see `covey node ls`")

    async def _situations(self, mirror: Mirror, names: Sequence[str]) -> list[Situation]:
        if names or mirror.standby or mirror.devices:
            await mirror.load_cluster()
        return [mirror.situation(name, mirror.online) for name in names]

    async def _change(
        self, request: covey.Request, what: str, name: str, change: Callable[[Situation], State], **about: Any
    ) -> Service:
        has_changed = await self._store(name, change, max(request.budget, WRITE_TIMEOUT_SECONDS))
        await self._audit(request, what, service=name, **about)
        if has_changed:
            detail = f"to {about['to']}" if "to" in about else "for a restart" if "restart" in about else ""
            detail = f"{detail} --force".strip() if about.get("force") else detail
            await self._record(request, name, what, detail)
        mirror = await self._load()  # The change may have removed all that was left of an undefined service.
        return _row(mirror, mirror.situation(name))

    async def _store(
        self, name: str, change: Callable[[Situation], State], timeout: float = WRITE_TIMEOUT_SECONDS
    ) -> bool:
        """Change a service's state by compare-and-swap, and return whether the new one differs."""
        while True:
            mirror = await self._load(name)
            situation = mirror.situation(name)
            state = change(situation)
            if state == situation.state:
                return False
            if await mirror.write(name, state, mirror.unchanged(name), timeout):
                return True

    async def _wait_until(self, name: str, holds: Callable[[Situation], bool], wait: bool = True) -> Service:
        """Poll until a condition holds, and return the service's entry. Without `wait`, return it at once."""
        async for _ in Poll(POLL_SECONDS):
            mirror = await self._load(name)
            situation = mirror.situation(name)
            if not wait or holds(situation):
                break
        return _row(mirror, situation)

    async def _record(self, request: covey.Request, name: str, command: str, argument: str) -> None:
        detail = f"{command} {argument}".strip() + f", by uid {request.uid}"
        await record_event(
            self._bus, name, new_event(self._mirror.clock, self._context.local.node_name, "command", detail)
        )

    async def _record_failed_fencing(self, request: covey.Request, mirror: Mirror, node: str, problem: str) -> None:
        """Write to the audit log, and to the history of the services that may be active on the node."""
        await self._audit(request, "fence", outcome="failed", node=node)
        detail = f"fencing {node}, by uid {request.uid}, failed: {problem}"
        for name, state in sorted(mirror.states.items()):
            if node in state.blocked or outcomes.is_active_on(mirror.situation(name), node):
                await record_event(
                    self._bus, name, new_event(self._mirror.clock, self._context.local.node_name, "failed", detail)
                )

    async def _audit(self, request: covey.Request, what: str, outcome: str = "done", **about: Any) -> None:
        try:
            await call_dcm(self._bus).audit(
                who=request.source, uid=request.uid, what=f"failover_{what}", outcome=outcome, about=about
            )
        except covey.CoveyError as error:  # The change has been made.
            log.warning("the audit log lacks `failover %s` by uid %d: %s", what, request.uid, error)


def _row(mirror: Mirror, situation: Situation) -> Service:
    return explain.row(situation, mirror.essential, mirror.absent_servers)


def _visible_to(request: covey.Request, service: Service) -> Service:
    """Withhold the texts from a caller below operator. They may quote a check, a fence command or their output."""
    if may_see_data(request):
        return service
    if service.instances:
        service = replace(service, instances=[replace(each, note=withhold(each.note)) for each in service.instances])
    return replace(
        service,
        reason=withhold(service.reason),
        moved=withhold(service.moved),
        recovered=withhold(service.recovered),
        unprotected=withhold(service.unprotected or ""),
        pending_fencing=withhold(service.pending_fencing),
    )


def _check_not_fenced(service: Service, before: State, after: State) -> None:
    """Raise Failed if a command has had its effect only by fencing a node."""
    if after.fenced and not before.fenced:
        outcome = f"it is {service.state}" + (f" on {service.node}" if service.node else "")
        message = f"the stop of {service.name} failed, so {after.fenced} was fenced; {outcome}"
        raise covey.Failed(message, f"see `covey failover history {service.name}`")


def _service_names(mirror: Mirror) -> list[str]:
    """Return the defined services, and the undefined ones that may still be active."""
    return sorted({*mirror.definitions, *(name for name, state in mirror.states.items() if state.retired())})


async def _request_probe(mirror: Mirror, name: str) -> bool:
    """Start a new epoch, unless that would erase a failed stop. Return False if the state has changed meanwhile."""
    state = mirror.situation(name).state
    if state.blocked or state.paused:
        return True
    return await mirror.write(name, replace(state, epoch=state.epoch + 1), mirror.unchanged(name))


def _is_probing(mirror: Mirror) -> bool:
    for name in mirror.definitions:
        for member in mirror.members.values():
            status = member.services.get(name, Status())
            if status.phase == "probing" or status.epoch != mirror.situation(name).state.epoch:
                return True
    return False


def _is_being_removed(situation: Situation) -> bool:
    """Whether a node still reports an undefined service. One whose stop has failed goes on doing so."""
    reporting = {node for node, member in situation.members.items() if situation.name in member.services}
    return bool(reporting - situation.state.blocked.keys())
