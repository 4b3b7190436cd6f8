"""Derives the members of the blocking classes from the async ones, so that both have the same types and documentation.

A blocking class writes a method out only if it must wrap a result or an argument, such as a lock or a handler.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from functools import wraps
from typing import Any, Concatenate, NoReturn, overload

from covey.bus.rpc.typed.interface import BlockingCaller
from covey.components.client.connection import Connection

from .loop_thread import ClosableIterator, LoopThread, SyncIterator

CurrentConnection = Callable[[], tuple[LoopThread, Connection]]
"""Returns this process's event loop thread and async connection, which are new in a forked child."""


class SyncForm(ABC):
    """The blocking form of an async object."""

    @abstractmethod
    def _resolve(self) -> tuple[LoopThread, Any]:
        """Return the async object, and the thread of its event loop."""


class SyncPart(SyncForm):
    """The blocking form of something that `part(connection)` returns, such as `bus.registry`. It works after a fork."""

    def __init__(self, current: CurrentConnection, part: Callable[[Connection], object]) -> None:
        self._current = current
        self._part = part

    def _resolve(self) -> tuple[LoopThread, Any]:
        loop, bus = self._current()
        return loop, self._part(bus)


class Forwarded[T]:
    """A read-only attribute that has the value of the async object's attribute of the same name."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, form: SyncForm | None, owner: type | None = None) -> T:
        value: Any = self if form is None else getattr(form._resolve()[1], self._name)
        return value  # type: ignore[no-any-return]

    def __set__(self, form: SyncForm, value: NoReturn) -> None:
        raise AttributeError(f"'{self._name}' cannot be set")


@overload
def make_blocking[**P, T](
    method: Callable[Concatenate[Any, P], Awaitable[T]],
) -> Callable[Concatenate[SyncForm, P], T]: ...


@overload
def make_blocking[**P](method: Callable[Concatenate[Any, P], None]) -> Callable[Concatenate[SyncForm, P], None]: ...


def make_blocking(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a method that runs an async object's method on its event loop, and waits for the result."""

    @wraps(method)
    def blocking(self: SyncForm, /, *arguments: Any, **keywords: Any) -> Any:
        loop, target = self._resolve()
        return loop.run(getattr(target, method.__name__), *arguments, **keywords)

    return blocking


def make_calling[**P, T](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[BlockingCaller, P], T]:
    """Like `make_blocking`, but faster, for a method that awaits only calls."""

    @wraps(method)
    def calling(self: BlockingCaller, /, *arguments: P.args, **keywords: P.kwargs) -> T:
        result: T = self._run_calls(lambda target: getattr(target, method.__name__)(*arguments, **keywords))
        return result

    return calling


def make_iterating[**P, T](
    method: Callable[Concatenate[Any, P], ClosableIterator[T]],
) -> Callable[Concatenate[SyncForm, P], SyncIterator[T]]:
    """Return the blocking form of a method that returns an async iterator."""

    @wraps(method)
    def iterating(self: SyncForm, /, *arguments: P.args, **keywords: P.kwargs) -> SyncIterator[T]:
        loop, target = self._resolve()
        return SyncIterator(loop, method(target, *arguments, **keywords))

    return iterating
