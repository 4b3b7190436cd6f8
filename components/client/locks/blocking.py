"""The blocking forms of `covey.Lease` and `covey.Lock`. The connection's background thread renews them.

A thread cannot be cancelled. In the main thread, a loss interrupts the block as Ctrl-C does, through a signal handler
that raises. Other threads must call `check` or `sleep`.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from typing import Any, Self

from ....errors import ConnectionLost
from .client import Held, Lease, Lock

INTERRUPT = signal.SIGRTMIN + 7

_interruptible: list[SyncHeld] = []
"""The blocks that the main thread is in, outermost first."""


def _interrupt(*_: object) -> None:
    for block in _interruptible:
        if block.was_lost:
            _interruptible.remove(block)  # It is interrupted only once, so that its cleanup can run.
            block.check()


def _can_interrupt() -> bool:
    """Install the handler, unless this is not the main thread or the program uses the signal itself."""
    if threading.current_thread() is not threading.main_thread():
        return False
    if signal.getsignal(INTERRUPT) is signal.SIG_DFL:
        # The handler is never removed, because a late signal would end the process.
        signal.signal(INTERRUPT, _interrupt)
    return signal.getsignal(INTERRUPT) is _interrupt


class SyncHeld:
    """What blocking leases and locks have in common. Use them in a `with` statement."""

    def __init__(self, run: Callable[..., Any], held: Held, interrupt: bool) -> None:
        self._run, self._held, self._interrupts = run, held, interrupt
        self._lost = threading.Event()

    @property
    def held(self) -> bool:
        """Whether it may be relied on now."""
        return self._held.held

    @property
    def deadline(self) -> float:
        """When the holder gives up unless a renewal succeeds, on `covey.lease_clock`."""
        return self._held.deadline

    @property
    def expires(self) -> float:
        """The earliest time at which the registry lets the lease expire."""
        return self._held.expires

    @property
    def was_lost(self) -> bool:
        """Whether the background thread has noticed a loss."""
        return self._lost.is_set()

    def check(self) -> None:
        """Raise LeaseLost or LockLost unless it is held."""
        self._held.check()

    def sleep(self, seconds: float) -> None:
        """Sleep, but raise LeaseLost or LockLost as soon as it is lost."""
        self._lost.wait(seconds)
        self.check()

    def __enter__(self) -> Self:
        self._interrupts = self._interrupts and _can_interrupt()
        self._held.when_lost(self._on_loss)
        self._acquire()
        if self._interrupts:
            _interruptible.append(self)
        if self.was_lost:
            self.__exit__(None)
        return self

    def _acquire(self) -> None:
        """Wait until it is held. If a signal interrupts the wait just as it succeeds, release it again."""
        undo = AsyncExitStack()

        async def acquire() -> None:
            await self._held.acquire()
            undo.push_async_callback(self._held.release)

        try:
            self._run(acquire)
        except BaseException:
            with suppress(ConnectionLost):
                self._run(undo.aclose)
            raise

    def _on_loss(self) -> None:
        self._lost.set()
        if self in _interruptible and (main := threading.main_thread().ident):
            signal.pthread_kill(main, INTERRUPT)

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        with suppress(ValueError):
            _interruptible.remove(self)
        with suppress(ConnectionLost):
            self._run(self._held.release)
        if error_type is None and self.was_lost:
            self.check()


class SyncLease(SyncHeld):
    """The blocking form of `covey.Lease`."""

    _held: Lease

    @property
    def id(self) -> str:
        """The lease's id, for the `lease` argument of a put."""
        return self._held.id

    @property
    def ttl(self) -> float:
        """The time to live in seconds."""
        return self._held.ttl

    def put(self, key: str, value: Any) -> int:
        """Write a key that is deleted when the lease ends, and return its revision."""
        return int(self._run(self._held.put, key, value))


class SyncLock(SyncHeld):
    """The blocking form of `covey.Lock`."""

    _held: Lock

    @property
    def name(self) -> str:
        """The lock's name."""
        return self._held.name

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier holder."""
        return self._held.token

    @property
    def key(self) -> str:
        """The holder's registry key."""
        return self._held.key

    @property
    def guard(self) -> dict[str, Any]:
        """A comparison for `registry.txn` that is true only until the lock can pass to somebody else."""
        return self._held.guard

    @property
    def lease(self) -> SyncLease:
        """The lease that the lock is held under."""
        return SyncLease(self._run, self._held.lease, False)
