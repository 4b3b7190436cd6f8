"""Moves between contexts of context variables without a new task, so that cancellations and deadlines still apply."""

import types
from collections.abc import Coroutine, Generator
from contextvars import Context
from functools import partial
from typing import Any


@types.coroutine
def run_in_context[T](context: Context, coroutine: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
    """Await a coroutine in the current task, but run each of its steps in `context`."""
    step = partial(coroutine.send, None)
    while True:
        try:
            awaited = context.run(step)
        except StopIteration as end:
            result: T = end.value
            return result
        try:
            step = partial(coroutine.send, (yield awaited))
        except BaseException as error:
            step = partial(coroutine.throw, error)


def adopt_context(context: Context) -> None:
    """Give the variables of the current context the values that they have in another."""
    for variable, value in context.items():
        variable.set(value)
