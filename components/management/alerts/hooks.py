"""Adds conditions, responses and the health classes to the Resource Manager."""

import logging

from covey.components.resources.host import ResourcesHost
from covey.components.resources.model.health_classes import HEALTH_CLASSES
from covey.controllers.api.base import Node
from covey.plugins.management import hookimpl
from msgspec.structs import replace

from .conditions.abandoned_alerts import adopt_alerts
from .conditions.definition_watch import watch_conditions
from .conditions.responses import Responder
from .conditions.transitions import track_alerts
from .health.classes import HealthClasses, load_descriptions
from .health.monitor import HealthMonitor
from .messages import ConditionsChanged
from .rpc.condition_rpc import ConditionHandlers
from .rpc.health_queries import HealthQueries

log = logging.getLogger(__name__)

HEALTH_DESCRIPTIONS = load_descriptions()


@hookimpl
def extend_resources(host: ResourcesHost) -> None:
    """Serve the conditions and responses, and evaluate them on this node's resources and on the cluster's health."""
    context, machine, runner, background = host.context, host.machine, host.runner, host.background
    bus, local = context.bus, context.local
    node = Node(local.node, local.node_name, local.cluster_name, local.state_dir)
    classes = HealthClasses(bus, machine.versions, HEALTH_DESCRIPTIONS)
    monitor = HealthMonitor(host, node, classes)
    health = HealthQueries(host, monitor)
    responder = Responder(bus, background, node, runner.feed, monitor.sent_alerts.note, host.clock.now)
    runner.on("respond", responder.respond)
    runner.on("log_transition", responder.log_transition)
    runner.on("bad_condition", lambda body: log.warning("cannot evaluate condition %(name)s: %(reason)s", body))
    handlers = ConditionHandlers(host, health, responder, track_alerts(machine))

    async def announce(definitions: ConditionsChanged) -> None:
        """Pass the definitions on. A built-in condition must not apply to a plugin's class of the same name."""
        knows_own_starts = await monitor.sent_alerts.knows_own_starts(definitions.recovered_at)
        knows_all_starts = knows_own_starts and len(context.local.nodes) == 1
        definitions = replace(definitions, knows_own_starts=knows_own_starts, knows_all_starts=knows_all_starts)
        conditions = {
            name: (condition, revision)
            for name, (condition, revision) in definitions.conditions.items()
            if revision or condition.cls not in HEALTH_CLASSES
        }
        runner.feed(replace(definitions, conditions=conditions))
        monitor.set_definitions(definitions)

    host.handlers.append(handlers)
    host.sections["conditions"] = handlers.sections()
    host.tasks.append(monitor.run)
    host.duties.prepare.append(lambda term: adopt_alerts(bus, term, local.node))
    host.finding_checks.append(handlers.check_conditions_and_classes)
    host.misfit_checks.append(handlers.find_misfit_conditions)
    host.health_classes = health
    host.on_members = monitor.set_members
    host.on_controllers_listed = lambda: background.start(
        watch_conditions(bus, host.clock, announce), "following the conditions"
    )
