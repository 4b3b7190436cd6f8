"""One run of the Resource Manager: its parts, and what the management features add to them."""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from datetime import timedelta

import msgspec
from covey.bus.rpc.calls.large_results import LargeResults
from covey.bus.rpc.component_context import ComponentContext
from covey.bus.rpc.driver import Background
from covey.bus.rpc.timing.retry_delay import jittered
from covey.bus.text.timestamps import format_time
from covey.components.client.trusted_clock import TrustedClock
from covey.components.interfaces.health import Finding
from covey.components.sections.plan import Planner
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.queries import AssignedResources
from covey.plugins import debugger

from .actors.candidacy import Duties
from .classes.version_exchange import Member
from .effects import EffectRunner
from .machine import ResourcesMachine
from .rpc.change_router import ChangeRouter
from .rpc.cluster_queries import ClusterQueries
from .rpc.resource_rpc import HealthClassQueries
from .settings import settings_from_node_config

Classes = Mapping[str, ClassDescription | None]
"""A controller's classes by name. None stands for one that it no longer has."""


class ResourcesHost:
    """The argument of the hook `extend_resources`."""

    def __init__(self, context: ComponentContext) -> None:
        bus, local = context.bus, context.local
        self.context = context
        self.settings = msgspec.structs.replace(
            settings_from_node_config(local.settings, debugger.min_deadline()), write_jitter=jittered(1.0)
        )
        self.background = Background()
        self.clock = TrustedClock(bus)
        self.machine = ResourcesMachine(local.node, secrets.token_hex(8), self.settings, self._format_time)
        self.machine.versions.names.learn(local.nodes.values())
        self.runner = EffectRunner(bus, self.machine, self.background, context.kept)
        self.cluster = ClusterQueries(bus, local.node, self.runner, self.machine.versions, self.settings)
        self.router = ChangeRouter(bus, local.node, self.runner, self.cluster, self.background)
        self.large_results = LargeResults()

        # Any feature may add to these. The `@verb` methods of the handlers become part of the service `resources`.
        self.handlers: list[object] = []
        self.sections: dict[str, Planner] = {}
        self.tasks: list[Callable[[], Coroutine[None, None, None]]] = []
        self.duties = Duties([], [])
        self.finding_checks: list[Callable[[], Awaitable[list[Finding]]]] = []
        self.misfit_checks: list[Callable[[Classes], Awaitable[list[str]]]] = []

        # One feature replaces each of these.
        self.health_classes = HealthClassQueries()
        self.on_members: Callable[[list[Member]], None] = lambda members: None
        self.on_controllers_listed: Callable[[], object] = lambda: None
        self.enforced_labels: Callable[[], dict[str, str] | None] = lambda: None
        self.list_declared: Callable[[ClassDescription, str], Awaitable[AssignedResources]] = _list_nothing

    def _format_time(self, now: float) -> str:
        """Convert a time on the event loop's clock to an RFC 3339 timestamp."""
        return format_time(self.clock.now() - timedelta(seconds=asyncio.get_running_loop().time() - now))


async def _list_nothing(description: ClassDescription, known: str) -> AssignedResources:
    return AssignedResources("none", [])
