"""RPC methods that components call while they start, and those that report on components and plugins."""

from typing import Any

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.component_context import FunctionState, Local
from covey.bus.rpc.services.service import Request, verb
from covey.bus.rpc.services.withheld import WITHHELD, may_see_data
from covey.bus.rpc.timing.deadlines import clamp_wait
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.node import lifecycle_events
from covey.components.dcm.node.crash_points import reach_step
from covey.components.dcm.plugins import dependencies
from covey.components.dcm.plugins.status import PluginList, PluginReport
from covey.components.interfaces.plugins import ComponentOverview, ExplainedPlugin, PluginRow, StartedControllers
from covey.errors import BadArguments, NotFound
from covey.plugins.discovery import CORE

from .host import ComponentHost
from .runner import Assignment

DISCOVERY_STEPS = {22: "j4", 23: "j5", 24: "j6"}
"""The label in `node/crash_points.py`, a logged step and crash-injection point, for each discovery step of a boot.

The numbers are those of `covey node boot-log`: discovery has started (22), its resources are in the registry (23), and
all controllers have reported (24).
"""


class ComponentHandlers:
    """Serves this node's components and reports their state."""

    def __init__(self, rpc: RpcContext, plugins: PluginList, host: ComponentHost) -> None:
        self._local_node = rpc.local_node
        self._daemon = rpc.daemon
        self._plugins = plugins
        self._host = host

    @verb(Role.LOOK, anywhere=True, read_only=True, routine="checks")
    def local(self, request: Request, *, since: str = "") -> Local:
        """Return this node's local configuration; with `since`, a `nodes_version`, only the nodes that changed.

        Plugins' options may contain passwords. Below the admin role they are empty, and `options_withheld` is set.
        Below operator, so are all the `settings`.
        """
        local = msgspec.convert(self._local_node.local_config(since), Local)
        if request.role >= Role.ADMIN:
            return local
        if not may_see_data(request):
            return msgspec.structs.replace(local, settings={}, options_withheld=True)
        settings = local.settings
        emptied = {
            section: {name: {**entry, "options": {}} for name, entry in settings[section].items()}
            for section in ("controllers", "components")
        }
        return msgspec.structs.replace(local, settings=settings | emptied, options_withheld=True)

    @verb(Role.COMPONENT)
    def step(self, *, number: int, component: str, event: str, how: str = "done") -> None:
        """Write a step of the bootstrap into the boot log."""
        if component == "resources" and number in DISCOVERY_STEPS:
            # The Resource Manager reports these steps for the controllers.
            component = "controllers"
        repeated = self._daemon.machine.state == "online" and self._local_node.boot_log.has_completed(number, component)
        try:
            # A repeated step comes from a component that restarted after the boot.
            if not repeated:
                self._local_node.boot_log.record(number, component, event, how)
        except ValueError as error:
            raise BadArguments(str(error)) from error
        if number in DISCOVERY_STEPS:
            reach_step(DISCOVERY_STEPS[number], self._local_node)
        # The join waits for the report that covers all controllers, not for that of a single one.
        if number == 24 and not component.startswith("controller:"):
            self._daemon.feed(lifecycle_events.ControllersReady())

    @verb(Role.COMPONENT)
    def ready(self, *, component: str, functions: list[str]) -> None:
        """Mark a component's functions as ready."""
        graphs = self._host.graphs()
        foreign = [function for function in functions if graphs.offered_by.get(function) != component]
        if foreign:
            raise BadArguments(
                f"{component} does not declare that it offers {', '.join(foreign)}",
                f"it declares {', '.join(graphs.functions_of(component)) or 'nothing'}",
            )
        if component in CORE:
            self._daemon.function_ready(functions)
        else:
            self._host.ready(component, functions)

    @verb(Role.COMPONENT)
    def component_assignment(self, *, component: str) -> Assignment:
        """Return the declaration and the options of a plugin component that is starting."""
        return Assignment(*self._host.assignment(component))

    @verb(Role.COMPONENT)
    def component_started(self, *, component: str) -> None:
        """Note that a plugin component is imported and about to run."""
        self._host.started(component)

    @verb(Role.COMPONENT)
    def component_raised(self, *, component: str, reason: str, detail: str) -> None:
        """Record the exception with which a plugin component is about to exit."""
        self._host.raised(component, reason, detail)

    @verb(Role.COMPONENT)
    def component_troubled(self, *, component: str, reason: str) -> None:
        """Record that a plugin component has blocked its event loop or its threads, or has lost a task."""
        self._host.troubled(component, reason)

    @verb(Role.COMPONENT)
    def extend_stop(self, *, component: str, seconds: float) -> None:
        """Give a plugin component that is stopping at least `seconds` from now."""
        self._host.extend_stop(component, seconds)

    @verb(Role.COMPONENT)
    def is_rejoining(self) -> bool:
        """Return whether the components are being stopped only because the node was removed from the view."""
        return self._daemon.machine.is_rejoining

    @verb(Role.LOOK, read_only=True)
    def stop_extensions(self) -> dict[str, float]:
        """Return the seconds left to each plugin component that has extended its stop."""
        return self._daemon.stop_extensions.remaining()

    @verb(Role.COMPONENT, long_poll=True)
    async def life(self, *, component: str, boot_id: str) -> str:
        """Long-poll with a process's current boot id ("" if idle) for the boot id it should run under."""
        return await self._daemon.runs.poll(component, boot_id)

    @verb(Role.COMPONENT, long_poll=True)
    async def function_wait(self, *, function: str, component: str, wait: float) -> FunctionState:
        """Wait up to `wait` seconds for a function to be ready."""
        if function not in self._daemon.open_functions and function not in (known := self._host.graphs().functions):
            raise NotFound(f"no component offers {function!r}", "available: " + ", ".join(sorted(known)))
        return FunctionState(await self._daemon.wait_for_function(function, component, clamp_wait(wait, 60.0)))

    @verb(Role.COMPONENT)
    def controllers_start(self) -> StartedControllers:
        """Start the processes of all installed controllers (step 21). `stopped` says why some cannot run."""
        names = self._plugins.processes()
        self._daemon.feed(lifecycle_events.ControllersRequested(tuple(names)))
        return StartedControllers(names, self._plugins.stopped_controllers())

    @verb(Role.COMPONENT)
    def plugin_state(
        self, *, name: str, state: str, reason: str = "", classes: tuple[str, ...] = (), exited: bool = False
    ) -> None:
        """Record a plugin's state, as reported by its process. `exited`: it failed only by a recent process exit."""
        self._plugins.record_report(name, PluginReport(state, reason, classes, exited=exited))
        self._daemon.wake()

    @verb(Role.COMPONENT)
    async def audit(self, *, who: str, uid: int, what: str, outcome: str, about: dict[str, Any]) -> None:
        """Append an audit entry for a component. `uid` is -1 if unknown."""
        # These names would collide with the entry's own fields.
        about = {name: value for name, value in about.items() if name not in ("who", "what", "outcome", "uid")}
        await self._local_node.audit(who, what, outcome, uid if uid >= 0 else None, **about)

    @verb(Role.LOOK, read_only=True)
    def components(self, request: Request) -> ComponentOverview:
        """Return the dependency graphs, the start order and the state of each component."""
        machine = self._daemon.machine
        graphs = self._host.graphs()
        crashed = dict(sorted(self._daemon.crashed.items()))
        return ComponentOverview(
            **msgspec.structs.asdict(graphs),
            text=dependencies.format_text(graphs),
            dot=dependencies.format_dot(graphs),
            ready=sorted(self._daemon.open_functions | self._host.machine.functions),
            running=[*machine.running, *self._host.running()],
            waiting=self._daemon.waiting(),
            crashed=crashed if may_see_data(request) else dict.fromkeys(crashed, WITHHELD),
        )

    @verb(Role.LOOK, long_poll=True, read_only=True)
    async def components_settled(self, *, wait: float) -> None:
        """Wait up to `wait` seconds (at most 60) until no plugin component is loading, starting or stopping."""
        await self._host.settled(clamp_wait(wait, 60.0))

    @verb(Role.LOOK)
    async def component_wake(self, *, name: str, wait: float = 10.0) -> None:
        """Start a plugin component that waits for demand, and wait up to `wait` seconds (at most 60) for it."""
        wait = clamp_wait(wait, 60.0)
        await self._host.settled(wait / 2, [name])
        # The first wait lets the plugin load, since only a loaded component can be woken.
        self._host.wake(name)
        await self._host.settled(wait / 2, [name])

    @verb(Role.LOOK, read_only=True, routine="checks")
    def plugins(self, request: Request) -> list[PluginRow]:
        """Return every plugin with its state. The reasons need the role operator."""
        rows = self._plugins.list_rows(self._daemon.crashed, self._daemon.machine.running)
        return rows if may_see_data(request) else [row.without_reason() for row in rows]

    @verb(Role.OPERATOR, read_only=True)
    def plugin_why(self, *, name: str) -> ExplainedPlugin:
        """Return a plugin's state and load history."""
        return self._plugins.explain(name, self._daemon.crashed, self._daemon.machine.running)
