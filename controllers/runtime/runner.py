"""Load controllers and serve each on the bus as `controller.<name>`.

Built-in controllers share a process and each third-party controller has its own, unless `isolation: inline`. Imports
run off the event loop with a timeout, and a load failure affects only that controller. A dedicated process exits on a
busy loop, a blocked event loop or memory exhaustion, and the DCM restarts it with backoff. A third-party controller
that stays hung is restarted too. With `isolation: inline` it then gets a new instance, and the hung threads remain.
"""

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial, update_wrapper
from importlib import import_module
from typing import TYPE_CHECKING, Any

from covey.bus.backoff import backoff
from covey.bus.rpc.component_context import ComponentContext, Local
from covey.bus.rpc.typed.interface import OneWay
from covey.config.secrets.known_secrets import scrub
from covey.controllers.api.base import GROUP, Controller, Node
from covey.controllers.schema.description import description_files, load_builtin_description
from covey.controllers.schema.queries import Progress, query_resources
from covey.errors import CoveyError, PluginError, Timeout
from covey.plugins import debugger, log_handlers
from covey.plugins.imported_code import is_outdated
from covey.plugins.manager import PluginManager
from covey.plugins.tracebacks import find_plugin_root, format_traceback_tail

from . import limits, options
from .acting import Acting
from .binding import BoundController, add_described_classes, bind
from .call_threads import LINGER_SECONDS
from .dependencies import Dependencies
from .executor import Executor, first_result
from .lifecycle import is_single_threaded
from .operations import Operations
from .revision import compute_revision, digest_options
from .rpc import ControllerService

if TYPE_CHECKING:  # Failover's workers run controllers without a bus, and need not load ZeroMQ.
    from covey.bus.rpc.client import Client

log = logging.getLogger(__name__)

LOAD_TIMEOUT_SECONDS = 10.0
"""The timeout for the import, and again for instantiation."""

MAX_LOAD_RETRIES = 3

HANG_PATIENCE_SECONDS = (30.0, 120.0)
"""How long a call may outlast its deadline before a restart: at first, and at most. Each recent crash doubles it."""

MAX_INLINE_THREADS = 500
"""An inline node with this many threads restarts no hung controller, because each restart leaves some more behind."""

Start = Callable[[], Awaitable[None]]

_last_bound: dict[tuple[str, type], BoundController] = {}
"""The latest binding in this process, by plugin name and class."""


async def run_controllers(
    context: ComponentContext, plugins: PluginManager, name: str = "", *, alone: bool = False, recent_crashes: int = 0
) -> None:
    """Serve the third-party controller `name`, or all enabled built-in ones, until cancelled.

    `alone` means the process runs nothing else. Raises PluginError when the controller must be restarted.
    """
    settings = context.local.settings.get("controllers") or {}
    names = [name] if name else list_builtin_controllers(plugins, settings)
    if name and not _is_enabled(name, settings):  # It was just blocked, and this process will be stopped.
        names = []

    async def serve() -> str:
        async with serve_controllers(
            context.bus, plugins, names, context.kept, context.local, alone=alone and bool(name)
        ) as services:
            for service in services:
                service.acting.may_end_process = alone
            can_restart = alone or threading.active_count() < MAX_INLINE_THREADS
            if not (name and services and can_restart) or debugger.is_enabled():
                return await asyncio.Future[str]()
            hung = services[0].wait_until_hung(backoff(*HANG_PATIENCE_SECONDS, recent_crashes))
            return await (first_result(services[0].wait_until_broken(), hung) if alone else hung)

    if not (alone and name):
        raise PluginError(f"restarting the controller {name}: {await serve()}")
    limits.limit_messages()
    limit = int((settings.get(name) or {}).get("memory") or limits.DEFAULT_MAX_MEMORY_BYTES)
    baseline = context.kept.setdefault("memory_baseline", limits.memory_in_use())  # covey's own memory is exempt.
    reason = await first_result(serve(), limits.wait_for_memory_limit(limit, baseline))
    raise PluginError(f"terminating the process of controller {name}: {reason}")


def list_builtin_controllers(plugins: PluginManager, settings: Mapping[str, Any]) -> list[str]:
    """List the built-in controllers that are enabled, unblocked and may have classes."""
    return [
        candidate.name
        for candidate in plugins.loadable(GROUP)
        if candidate.is_built_in and _is_enabled(candidate.name, settings) and options.has_work(candidate, settings)
    ]


def preload(plugins: PluginManager, settings: Mapping[str, Any]) -> None:
    """Import the built-in controllers and read their descriptions before forking."""
    names = list_builtin_controllers(plugins, settings)
    for candidate in plugins.loadable(GROUP):
        if candidate.name in names:
            module = candidate.value.partition(":")[0]
            with suppress(Exception):  # The controller's process will fail in the same way, and report it.
                import_module(module)
                for path in description_files(module):
                    load_builtin_description(path)


def _is_enabled(name: str, settings: Mapping[str, Any]) -> bool:
    enabled: bool = (settings.get(name) or {}).get("enabled", True)
    return enabled


@asynccontextmanager
async def serve_controllers(
    bus: Client,
    plugins: PluginManager,
    names: Sequence[str],
    kept: dict[str, Any] | None = None,
    local: Local | None = None,
    *,
    alone: bool = False,
) -> AsyncIterator[list[ControllerService]]:
    """Load and serve the named controllers within the context. Yields them all, including failed ones.

    `kept` caches classes and descriptions across runs in this process. `local` supplies the options and log levels.
    `alone` means that the process is dedicated to one controller.
    """
    loaded: dict[str, BoundController] = {} if kept is None else kept.setdefault("controllers", {})
    levels = (local.settings.get("log_levels") if local else None) or {}
    loggers = {name: _list_loggers(plugins, name, alone) for name in names}
    async with AsyncExitStack() as stack:
        for name in names:  # This comes first, because the import and `__init__` may log.
            log_handlers.override_level(loggers[name], levels.get(name, "default"))
            stack.callback(log_handlers.override_level, loggers[name], "default")
        services = []
        for service in await asyncio.gather(
            *(load_service(bus, plugins, name, stack, loaded, local) for name in names)
        ):
            service.loggers = loggers[service.name]
            await service.log_level(level=levels.get(service.name))
            await stack.enter_async_context(bus.serve(f"controller.{service.name}", service))
            services.append(service)
        try:
            yield services
        finally:  # Cancel actions while the services can still respond to their callers.
            await asyncio.gather(*(service.operations.stop() for service in services))


def _list_loggers(plugins: PluginManager, name: str, alone: bool) -> tuple[str, ...]:
    """Return the logger of a controller's package, or of a built-in one's module, and the root logger if `alone`."""
    modules = [
        (each.value.partition(":")[0], each.is_built_in) for each in plugins.loadable(GROUP) if each.name == name
    ]
    own = [module if built_in else module.partition(".")[0] for module, built_in in modules]
    return (*own, "") if alone else tuple(own)


async def load_service(
    bus: Client | None,
    plugins: PluginManager,
    name: str,
    stack: AsyncExitStack,
    loaded: dict[str, BoundController],
    local: Local | None,
) -> ControllerService:
    """Load and instantiate a controller. A plugin's failure is kept in the service. `bus` is None outside a node."""
    candidate = next((candidate for candidate in plugins.loadable(GROUP) if candidate.name == name), None)
    root = find_plugin_root(candidate.value.partition(":")[0]) if candidate else None
    executor = Executor(name, root or find_plugin_root(name))
    if candidate and candidate.is_built_in:  # The manual promises a plugin a new thread for each call by default.
        executor.threads.linger_seconds = LINGER_SECONDS
    stack.callback(executor.close)
    dependencies = Dependencies(bus)
    stack.callback(dependencies.close)

    def node() -> int:
        return bus.node.number if bus else local.node if local else 0

    async def send_progress(run: str, reports: list[Progress]) -> None:
        if bus is not None:
            await query_resources(OneWay(bus)).action_progress(run=run, reports=reports)

    def load() -> BoundController | None:
        bound: list[BoundController] = []
        plugins.load(GROUP, only=[name], accept=lambda entry, cls: bound.append(_bind_imported(entry, cls)))
        running = plugins.load(GROUP, only=[name])
        return (bound or [_bind_imported(name, running[name])])[0] if name in running else None

    async def start() -> None:
        bound = loaded.get(name) or await executor.call(load, deadline=LOAD_TIMEOUT_SECONDS)
        if bound is None:
            status = next(status for status in plugins.status(GROUP) if status.name == name)
            service.reason, service.detail = status.reason, plugins.why(name)
            return
        loaded[name] = bound
        executor.single_threaded = is_single_threaded(bound.controller)
        if bound.controller.reuses_threads:
            executor.threads.linger_seconds = LINGER_SECONDS
        is_shipped = bool(candidate and candidate.directory)
        create = update_wrapper(partial(instantiate, is_shipped=is_shipped), instantiate)  # Errors show its name.
        controller = await executor.call(
            create, name, bound.controller, local, dependencies, service.acting, deadline=LOAD_TIMEOUT_SECONDS
        )
        revision = await executor.call(
            compute_revision, executor.root, getattr(controller, "options", None), deadline=LOAD_TIMEOUT_SECONDS
        )
        if bound.describes:
            bound = add_described_classes(
                bound, await executor.call(controller.describe, deadline=LOAD_TIMEOUT_SECONDS)
            )
        own_classes = {cls.name for cls in bound.classes}  # A discovery that read these would wait for itself.
        dependencies.classes = {dependency for cls in bound.classes for dependency in cls.depends} - own_classes
        dependencies.own_classes = {cls.name: cls for cls in bound.classes}
        poll = ((local.settings.get("controllers") or {}).get(name) or {}).get("poll") if local else None
        service.attach(bound, controller, executor, poll, revision, digest_options(_configured_options(name, local)))

    def remember_failed_import() -> None:
        if name not in loaded:  # After a successful import, the cause may be the options, which can change.
            plugins.fail(GROUP, name, scrub(service.reason), service.detail)

    operations = Operations(name, send_progress, local.state_dir if local else "", bus.node.name if bus else "")
    service = ControllerService(name, node, root=root, operations=operations, executor=executor)
    stack.push_async_callback(service.close)
    if error := await _try_start(start, service, executor):
        stack.callback(remember_failed_import)
        if isinstance(error, Timeout):
            stack.callback(asyncio.create_task(_retry_slow_start(start, service, executor)).cancel)
    return service


def _bind_imported(name: str, controller: Any) -> BoundController:
    """Bind a class to the description that belongs to its code. After an upgrade, the file on disk no longer does."""
    if not (isinstance(controller, type) and is_outdated(controller.__module__)):
        _last_bound[name, controller] = bind(name, controller)
    if (name, controller) not in _last_bound:
        raise PluginError("its code has changed since this process imported it", "restart the node")
    return _last_bound[name, controller]


async def _try_start(start: Start, service: ControllerService, executor: Executor) -> CoveyError | None:
    """Return the error with which a controller failed to start, after recording it in the service."""
    try:
        await start()
    except CoveyError as error:
        log.error("controller %s: %s", service.name, error.message)
        service.reason = error.message
        service.detail = format_traceback_tail(error.__cause__ or error, executor.root)
        return error
    return None


async def _retry_slow_start(start: Start, service: ControllerService, executor: Executor) -> None:
    """A call that returns after its timeout was only slow, as on a host that is busy booting."""
    for _ in range(MAX_LOAD_RETRIES):
        await executor.wait_for_abandoned_calls()
        if not isinstance(await _try_start(start, service, executor), Timeout):
            return


def _configured_options(name: str, local: Local | None) -> dict[str, Any]:
    """Return a controller's options from the cluster file and the node file, before their validation."""
    controllers = (local.settings.get("controllers") if local else None) or {}
    return (controllers.get(name) or {}).get("options") or {}


def instantiate(
    name: str,
    controller: type[Controller],
    local: Local | None,
    dependencies: Dependencies,
    acting: Acting,
    *,
    is_shipped: bool,
) -> Controller:
    """Instantiate a controller from the node configuration.

    Options reach all nodes at once, but shipped code by turns. So a shipped controller ignores those that it does not
    know: the plan has checked them with the declared version, which this node may not have.
    """
    if local is None:
        return options.create_controller(controller)
    configured = _configured_options(name, local)
    folder = local.settings.get("folder", "")
    if is_shipped:
        configured, unknown = options.split_unknown_options(controller, configured, folder)
        if unknown:
            log.warning("controller %s: ignoring the options that this version lacks: %s", name, ", ".join(unknown))
    identity = (local.node, local.node_name, local.cluster_name, local.state_dir)
    node = Node(*identity, dependencies, dependencies, token_reader=acting.fencing_token, plugin=name)
    return options.create_controller(controller, configured, folder, node)
