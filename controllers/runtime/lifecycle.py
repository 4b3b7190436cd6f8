"""Decorators for a controller's optional hooks, and the code that runs its set-up and tear-down.

Hooks are marked instead of named, so they cannot collide with a controller's own methods.
"""

import asyncio
import inspect
import logging
from collections.abc import Callable, Sized
from contextvars import copy_context
from typing import Any

from covey.controllers.api.base import Controller, Resource, Seconds, validate_deadline
from covey.controllers.api.reporter import Reporter, Reports
from covey.errors import CoveyError, PluginError

from .acting import Acting
from .executor import Executor
from .tasks import TaskFailure, Tasks, takes_reporter

log = logging.getLogger(__name__)


TEARDOWN_TIMEOUT_SECONDS = 5.0
"""The timeout of each tear-down hook."""

VALIDATION_SECONDS = 30.0
"""How long the validators may take for one apply. Its whole plan has twice as long."""

WARNING_PREFIX = "warning: "
"""Begins a line of a validator's message that rejects nothing."""

_HOOK_ATTRIBUTE = "__covey_hook__"
_SINGLE_THREADED_ATTRIBUTE = "__covey_one_thread__"


def setup[Method: Callable[..., Any]](method: Method) -> Method:
    """Mark a plain or async method to run before the first discovery. It may take a `Reporter` as its argument.

    It must return; use `task` for lasting work. If it raises, the controller fails and it is retried with backoff.
    """
    return _mark_hook(method, "setup")


def task[Method: Callable[..., Any]](method: Method) -> Method:
    """Mark a plain or async method to run in the background after set-up. It may take a `Reporter` as its argument.

    If it raises or returns, the failure is reported and it is restarted with back-off. The values that only it reports
    are unknown until it reports them again. Before tear-down, an async task is cancelled, and `covey.cancelled` becomes
    true in a plain one, which has a thread of its own.
    """
    return _mark_hook(method, "task")


def actor_task[Method: Callable[..., Any]](method: Method) -> Method:
    """Like `task`, but the method runs only while this node acts for the controller's cluster-scoped classes.

    If the controller has no other classes, that is true of all its tasks.
    """
    return _mark_hook(method, "actor_task")


def teardown[Method: Callable[..., Any]](method: Method) -> Method:
    """Mark a plain or async method to run when a controller that was set up stops. A crash skips it."""
    return _mark_hook(method, "teardown")


def discovery_deadline(method: Callable[[Any], Seconds]) -> Callable[[Any], Seconds]:
    """Mark a method that returns how long `discover` may take, at most a day. It is called once, before set-up."""
    return _mark_hook(method, "discovery_deadline")


def validator[Method: Callable[..., Any]](method: Method) -> Method:
    """Mark a method that checks new declarations before they are stored, on the node that applies the cluster file.

    It takes a list of resources of one class, as from `Node.declared`, and returns a message for each: why it would be
    rejected on any host, or "". A line that begins with `warning: ` rejects nothing. It must change nothing.

    `covey cluster check` calls it too, with default options and without the set-up hooks.
    """
    return _mark_hook(method, "validator")


def secret_check[Method: Callable[..., Any]](method: Method) -> Method:
    """Mark a `method(resource, attribute, value)` that returns whether a resource still has a sensitive value.

    `value` is what covey last set, and only the answer leaves the controller. It is called after each discovery, within
    the same deadline. If it returns False for a declared value, covey treats that as drift.
    """
    return _mark_hook(method, "secret_check")


def class_revision(method: Callable[[Any, str], str]) -> Callable[[Any, str], str]:
    """Mark a quick method that returns a digest of all that one class was loaded from, given the class's name."""
    return _mark_hook(method, "class_revision")


def removable(method: Callable[[Any, str], bool]) -> Callable[[Any, str], bool]:
    """Mark a quick method that returns whether `undefine` supports a class, given its name."""
    return _mark_hook(method, "removable")


def untrusted_arguments(method: Callable[..., None]) -> Callable[..., None]:
    """Mark a quick `method(resource, action, arguments)` that raises for arguments that only an admin may pass."""
    return _mark_hook(method, "untrusted_arguments")


def single_threaded[ControllerClass: type[Controller]](controller: ControllerClass) -> ControllerClass:
    """Run all methods of this controller class, including `__init__`, on one thread.

    Use it for objects that belong to a thread, such as a `sqlite3` connection. A slow call delays all others.
    """
    setattr(controller, _SINGLE_THREADED_ATTRIBUTE, True)
    return controller


def is_single_threaded(controller: type[Controller]) -> bool:
    """Whether the class or one of its bases is marked with `single_threaded`."""
    return getattr(controller, _SINGLE_THREADED_ATTRIBUTE, False) is True


def has_hooks(controller: type[Controller]) -> bool:
    """Whether the class or one of its bases has a marked hook."""
    members = (member for base in controller.__mro__ for member in vars(base).values())
    return any(inspect.isfunction(member) and hasattr(member, _HOOK_ATTRIBUTE) for member in members)


def list_plain_tasks(controller: type[Controller]) -> list[str]:
    """Return the names of the tasks that need a thread of their own."""
    names = _find_hook_names(controller, "task") + list_actor_tasks(controller)
    return [name for name in names if not inspect.iscoroutinefunction(getattr(controller, name))]


def list_actor_tasks(controller: type[Controller]) -> list[str]:
    """Return the names of the methods that are marked with `actor_task`."""
    return _find_hook_names(controller, "actor_task")


def _mark_hook[Method: Callable[..., Any]](method: Method, hook: str) -> Method:
    if not inspect.isfunction(method) or inspect.isgeneratorfunction(method) or inspect.isasyncgenfunction(method):
        raise TypeError(f"@covey.{hook} takes no arguments and marks a method that does not yield")
    setattr(method, _HOOK_ATTRIBUTE, hook)
    return method


def find_validator(controller: type[Controller]) -> str:
    """Return the name of a controller's validator, or ""."""
    return "".join(_find_hook_names(controller, "validator")[-1:])


def checked_messages(messages: object, method: Callable[..., Any], resources: Sized) -> list[str]:
    """Return what a validator has returned as texts. Raises PluginError."""
    if not isinstance(messages, list) or len(messages) != len(resources):
        raise PluginError(f"{method.__name__}: it must return one message for each resource")
    return [str(message or "") for message in messages]


def _find_hooks(controller: Controller, hook: str) -> list[Callable[..., Any]]:
    return [getattr(controller, name) for name in _find_hook_names(type(controller), hook)]


def _find_hook_names(controller: type[Controller], hook: str) -> list[str]:
    """Return the marked methods in definition order, those of base classes first. An override inherits the mark."""
    names = (
        name
        for base in reversed(controller.__mro__)
        for name, member in vars(base).items()
        if inspect.isfunction(member) and getattr(member, _HOOK_ATTRIBUTE, "") == hook
    )
    return list(dict.fromkeys(names))


class Lifecycle:
    """Runs the hooks of one controller instance. `reports` is None if it can have neither reports nor tasks."""

    def __init__(self, name: str, controller: Controller, executor: Executor, acting: Acting, only_acts: bool) -> None:
        """`only_acts` means that all classes of the controller are cluster-scoped."""
        self._name = name
        self._controller = controller
        self._executor = executor
        self._pending = _find_hooks(controller, "setup")
        self._needs_teardown = not self._pending
        self._lock = asyncio.Lock()
        self._context = copy_context()
        self._acting = acting
        self._unstarted_tasks = _find_hooks(controller, "task")
        self._actor_methods = _find_hooks(controller, "actor_task")
        if only_acts:
            self._actor_methods += self._unstarted_tasks
            self._unstarted_tasks = []
        self.secret_check = next(reversed(_find_hooks(controller, "secret_check")), None)
        self._queue = Reports()
        self._tasks = Tasks(name, executor, self._queue)
        self._actor_tasks = Tasks(name, executor, self._queue)
        may_report = any(takes_reporter(hook) or inspect.iscoroutinefunction(hook) for hook in self._pending)
        self.reports = self._queue if may_report or self._unstarted_tasks or self._actor_methods else None

    @property
    def task_failures(self) -> list[TaskFailure]:
        """The failures of the background tasks that are down."""
        return [*self._tasks.failures.values(), *self._actor_tasks.failures.values()]

    @property
    def pending_setup_hooks(self) -> int:
        """The number of set-up hooks that have not succeeded yet."""
        return len(self._pending)

    def class_revision(self, name: str) -> str:
        """Return the revision of one class, or "" if the controller has only one for all of them."""
        return next((method(name) for method in _find_hooks(self._controller, "class_revision")), "")

    def can_undefine(self, name: str) -> bool:
        """Return whether the controller implements `undefine` for a class."""
        is_implemented = type(self._controller).undefine is not Controller.undefine
        return is_implemented and all(method(name) for method in _find_hooks(self._controller, "removable"))

    def check_untrusted_arguments(self, resource: Resource, action: str, arguments: dict[str, Any]) -> None:
        """Raise CoveyError if the controller takes these arguments of an action only from an admin."""
        for method in _find_hooks(self._controller, "untrusted_arguments"):
            method(resource, action, arguments)

    async def discovery_deadline(self, deadline: float) -> float | None:
        """Return the controller's own discovery timeout, if it has one."""
        for method in _find_hooks(self._controller, "discovery_deadline")[-1:]:
            try:
                return validate_deadline(await self._executor.call(method, deadline=deadline), "discover")
            except ValueError as error:
                raise PluginError(f"{method.__name__}: {error}") from None
        return None

    async def validate(self, resources: list[Resource], deadline: float) -> list[str]:
        """Return why the controller rejects each declared resource, or "". Raises CoveyError."""
        for method in _find_hooks(self._controller, "validator")[-1:]:
            await self.set_up(deadline)
            return checked_messages(await self._executor.call(method, resources, deadline=deadline), method, resources)
        return [""] * len(resources)

    async def set_up(self, deadline: float) -> None:
        """Run the set-up hooks that have not succeeded yet, and then start the tasks. Raises CoveyError."""
        if self._pending or self._unstarted_tasks:
            # What a hook starts outlasts the request that needs the set-up, so it must not inherit from that request.
            await asyncio.create_task(self._run_set_up(deadline), context=self._context.copy())
        if self._acting.may_begin and not self._actor_tasks.is_started:
            self._actor_tasks.start(map(self._acting.guard, self._actor_methods))

    async def stop_actor_tasks(self) -> None:
        """Cancel the tasks that run only on the actor. `set_up` starts them again once this node acts."""
        await self._actor_tasks.stop()
        if self._actor_tasks.failures:
            self._actor_tasks.failures.clear()
            self._queue.announce_task_change()

    async def _run_set_up(self, deadline: float) -> None:
        async with self._lock:
            while self._pending:
                method = self._pending[0]
                arguments = [Reporter(self._queue)] if takes_reporter(method) else []
                watched = self._tasks.watch_spawned(method)
                await self._executor.exclusive("setup", watched, *arguments, deadline=deadline)
                self._pending.pop(0)
                self._needs_teardown = True
            self._tasks.start(self._unstarted_tasks)
            self._unstarted_tasks = []

    async def tear_down(self) -> list[CoveyError]:
        """Cancel the tasks, and run the tear-down hooks in reverse order, once. Failures are logged and returned."""
        errors = []
        self._queue.close()
        self._unstarted_tasks = []
        self._actor_methods = []
        await asyncio.gather(self._tasks.stop(), self._actor_tasks.stop())
        needed, self._needs_teardown = self._needs_teardown, False
        for method in reversed(_find_hooks(self._controller, "teardown")) if needed else ():
            try:
                await self._executor.exclusive(method.__name__, method, deadline=TEARDOWN_TIMEOUT_SECONDS)
            except CoveyError as error:
                log.warning("controller %s: %s", self._name, error.message)
                errors.append(error)
        return errors
