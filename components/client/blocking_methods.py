"""Derives the methods of a blocking connection's parts from the async ones, so that both have the same types."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import update_wrapper
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

from .connection import Connection
from .loop_thread import ClosableIterator, LoopThread, SyncIterator

T = TypeVar("T")
Api = TypeVar("Api")
P = ParamSpec("P")


class SyncApi(Generic[Api]):
    """The blocking form of one part of a connection, such as `bus.registry`. `make_blocking` adds its methods.

    `current()` returns this process's event loop thread and async connection. `part(connection)` returns the part.
    """

    def __init__(self, current: Callable[[], tuple[LoopThread, Connection]], part: Callable[[Connection], Api]) -> None:
        self._current = current
        self._part = part


def make_blocking(
    method: Callable[Concatenate[Api, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[SyncApi[Api], P], T]:
    """Return the blocking form of an async method, with the same parameters."""

    def blocking(self: SyncApi[Api], /, *arguments: P.args, **keywords: P.kwargs) -> T:
        loop, bus = self._current()
        result: T = loop.run(method, self._part(bus), *arguments, **keywords)
        return result

    update_wrapper(blocking, method)
    return blocking


def make_iterating(
    method: Callable[Concatenate[Api, P], ClosableIterator[T]],
) -> Callable[Concatenate[SyncApi[Api], P], SyncIterator[T]]:
    """Return the blocking form of a method that returns an async iterator, with the same parameters."""

    def iterating(self: SyncApi[Api], /, *arguments: P.args, **keywords: P.kwargs) -> SyncIterator[T]:
        loop, bus = self._current()
        return SyncIterator(loop, method(self._part(bus), *arguments, **keywords))

    update_wrapper(iterating, method)
    return iterating
