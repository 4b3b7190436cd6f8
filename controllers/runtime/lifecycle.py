"""Decorators for a controller's optional hooks, and the code that runs its set-up and tear-down.

Hooks are marked instead of named, so they cannot collide with a controller's own methods.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable
from typing import Any, TypeVar

from ...errors import CoveyError, PluginError
from ..api.base import Controller, Method, Seconds, checked_deadline
from ..api.reporter import Reporter, Reports
from .executor import Executor

log = logging.getLogger(__name__)

Kind = TypeVar("Kind", bound=type[Controller])

TEARDOWN_DEADLINE = 5.0
"""Timeout in seconds for each tear-down hook."""

_HOOK = "__covey_hook__"
_ONE_THREAD = "__covey_one_thread__"


def setup(method: Method) -> Method:
    """Mark a plain or async method to run before the first discovery. It may take a `Reporter` as its argument.

    It must return, so start a thread or task for lasting work. If it raises, the controller fails and the hook is
    retried with backoff.
    """
    return _marked(method, "setup")


def teardown(method: Method) -> Method:
    """Mark a plain or async method to run when a controller that was set up stops. A crash skips it."""
    return _marked(method, "teardown")


def discovery_deadline(method: Callable[[Any], Seconds]) -> Callable[[Any], Seconds]:
    """Mark a method that returns how long `discover` may take, at most a day. It is called once, before set-up."""
    return _marked(method, "discovery_deadline")


def single_threaded(controller: Kind) -> Kind:
    """Run all methods of this controller class, including `__init__`, on one thread.

    Use it for objects that belong to a thread, such as a `sqlite3` connection. A slow call delays all others.
    """
    setattr(controller, _ONE_THREAD, True)
    return controller


def is_single_threaded(controller: type[Controller]) -> bool:
    """Whether the class or one of its bases is marked with `single_threaded`."""
    return getattr(controller, _ONE_THREAD, False) is True


def has_hooks(controller: type[Controller]) -> bool:
    """Whether the class or one of its bases has a marked hook."""
    members = (member for kind in controller.__mro__ for member in vars(kind).values())
    return any(inspect.isfunction(member) and hasattr(member, _HOOK) for member in members)


def _marked(method: Method, hook: str) -> Method:
    if not inspect.isfunction(method) or inspect.isgeneratorfunction(method) or inspect.isasyncgenfunction(method):
        raise TypeError(f"@covey.{hook} takes no arguments and marks a method that does not yield")
    setattr(method, _HOOK, hook)
    return method


def _hooks(controller: Controller, hook: str) -> list[Callable[..., Any]]:
    """Return the marked methods in definition order, those of base classes first. An override inherits the mark."""
    names = (
        name
        for kind in reversed(type(controller).__mro__)
        for name, member in vars(kind).items()
        if inspect.isfunction(member) and getattr(member, _HOOK, "") == hook
    )
    return [getattr(controller, name) for name in dict.fromkeys(names)]


class Lifecycle:
    """Runs the hooks of one controller instance. `reports` is None unless a set-up hook takes a `Reporter`."""

    def __init__(self, name: str, controller: Controller, caller: Executor) -> None:
        self._name = name
        self._controller = controller
        self._caller = caller
        self._pending = _hooks(controller, "setup")
        self._begun = not self._pending
        self._lock = asyncio.Lock()
        self.reports = Reports() if any(map(_takes_reporter, self._pending)) else None

    async def discovery_deadline(self, deadline: float) -> float | None:
        """Return the controller's own discovery timeout, if it has one."""
        for method in _hooks(self._controller, "discovery_deadline")[-1:]:
            try:
                return checked_deadline(await self._caller.call(method, deadline=deadline), "discover")
            except ValueError as problem:
                raise PluginError(f"{method.__name__}: {problem}") from None
        return None

    async def set_up(self, deadline: float) -> None:
        """Run the set-up hooks that have not succeeded yet. Raises CoveyError."""
        if not self._pending:
            return
        async with self._lock:
            while self._pending:
                method = self._pending[0]
                arguments = [Reporter(self.reports)] if self.reports is not None and _takes_reporter(method) else []
                await self._caller.exclusive("setup", method, *arguments, deadline=deadline)
                self._pending.pop(0)
                self._begun = True

    async def tear_down(self) -> list[CoveyError]:
        """Run the tear-down hooks in reverse order, once. Failures are logged and returned."""
        problems = []
        if self.reports is not None:
            self.reports.close()
        begun, self._begun = self._begun, False
        for method in reversed(_hooks(self._controller, "teardown")) if begun else ():
            try:
                await self._caller.exclusive(method.__name__, method, deadline=TEARDOWN_DEADLINE)
            except CoveyError as problem:
                log.warning("controller %s: %s", self._name, problem.message)
                problems.append(problem)
        return problems


def _takes_reporter(method: Callable[..., Any]) -> bool:
    return bool(inspect.signature(method).parameters)
