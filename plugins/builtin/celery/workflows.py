"""Lets `get()` of a chain or a chord wait for the end of an outage, as that of a single task does.

Before Celery asks the backend to wait, it reads the states of the workflow's earlier tasks, to raise their errors. To
the backend, those reads look like `AsyncResult.state`, which must fail in an outage. So this wraps `get` itself.
"""

import math
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from typing import Any

import covey
from celery.exceptions import TimeoutError as ResultTimeout

from .outages import RETRY_SECONDS

_read_errors: ContextVar[list[Exception]] = ContextVar("read_errors")
"""The outages that the running `get` has met. Their class does not tell them from an error that a task has raised."""

_wrapped_classes: weakref.WeakSet[type] = weakref.WeakSet()


def wrap_get(result_class: Any) -> None:
    """Make `get` of an application's own subclass of `AsyncResult` outlast an outage."""
    if result_class not in _wrapped_classes:  # Celery makes a backend for each thread.
        _wrapped_classes.add(result_class)
        result_class.get = result_class.wait = _repeat_in_outage(result_class.get)


@contextmanager
def noting_outage() -> Iterator[None]:
    """Let the running `get`, if any, know that the block's error is that of an outage."""
    try:
        yield
    except covey.NoDaemon:  # This process has never reached the node, so its URL may be wrong.
        raise
    except covey.CoveyError as error:
        if error.is_transient:
            _read_errors.get([]).append(error)
        raise


def _repeat_in_outage(get: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(get)
    def repeat(result: Any, timeout: float | None = None, *arguments: Any, **options: Any) -> Any:
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        while True:
            errors: list[Exception] = []
            try:
                with _read_errors.set(errors):
                    return get(result, timeout, *arguments, **options)
            except covey.CoveyError as error:
                if error not in errors:
                    raise
                if time.monotonic() >= deadline:
                    raise ResultTimeout("The operation timed out.") from error
            time.sleep(min(RETRY_SECONDS, max(deadline - time.monotonic(), 0)))
            if timeout is not None:
                timeout = max(deadline - time.monotonic(), 0)

    return repeat
