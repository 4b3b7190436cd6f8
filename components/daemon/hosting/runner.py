"""Runs the `main` of a plugin component in its own process, thread or task."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pkgutil import resolve_name
from typing import Any, Protocol

from covey.bus.rpc import component_context
from covey.bus.rpc.client import connect
from covey.bus.rpc.typed.interface import Interface
from covey.bus.rpc.typed.results import Result
from covey.bus.threads import run_on_daemon_thread
from covey.components.client.connection import Connection
from covey.components.client.context import ComponentContext
from covey.components.dcm.plugins.declaration import Declaration
from covey.components.dcm.plugins.loading import load_options_model, parse_options
from covey.errors import CoveyError, PluginError
from covey.plugins import log_handlers
from covey.plugins.tracebacks import find_plugin_root, format_failure, format_traceback_tail

from .code_watch import CodeWatch
from .middleware import attach_middleware, is_component_work
from .thread_pool import THREAD_COUNT, ComponentPool


class Assignment(Result, frozen=True):
    """What a plugin component is to run, and with which options."""

    declaration: Declaration
    options: dict[str, Any]


class _HostMethods(Protocol):
    """The handlers are in `components/daemon/hosting/component_handlers.py`."""

    async def component_assignment(self, *, component: str) -> Assignment: ...
    async def component_started(self, *, component: str) -> None: ...
    async def component_raised(self, *, component: str, reason: str, detail: str) -> None: ...
    async def component_troubled(self, *, component: str, reason: str) -> None: ...


_call_host = Interface("dcm", _HostMethods)


async def run_plugin(base: component_context.ComponentContext, *, own_loop: bool) -> None:
    """Run a component until it is cancelled. Any other end is reported to the DCM and raised as an exception."""
    bus, name = base.bus, base.name
    assert isinstance(bus, Connection)
    assignment = await _call_host(bus).component_assignment(component=name)
    declaration = assignment.declaration
    step = "start"
    try:
        if not declaration.is_built_in:
            await attach_middleware(base, is_component_work)
        step = "import"
        main = resolve_name(declaration.main)
        options = parse_options(load_options_model(declaration), assignment.options, base.local.settings["folder"])
        log_handlers.restore()
        step = "main"
        await _call_host(bus).component_started(component=name)
        context = ComponentContext(name, bus, base.local, base.kept, options)
        await (main(context) if declaration.is_built_in else _run_watched(main, context, declaration, own_loop))
        raise PluginError("it returned, but must run until it is cancelled")
    except BaseException as error:
        log_handlers.restore()
        task = asyncio.current_task()
        # Only a cancellation of this task is a requested stop. One that escapes from the plugin's own tasks is a crash.
        if isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling():
            raise
        cause = error
        while isinstance(cause, BaseExceptionGroup):
            cause = cause.exceptions[0]
        plugin_root = find_plugin_root(declaration.main.partition(":")[0])
        message = format_failure(step, cause, plugin_root)
        # If this report is lost, the DCM still learns a reason from the exit of the process.
        with suppress(CoveyError):
            detail = format_traceback_tail(cause, plugin_root)
            await _call_host(bus, timeout=2).component_raised(component=name, reason=message, detail=detail)
        if isinstance(error, Exception):
            raise
        # SystemExit, for example, would end an inline node.
        raise PluginError(message) from error


async def _run_watched(
    main: Callable[[ComponentContext], Coroutine[Any, Any, None]],
    context: ComponentContext,
    declaration: Declaration,
    own_loop: bool,
) -> None:
    """Run a third party's `main`, and end it with an exception if a vital task has died or its threads are stuck."""

    async def send(reason: str) -> None:
        with suppress(CoveyError):  # The log has the problem already.
            async with connect(context.local.state_dir, component=True) as bus:
                await _call_host(bus).component_troubled(component=context.name, reason=reason)

    def report(reason: str) -> None:
        # The component's own loop and connection may be blocked.
        run_on_daemon_thread(lambda: asyncio.run(send(reason)), "covey-report")

    watch = CodeWatch(f"component {context.name}", [declaration.main.partition(":")[0]], report)
    async with asyncio.TaskGroup() as tasks:
        watchers = [tasks.create_task(watch.run())]
        if own_loop:
            pool = ComponentPool(THREAD_COUNT)
            asyncio.get_running_loop().set_default_executor(pool)
            watchers.append(tasks.create_task(pool.watch(context.name, report)))
        await asyncio.sleep(0)  # The watch must start before `main` can block the loop.
        with watch.adopting():
            await main(context)
        for watcher in watchers:
            watcher.cancel()
