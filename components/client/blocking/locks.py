"""The blocking forms of `covey.Lease` and `covey.Lock`. The connection's background thread renews them.

A thread cannot be cancelled. In the main thread, a loss interrupts the block as Ctrl-C does, through a signal handler
that raises. Other threads must call `check` or `sleep`.
"""

import signal
import threading
from contextlib import AsyncExitStack, suppress
from typing import Any, Self

from covey.components.client.locks.client import Held, Lease, Lock
from covey.config.fields.quantity_text import DurationLike, to_seconds

from .loop_thread import LoopThread, threads_are_greenlets
from .methods import Forwarded, SyncForm, make_blocking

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
    if threads_are_greenlets():  # The handler would raise in whichever greenlet was running.
        return False
    if signal.getsignal(INTERRUPT) is signal.SIG_DFL:
        # The handler is never removed, because a late signal would end the process.
        signal.signal(INTERRUPT, _interrupt)
    return signal.getsignal(INTERRUPT) is _interrupt


class SyncHeld(SyncForm):
    """What blocking leases and locks have in common. Use them in `with`, or call `acquire` and `release`."""

    held = Forwarded[bool]()
    deadline = Forwarded[float]()
    expires = Forwarded[float]()
    lost = make_blocking(Held.lost)
    when_lost = make_blocking(Held.when_lost)
    release = make_blocking(Held.release)
    abandon = make_blocking(Held.abandon)

    def __init__(self, loop: LoopThread, held: Held, interrupt: bool) -> None:
        self._loop = loop
        self._held = held
        self._interrupts = interrupt
        self._lost = threading.Event()

    def _resolve(self) -> tuple[LoopThread, Held]:
        return self._loop, self._held

    @property
    def was_lost(self) -> bool:
        """Whether the background thread has noticed a loss."""
        return self._lost.is_set()

    def check(self) -> None:
        """Raise LeaseLost or LockLost unless it is held."""
        self._held.check()

    def sleep(self, seconds: DurationLike) -> None:
        """Sleep, but raise LeaseLost or LockLost as soon as it is lost."""
        self._lost.wait(to_seconds(seconds))
        self.check()

    def __enter__(self) -> Self:
        self._interrupts = self._interrupts and _can_interrupt()
        self.acquire()
        if self._interrupts:
            _interruptible.append(self)
        if self.was_lost:
            self.__exit__(None)
        return self

    def acquire(self) -> None:
        """Wait until it is held, and renew it in the background. Unlike `with`, a loss interrupts nothing."""
        self._held.when_lost(self._on_loss)
        undo = AsyncExitStack()  # A signal may interrupt the wait just as it succeeds.

        async def acquire() -> None:
            await self._held.acquire()
            undo.push_async_callback(self._held.release)

        try:
            self._loop.run(acquire)
        except BaseException:
            self._loop.clean_up(undo.aclose)
            raise

    def _on_loss(self) -> None:
        self._lost.set()
        if self in _interruptible and (main := threading.main_thread().ident):
            signal.pthread_kill(main, INTERRUPT)

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        with suppress(ValueError):
            _interruptible.remove(self)
        self._loop.clean_up(self._held.release)
        if error_type is None and self.was_lost:
            self.check()


class SyncLease(SyncHeld):
    """The blocking form of `covey.Lease`."""

    id = Forwarded[str]()
    ttl = Forwarded[float]()
    put = make_blocking(Lease.put)


class SyncLock(SyncHeld):
    """The blocking form of `covey.Lock`."""

    _held: Lock

    name = Forwarded[str]()
    token = Forwarded[int]()
    key = Forwarded[str]()
    guard = Forwarded[dict[str, Any]]()

    @property
    def lease(self) -> SyncLease:
        """The lease that the lock is held under."""
        return SyncLease(self._loop, self._held.lease, False)
