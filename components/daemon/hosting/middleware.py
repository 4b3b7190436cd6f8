"""Gives a third-party controller or component the middleware that the node file names.

A middleware can refuse any message that it wraps. So it wraps only a plugin's work, and never its *supervision*: the
calls by which covey starts, polls, drains and stops the plugin, cancels its actions and rolls its changes back.
"""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial

from covey.bus.rpc.component_context import ComponentContext
from covey.bus.rpc.middleware import Manager, Message, Middleware
from covey.bus.threads import run_detached, thread_policy
from covey.components.dcm.plugins.inspector import call_in_new_process
from covey.components.sections.plan import SERVICE as SECTION_SERVICE
from covey.errors import CoveyError, PluginError
from covey.plugins import debugger, log_handlers
from covey.plugins.manager import PluginManager
from covey.plugins.middleware import InstalledMiddleware, resolve_middleware

LOAD_TIMEOUT_SECONDS = 20.0

_COMPONENT_SUPERVISION = (
    "dcm.component_assignment",
    "dcm.component_raised",
    "dcm.component_started",
    "dcm.extend_stop",
    "dcm.function_wait",
    "dcm.is_rejoining",
    "dcm.life",
    "dcm.local",
    "dcm.ready",
    "dcm.step",
)
"""The calls that covey makes for a component. Its middleware runs before they are sent, so no provider can tell."""


def is_component_work(message: Message) -> bool:
    """Return whether a message on a component's connection is not supervision."""
    if message.kind == "event":
        return True
    if message.topic.startswith(SECTION_SERVICE):  # A refusal would hold up the apply of a whole cluster file.
        return False
    return message.topic not in _COMPONENT_SUPERVISION


class _OnlyForWork(Middleware):
    """A named middleware that skips supervision. Errors name the class of `__wrapped__`."""

    def __init__(self, name: str, middleware: Middleware, is_work: Callable[[Message], bool]) -> None:
        self.name = name
        self.__wrapped__ = middleware
        self._is_work = is_work

    def outgoing(self, message: Message) -> Manager:
        return self.__wrapped__.outgoing(message) if self._is_work(message) else nullcontext()

    def incoming(self, message: Message) -> Manager:
        return self.__wrapped__.incoming(message) if self._is_work(message) else nullcontext()

    async def connection_closed(self) -> None:
        await self.__wrapped__.connection_closed()


async def attach_middleware(context: ComponentContext, is_work: Callable[[Message], bool]) -> None:
    """Give a plugin's connection the node's middleware. If this raises CoveyError, the plugin must not run."""
    names = context.local.settings.get("middleware") or []
    attached = [each.name for each in context.bus.middleware if isinstance(each, _OnlyForWork)]
    # A plugin keeps its connection when the node moves to another cluster, so the middleware may be attached already.
    if names == attached:
        return
    created: list[Middleware] = await _run_in_thread(partial(resolve_middleware, names, Middleware))
    context.bus.middleware = [_OnlyForWork(name, each, is_work) for name, each in zip(names, created, strict=True)]


async def find_installed_middleware() -> InstalledMiddleware:
    """Return the middleware that the currently installed plugins offer, without creating any. Raises PluginError."""
    return await _run_in_thread(lambda: InstalledMiddleware(PluginManager()))


async def check_creation(names: list[str], is_inline: bool) -> None:
    """Check that each named middleware can be created. Raises PluginError or OSError.

    The check runs in a new process, or in a thread if the node has `isolation: inline`.
    """
    try:
        if is_inline:
            problem = await _run_in_thread(partial(_try_creating, names))
        else:
            problem = await call_in_new_process(_try_creating, names)
    except PluginError as error:  # A middleware hangs, or has ended the new process.
        raise PluginError(f"middleware {', '.join(names)}: {error.message}", error.hint) from None
    if problem:
        raise PluginError(*problem)


def _try_creating(request: list[str]) -> tuple[str, str] | None:
    """Create each middleware that `request` names. Return the message and the hint of the first error, or None.

    `call_in_new_process` requires the parameter to be called `request`.
    """
    try:
        resolve_middleware(request, Middleware)
    except CoveyError as error:
        return error.message, error.hint
    return None


async def _run_in_thread[T](work: Callable[[], T]) -> T:
    """Run plugin code that may hang, off the event loop. Raises PluginError if it takes too long."""
    seconds = max(LOAD_TIMEOUT_SECONDS, debugger.min_deadline())  # The limit is longer if debugging is enabled.
    try:
        with thread_policy.get().waiting():  # This tells a test's virtual clock that a thread is working.
            return await asyncio.wait_for(run_detached(work, "middleware"), seconds)
    except TimeoutError:
        hint = "check the plugins that `middleware` in the node file names"
        raise PluginError(f"middleware did not load within {seconds:g} s", hint) from None
    finally:
        log_handlers.restore()  # The plugin's code may have reconfigured logging.
