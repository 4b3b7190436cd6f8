"""Load controllers and serve each on the bus as `controller.<name>`.

Built-in controllers share a process and each third-party controller has its own, unless `isolation: inline`. Imports
run off the event loop with a timeout, and a load failure affects only that controller. A dedicated process exits on a
busy loop or memory exhaustion, and the DCM restarts it with backoff.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from importlib import import_module
from typing import Any

from ...bus.rpc.client import Client
from ...bus.rpc.component_context import ComponentContext, Local
from ...config.known_secrets import scrub
from ...errors import CoveyError, PluginError
from ...plugins.manager import PluginManager
from ...plugins.tracebacks import find_plugin_root, format_traceback_tail
from ..api.base import GROUP, Controller, Node
from ..schema.description import description_files, load_builtin_description
from . import limits, options
from .binding import BoundController, add_described_classes, bind
from .executor import Executor
from .lifecycle import is_single_threaded
from .operations import Operations
from .revision import compute_revision
from .rpc import ControllerService

log = logging.getLogger(__name__)

LOAD_DEADLINE = 10.0
"""Timeout in seconds for the import, and again for instantiation."""


async def run_controllers(
    context: ComponentContext, plugins: PluginManager, name: str = "", *, alone: bool = False
) -> None:
    """Serve the third-party controller `name`, or all enabled built-in ones, until cancelled.

    `alone` means the process is dedicated to it. Raises PluginError when the process must be restarted.
    """
    settings = context.local.settings.get("controllers") or {}
    names = [name] if name else list_builtin_controllers(plugins, settings)
    if name and not _enabled(name, settings):  # blocked a moment ago: this process is ended soon
        names = []

    async def serve() -> str:
        async with serve_controllers(context.bus, plugins, names, context.kept, context.local) as made:
            if alone and name and made:
                return await made[0].lost()
            return await asyncio.Future[str]()

    if not (alone and name):
        await serve()
    limits.limit_messages()
    limit = int((settings.get(name) or {}).get("memory") or limits.MEMORY)
    baseline = context.kept.setdefault("memory_baseline", limits.memory_in_use())  # covey's own memory does not count
    reason = await _first(serve(), limits.memory_exceeded(limit, baseline))
    raise PluginError(f"terminating the process of controller {name}: {reason}")


async def _first(*reasons: Awaitable[str]) -> str:
    """Return the first result, after the others have been cancelled and have cleaned up."""
    tasks = [asyncio.ensure_future(reason) for reason in reasons]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return done.pop().result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


def list_builtin_controllers(plugins: PluginManager, settings: Mapping[str, Any]) -> list[str]:
    """List the built-in controllers that are enabled, unblocked and may have classes."""
    return [
        one.name
        for one in plugins.loadable(GROUP)
        if one.shipped and _enabled(one.name, settings) and options.has_work(one, settings)
    ]


def preload(plugins: PluginManager, settings: Mapping[str, Any]) -> None:
    """Import the built-in controllers and read their descriptions before forking."""
    names = list_builtin_controllers(plugins, settings)
    for one in plugins.loadable(GROUP):
        if one.name in names:
            module = one.value.partition(":")[0]
            with suppress(Exception):  # it fails again where it is to run, and is shown with its reason
                import_module(module)
                for path in description_files(module):
                    load_builtin_description(path)


def _enabled(name: str, settings: Mapping[str, Any]) -> bool:
    enabled: bool = (settings.get(name) or {}).get("enabled", True)
    return enabled


@asynccontextmanager
async def serve_controllers(
    bus: Client,
    plugins: PluginManager,
    names: Sequence[str],
    kept: dict[str, Any] | None = None,
    local: Local | None = None,
) -> AsyncIterator[list[ControllerService]]:
    """Load and serve the named controllers within the context. Yields them all, including failed ones.

    `kept` caches classes and descriptions across runs in this process. `local` supplies the options.
    """
    loaded: dict[str, BoundController] = {} if kept is None else kept.setdefault("controllers", {})
    async with AsyncExitStack() as stack:
        made = []
        for one in await asyncio.gather(*(load_service(bus, plugins, name, stack, loaded, local) for name in names)):
            await stack.enter_async_context(bus.serve(f"controller.{one.name}", one))
            made.append(one)
        try:
            yield made
        finally:  # while the services can still tell the callers
            await asyncio.gather(*(one.operations.stop() for one in made))


async def load_service(
    bus: Client | None,
    plugins: PluginManager,
    name: str,
    stack: AsyncExitStack,
    loaded: dict[str, BoundController],
    local: Local | None,
) -> ControllerService:
    """Load one controller and make its object; never raises for what the plugin does. `bus` is None off the node."""
    candidate = next((one for one in plugins.loadable(GROUP) if one.name == name), None)
    home = find_plugin_root(candidate.value.partition(":")[0]) if candidate else None
    caller = Executor(name, home or find_plugin_root(name))
    stack.callback(caller.close)

    def node() -> int:
        return bus.node.number if bus else local.node if local else 0

    async def send_progress(run: str, reports: list[dict[str, Any]]) -> None:
        if bus is not None:
            await bus.send("resources", "action_progress", run=run, reports=reports)

    def load() -> BoundController | None:
        bound: list[BoundController] = []
        plugins.load(GROUP, only=[name], accept=lambda entry, found: bound.append(bind(entry, found)))
        running = plugins.load(GROUP, only=[name])
        return (bound or [bind(name, running[name])])[0] if name in running else None

    try:
        bound = loaded.get(name) or await caller.call(load, deadline=LOAD_DEADLINE)
        if bound is None:
            status = next(one for one in plugins.status(GROUP) if one.name == name)
            return ControllerService(name, node, home=home, reason=status.reason, why=plugins.why(name))
        found = loaded[name] = bound
        caller.single_threaded = is_single_threaded(found.controller)
        controller = await caller.call(make, name, found.controller, local, deadline=LOAD_DEADLINE)
        revision = await caller.call(
            compute_revision, caller.home, getattr(controller, "options", None), deadline=LOAD_DEADLINE
        )
        if found.describes:
            bound = add_described_classes(found, await caller.call(controller.describe, deadline=LOAD_DEADLINE))
    except CoveyError as error:
        log.error("controller %s: %s", name, error.message)
        why = format_traceback_tail(error.__cause__ or error, caller.home)
        if name not in loaded:  # else its options may be what is wrong, and those can change
            plugins.fail(GROUP, name, scrub(error.message), why)
        return ControllerService(name, node, home=home, reason=error.message, why=why)
    poll = ((local.settings.get("controllers") or {}).get(name) or {}).get("poll") if local else None
    operations = Operations(name, send_progress, local.state_dir if local else "")
    served = ControllerService(
        name,
        node,
        home=home,
        bound=bound,
        controller=controller,
        caller=caller,
        poll=poll,
        operations=operations,
        revision=revision,
    )
    stack.push_async_callback(served.close)
    return served


def make(name: str, controller: type[Controller], local: Local | None) -> Controller:
    """Instantiate a controller from the node configuration."""
    if local is None:
        return options.create_controller(controller)
    given = ((local.settings.get("controllers") or {}).get(name) or {}).get("options")
    node = Node(local.node, local.node_name, local.cluster_name, local.state_dir)
    return options.create_controller(controller, given, local.settings.get("folder", ""), node)
