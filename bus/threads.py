"""The policy for work that an event loop hands to threads. A test harness injects its own."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import NamedTuple


class ThreadPolicy(NamedTuple):
    """`waiting()` wraps a wait for a thread. An executor job that expects more work waits for `linger_seconds`.

    Threads measure durations with `clock`, because uvloop's own counts whole milliseconds and is not thread-safe.
    """

    waiting: Callable[[], AbstractContextManager[None]] = nullcontext
    linger_seconds: float = 0.25
    clock: Callable[[], float] = time.monotonic


_DEFAULT = ThreadPolicy()
thread_policy: ContextVar[ThreadPolicy] = ContextVar("thread_policy", default=_DEFAULT)
