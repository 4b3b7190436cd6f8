"""Holds up a blocking connection's thread, or its whole node."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import covey
from covey import testing

PATIENCE = 60


@contextmanager
def held(bus: covey.SyncConnection, then: Callable[[], object] = lambda: None) -> Iterator[threading.Event]:
    """Block the connection's thread until the block ends or the event is set, so that messages stay in the queue."""
    is_held, released = threading.Event(), threading.Event()

    def hold() -> None:
        is_held.set()
        released.wait(PATIENCE)
        then()

    bus._loop.call_soon(hold)
    assert is_held.wait(PATIENCE)
    try:
        yield released
    finally:
        released.set()


@contextmanager
def stopped(node: testing.Node) -> Iterator[None]:
    pids = list(node.processes())
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
