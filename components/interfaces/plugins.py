"""The methods and results of `dcm` for plugins, their processes and the logs."""

from typing import Annotated, Any, Protocol

from covey.bus.rpc.component_context import ComponentMethods
from covey.bus.rpc.services.withheld import withhold
from covey.bus.rpc.typed.results import Maybe, Result, Time, one_of
from covey.controllers.builtin.dcm_interface import ShippingMethods
from covey.plugins.log_handlers import Level
from msgspec import UNSET, field
from msgspec.structs import replace

from .resources import ActorStatus

PluginState = Annotated[str, one_of("found", "running", "blocked", "failed", "shadowed", "incompatible")]


class PluginRow(Result, frozen=True):
    """A plugin of a node. A built-in controller is `idle` if it runs only with options, and has none."""

    name: str
    group: str
    package: str
    version: str
    state: PluginState
    classes: list[str]
    reason: str
    idle: bool = False

    def without_reason(self) -> PluginRow:
        """Return the row for a caller below operator. A plugin's error may quote its options."""
        return self if self.idle else replace(self, reason=withhold(self.reason))


class ExplainedPlugin(PluginRow, frozen=True, kw_only=True):
    """A plugin with the lines of its load history. The command adds a controller's `actor` and `recent_errors`."""

    story: list[str]
    actor: Maybe[ActorStatus] = UNSET
    recent_errors: Maybe[list[LogLine]] = UNSET


class RestartedPlugin(PluginRow, frozen=True, kw_only=True):
    """A plugin after a restart. Unless it runs `new_code`, the warnings say why."""

    new_code: bool
    warnings: Maybe[list[str]] = UNSET


class UnblockedPlugin(Result, frozen=True):
    """The fields of `PluginRow`, or only the name if the plugin was uninstalled while it was blocked."""

    name: str
    group: Maybe[str] = UNSET
    package: Maybe[str] = UNSET
    version: Maybe[str] = UNSET
    state: Maybe[PluginState] = UNSET
    classes: Maybe[list[str]] = UNSET
    reason: Maybe[str] = UNSET
    idle: Maybe[bool] = UNSET


class LogLevel(Result, frozen=True):
    """The log level of a controller."""

    name: str
    level: Annotated[str, one_of("debug", "info", "warning", "error", "default")]


class StartedControllers(Result, frozen=True):
    """The processes that were started, and why each `stopped` controller cannot run."""

    processes: list[str]
    stopped: dict[str, str] = {}


class ComponentOverview(Result, frozen=True):
    """The dependency graphs of a node's components, also as `text` and `dot`, and the state of their processes."""

    functions: dict[str, tuple[str, ...]]
    data: dict[str, tuple[str, ...]]
    offered_by: dict[str, str]
    order: tuple[str, ...]
    text: str
    dot: str
    ready: list[str]
    running: list[str]
    waiting: dict[str, list[str]]
    crashed: dict[str, str]


class PluginObstacle(Result, frozen=True):
    """Why a plugin is not ready. If it has `failed`, waiting may not help."""

    reason: str
    failed: bool = False


class SettingChange(Result, frozen=True):
    """A changed setting. One that is `enrolment_only` does not change the cluster that the node is in."""

    setting: str
    at_once: bool
    enrolment_only: Maybe[bool] = UNSET
    services: Maybe[list[str]] = UNSET
    """The failover services that follow the change only after a restart. `covey reload` adds them."""
    pending: Maybe[bool] = UNSET
    """Whether this is a label that the node will store once it is online with a quorum."""


class PluginChange(Result, frozen=True):
    """A change in the installed plugins, with `services` and `at_once` as in `SettingChange`."""

    name: str
    group: str
    change: Annotated[str, one_of("added", "removed", "updated")]
    services: Maybe[list[str]] = UNSET
    at_once: Maybe[bool] = UNSET


class ControllerAction(Result, frozen=True):
    """An action that a controller has been running for some `seconds`."""

    controller: str
    id: str
    cls: str = field(name="class")
    key: Any
    action: str
    seconds: float


class Reload(Result, frozen=True):
    """What a reload has changed or would change, and the running `actions` that it has to wait for."""

    file: str
    applied: bool
    changed: list[SettingChange]
    plugins: Maybe[list[PluginChange]] = UNSET
    actions: Maybe[list[ControllerAction]] = UNSET
    warnings: Maybe[list[str]] = UNSET
    labels: Maybe[dict[str, str]] = UNSET
    """All the labels in the file, if any has changed."""


class LogEntry(Result, frozen=True, kw_only=True):
    """An entry of either log. `covey log` adds the node, which is None outside a cluster."""

    node: Maybe[int | None] = UNSET
    node_name: Maybe[str | None] = UNSET
    at: Time


class AuditEntry(LogEntry, frozen=True, kw_only=True):
    """Who requested which operation. The `outcome` is a word such as "done", or an error code."""

    who: str
    uid: int | None = None
    what: str
    outcome: str
    details: Maybe[dict[str, Any]] = field(default=UNSET, name="with")


class BrokenLink(Result, frozen=True):
    """A break in the hash chain of the audit log."""

    file: str
    line: int
    reason: str


class AuditEntries(Result, frozen=True):
    """Entries of the audit log, oldest first, and all breaks in its hash chain."""

    entries: list[AuditEntry]
    breaks: list[BrokenLink]


class LogLine(LogEntry, frozen=True, kw_only=True):
    """A line of the node log. `cause` is a trace id, and `trace` a traceback."""

    component: str
    level: str
    message: str
    logger: str
    cause: Maybe[str] = UNSET
    trace: Maybe[str] = UNSET


class LogLines(Result, frozen=True):
    """Lines of the node log, oldest first, and the cursor that follows them."""

    lines: list[LogLine]
    next: str


class SupportReport(Result, frozen=True):
    """The `files` of a node for a support bundle by name, and for each `missing` one the reason."""

    files: dict[str, Any] = {}
    missing: dict[str, str] = {}


class PluginMethods(ComponentMethods, ShippingMethods, Protocol):
    """The handlers are in `components/dcm/rpc/`."""

    # components.py
    async def extend_stop(self, *, component: str, seconds: float) -> None: ...
    async def is_rejoining(self) -> bool: ...
    async def stop_extensions(self) -> dict[str, float]: ...
    async def life(self, *, component: str, boot_id: str) -> str: ...
    async def controllers_start(self) -> StartedControllers: ...
    async def plugin_state(
        self, *, name: str, state: str, reason: str = ..., classes: tuple[str, ...] = ..., exited: bool = ...
    ) -> None: ...
    async def audit(self, *, who: str, uid: int, what: str, outcome: str, about: dict[str, Any]) -> None: ...
    async def components(self) -> ComponentOverview: ...
    async def components_settled(self, *, wait: float) -> None: ...
    async def component_wake(self, *, name: str, wait: float = ...) -> None: ...
    async def plugins(self) -> list[PluginRow]: ...
    async def plugin_why(self, *, name: str) -> ExplainedPlugin: ...

    # plugins.py
    async def plugin_block(self, *, name: str, reason: str, force: bool = ...) -> PluginRow: ...
    async def plugin_unblock(self, *, name: str, force: bool = ...) -> UnblockedPlugin: ...
    async def plugin_restart(self, *, name: str, force: bool = ...) -> RestartedPlugin: ...
    async def plugin_log_level(self, *, name: str, level: Level | None = ...) -> LogLevel: ...

    # readiness.py
    async def readiness(self) -> list[PluginObstacle]: ...
    async def failover_readiness(self) -> dict[str, str]: ...

    # reload.py
    async def reload(self, *, plan: bool = ..., force: bool = ..., predict: bool = ...) -> Reload: ...

    # logs.py
    async def log_audit(self, *, select: str = ..., last: int = ...) -> AuditEntries: ...
    async def log_show(self, *, select: str = ..., level: str = ..., last: int = ..., after: str = ...) -> LogLines: ...
    async def support_report(self, *, output: bool = ...) -> SupportReport: ...
