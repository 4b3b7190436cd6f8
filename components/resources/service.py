"""The Resource Manager's entry point: combines `resources`, `alerts` and `declared` into the service `resources`."""

from __future__ import annotations

import asyncio
import logging
import secrets
from datetime import timedelta
from functools import partial
from typing import cast

import msgspec

from ...bus.messages import Role
from ...bus.rpc.calls.large_results import LargeResults
from ...bus.rpc.client import Client
from ...bus.rpc.component_context import ComponentContext
from ...bus.rpc.driver import Background
from ...bus.rpc.services.service import verb
from ...bus.rpc.timing.retry_delay import jittered
from ...config.utilities.timestamps import format_time
from ...controllers.api.base import Node
from ...controllers.runtime.interface import call_controller
from ...controllers.schema.classes import ClassDescription, from_wire
from ...plugins import debugger
from ..client.connection import Connection
from ..client.trusted_clock import TrustedClock
from ..interfaces.health import Finding
from ..management.alerts.conditions.abandoned_alerts import adopt_alerts
from ..management.alerts.conditions.responses import Responder
from ..management.alerts.conditions.transitions import AlertTracker, track_alerts
from ..management.alerts.health.classes import HealthClasses, load_descriptions
from ..management.alerts.health.monitor import HealthMonitor
from ..management.alerts.rpc.condition_rpc import ConditionHandlers
from ..management.alerts.rpc.condition_status import ConditionStatus
from ..management.alerts.rpc.health_queries import HealthQueries
from ..management.declared.apply.section import DeclarationSection
from ..management.declared.handlers import DeclaredHandlers
from ..management.declared.model.declaration import SECTION
from ..management.declared.node.enforcement import Enforcement
from ..management.declared.store.content_store import ContentStore
from ..sections.plan import SERVICE as SECTION_SERVICE
from ..sections.service import PlannerService
from .actors.candidacy import Candidacies, Duties
from .boot import Boot
from .effects import EffectRunner
from .machine import ResourcesMachine
from .messages import Term
from .rpc.change_router import ChangeRouter
from .rpc.cluster_queries import ClusterQueries
from .rpc.resource_rpc import ResourceHandlers
from .settings import Settings, settings_from_node_config

log = logging.getLogger("covey.components.resources")  # The node log derives the component from this name.


class ResourcesService(ResourceHandlers, ConditionHandlers, DeclaredHandlers):
    """Query and change resources, conditions and responses across the cluster."""

    def __init__(
        self,
        bus: Client,
        runner: EffectRunner,
        cluster: ClusterQueries,
        changes: ChangeRouter,
        settings: Settings,
        responder: Responder,
        alerts: AlertTracker,
        declared: Enforcement,
        candidacies: Candidacies,
        health: HealthQueries,
        contents: ContentStore,
        section: DeclarationSection,
    ) -> None:
        self._section = section
        self._health = self._health_classes = health
        self._clock = health.monitor.clock
        self._contents = contents
        self._declared = declared
        self._candidacies = candidacies
        self._bus = bus
        self._responder = responder
        self._alerts = alerts
        self._status = ConditionStatus(bus, cluster.variants, cluster.orphans, health, settings)
        self._runner = runner
        self._cluster = cluster
        self._changes = changes
        self._settings = settings
        self._large_results = LargeResults()

    @verb()
    async def findings(self) -> list[Finding]:
        """Check conditions, responses, orphans, class versions, actors and the rollout for `covey doctor`."""
        findings = await self._check_conditions_and_classes()
        return [*findings, *await self._cluster.actors.findings(), *await self.rollout_findings()]

    @verb(Role.COMPONENT)
    async def misfits(self, *, controller: str) -> list[str]:
        """Return a message for each declaration and condition that does not fit a controller's present classes.

        An apply or a reload that has restarted the controller ends with this call. So it also waits until this node
        lists the classes, and the user's next command finds them.
        """
        classes: dict[str, ClassDescription | None] = dict.fromkeys(self._declared.own.stored_classes(controller))
        # The controller itself is asked, because the Resource Manager may not have noticed its restart yet.
        present = list(map(from_wire, await call_controller(self._bus, service=f"controller.{controller}").classes()))
        await self._cluster.variants.wait_for_own(present)
        classes |= {description.name: description for description in present}
        own = self._declared.own
        messages = [message for cls in sorted(classes) for message in own.find_misfits(cls, classes[cls])]
        return messages + await self._find_misfit_conditions(classes)


def _format_time(clock: TrustedClock, now: float) -> str:
    """Convert a time on the event loop's clock to an RFC 3339 timestamp."""
    return format_time(clock.now() - timedelta(seconds=asyncio.get_running_loop().time() - now))


async def main(context: ComponentContext) -> None:
    """Serve `resources` on this node until cancelled."""
    local = context.local
    settings = msgspec.structs.replace(
        settings_from_node_config(local.settings, debugger.min_deadline()), write_jitter=jittered(1.0)
    )
    background = Background()
    clock = TrustedClock(context.bus)
    machine = ResourcesMachine(local.node, secrets.token_hex(8), settings, partial(_format_time, clock))
    machine.versions.names.learn(local.nodes.values())
    alerts = track_alerts(machine)
    runner = EffectRunner(context.bus, machine, background, context.kept)
    cluster = ClusterQueries(context.bus, context.local.node, runner, machine.versions, settings)
    router = ChangeRouter(context.bus, context.local.node, runner, cluster, background)
    node = Node(local.node, local.node_name, local.cluster_name, local.state_dir)
    health_classes = HealthClasses(context.bus, machine.versions, await context.run_blocking(load_descriptions))
    monitor = HealthMonitor(context, node, health_classes, settings, background, machine.format_time, clock)
    health = HealthQueries(context.bus, local.node, monitor, machine.versions, settings)
    boot = Boot(context, machine, runner, cluster, background, monitor)
    responder = Responder(context.bus, background, node, runner.feed, monitor.sent_alerts.note, clock.now)
    runner.on("respond", responder.respond)
    runner.on("log_transition", responder.log_transition)
    runner.on("bad_condition", lambda body: log.warning("cannot evaluate condition %(name)s: %(reason)s", body))
    contents = ContentStore(context.bus, cluster.variants)
    declared = Enforcement(context, machine, runner, cluster.variants, contents)
    candidacies = Candidacies(cast("Connection", context.bus), local.node, machine, runner)

    async def prepare_term(term: Term) -> None:
        await adopt_alerts(context.bus, term, local.node)
        await declared.prepare_term(term)

    router.note_change = declared.note_manual_change
    section = DeclarationSection(context.bus, cluster.variants, contents, declared.own.rollouts)
    handlers = ResourcesService(
        context.bus,
        runner,
        cluster,
        router,
        settings,
        responder,
        alerts,
        declared,
        candidacies,
        health,
        contents,
        section,
    )
    try:
        async with (
            context.bus.serve(context.name, handlers) as service,
            context.bus.serve(f"{SECTION_SERVICE}conditions", PlannerService(handlers.sections())),
            context.bus.serve(SECTION_SERVICE + SECTION, PlannerService(section)),
            asyncio.TaskGroup() as tasks,
        ):
            service.cluster_id = context.local.cluster_id
            tasks.create_task(runner.driver.failed())
            tasks.create_task(boot.run())
            tasks.create_task(declared.own.run())
            tasks.create_task(candidacies.run(Duties(prepare_term, declared.serve_term)))
            tasks.create_task(monitor.run())
    finally:
        runner.driver.stop()
        await background.close()
