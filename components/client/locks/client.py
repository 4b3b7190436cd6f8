"""`covey.Lease` and `covey.Lock`: run their state machines on the bus, and cancel the block when they are lost."""

import asyncio
import contextlib
import logging
import os
from collections.abc import Callable
from contextvars import Context, copy_context
from functools import cached_property
from math import inf
from types import TracebackType
from typing import Any, Self

from covey.bus.lease_clock import lease_clock
from covey.bus.rpc.client import Client
from covey.bus.rpc.header_context import context_without_headers, housekeeping
from covey.bus.rpc.services.execution import run_cleanup, wait_within_deadline
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.bus.rpc.timing.wakeups import Timer
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.registry import RegistryMethods, call_registry
from covey.errors import BadArguments, CoveyError, LeaseLost, LockLost, UsageError

from .lease_machine import (
    FIRST_RETRY_SECONDS,
    RESEND_SECONDS,
    TRANSIENT_RETRY_SECONDS,
    WATCH_SECONDS,
    Call,
    CallResult,
    Enqueue,
    Grant,
    LeaseMachine,
    ListQueue,
    Outcome,
    Renew,
    WatchKeys,
    is_transient,
)
from .lock_machine import LockMachine
from .queue import LockHolder, holders
from .spare_leases import Spare, SpareLeases

log = logging.getLogger(__name__)

MAX_TIMER_SECONDS = 0.25
"""Longest timer in seconds. The event loop's clock stops while the host is suspended, but the lease's does not."""

RELEASE_TIMEOUT_SECONDS = 3.0
"""Seconds to try revoking a lease, which otherwise expires by itself."""

OnRenew = Callable[[float], object]


class Renewal:
    """Drives a `LeaseMachine` in the background of an event loop."""

    def __init__(
        self, bus: Client, machine: LeaseMachine, on_renew: OnRenew | None, active_renewals: set[Renewal]
    ) -> None:
        self.bus, self.machine = bus, machine
        self.started = False
        self.was_held = False
        self.skip_revoke = False
        self.is_reusable = not machine.adopted
        """Whether nothing but the lock's key can be attached to the lease, now or by a late request."""
        self.on_loss: list[Callable[[], object]] = []
        self.ended = asyncio.Event()
        self._held_or_ended = asyncio.Event()
        self._on_renew, self._reported_deadline = on_renew, -inf
        self._active_renewals = active_renewals
        self._cluster = ""
        self._retry = RetryDelay(FIRST_RETRY_SECONDS, RESEND_SECONDS)
        self._calls: set[asyncio.Task[None]] = set()
        self._timer = Timer(self.step)
        self._acquirer_context = Context()

    async def start(self, timeout: float) -> None:
        """Return once the lease is held. Raises the reason if that fails, or takes more than `timeout` seconds."""
        if self.started:
            raise UsageError("a lease or lock object can be acquired only once", "create a new one")
        self.started = True
        self._acquirer_context = copy_context()
        self._active_renewals.add(self)
        self.machine.give_up_at = lease_clock() + timeout
        try:
            self.step()
            await wait_within_deadline(self._held_or_ended)
            if not self.was_held:
                raise self.machine.error or UsageError("the lease or lock was released before it was acquired")
        except BaseException:
            # The previous holder of an adopted lease may still rely on it.
            self.skip_revoke = self.skip_revoke or self.machine.adopted
            await self.release()
            raise

    def step(self, event: CallResult | None = None) -> None:
        """Step the machine and perform its effects. Its timer and callbacks keep nobody's headers."""
        context_without_headers().run(self._step, event)

    def _step(self, event: CallResult | None) -> None:
        machine, now = self.machine, lease_clock()
        for call in machine.step(now, event):
            task = asyncio.create_task(self._perform(call), context=self._context_for(call))
            self._calls.add(task)
            task.add_done_callback(self._calls.discard)
        self._timer.cancel()
        if machine.state == "held":
            self.was_held = True
            self._held_or_ended.set()
            self._report_deadline()
        if machine.state != "ended":
            delay = MAX_TIMER_SECONDS if machine.deadline is None else min(machine.deadline - now, MAX_TIMER_SECONDS)
            self._timer.set(asyncio.get_running_loop().time() + delay)
        elif not self.ended.is_set():
            self._active_renewals.discard(self)
            for task in self._calls:
                task.cancel()
            self._held_or_ended.set()
            self.ended.set()
            for callback in self.on_loss if self.was_held and machine.error else ():
                callback()

    def _context_for(self, call: Call) -> Context:
        """Return the context variables with which to make a call to the registry.

        A call that acquires the lease or the lock has the program's headers and passes its middleware. Other calls,
        such as renewals, have no headers and skip middleware.
        """
        is_acquiring = isinstance(call, Grant | Enqueue)
        if is_acquiring:
            return self._acquirer_context.copy()
        with housekeeping():  # Inside this block, headers and middleware are off.
            return copy_context()

    def _report_deadline(self) -> None:
        if self._on_renew is not None and self.machine.valid_until > self._reported_deadline:
            self._reported_deadline = self.machine.valid_until
            try:
                self._on_renew(self._reported_deadline)
            except Exception as error:  # The code that enforces the deadline has not learned the new one.
                log.exception("on_renew failed")
                self.machine.end(CoveyError(f"on_renew raised {error!r}"))

    async def _perform(self, call: Call) -> None:
        result: Outcome
        try:
            result = await _send(self.registry(call.timeout), call)
        except CoveyError as error:
            result = error
            self.is_reusable = False
        if self.machine.state == "held" or not isinstance(result, CoveyError):
            self._retry.reset()  # A holder has little time to renew, so its retries have jitter but do not slow down.
        if isinstance(result, CoveyError):
            self.machine.retry_delay = self._retry.take()
        self.step(CallResult(call, result))

    def registry(self, timeout: float) -> RegistryMethods:
        """Return the registry of the lease's cluster. After a node move, its id could name somebody else's lease."""
        self._cluster = self._cluster or self.bus.node.cluster_id
        return call_registry(self.bus, timeout=timeout, cluster=self._cluster)

    def stop(self, error: CoveyError | None = None) -> None:
        """Stop renewing. A deadline that has already passed still counts as a loss."""
        if self.machine.state == "held":
            self.step()
        self.machine.end(error)
        self.step()

    async def release(self) -> None:
        """Stop renewing and revoke the lease. A lost one is left to expire, so that its holder keeps the margin."""
        self.stop()
        if self.skip_revoke or not self.machine.lease or (self.was_held and self.machine.error):
            return
        self.skip_revoke = True
        await run_cleanup(self._give_back())

    async def _give_back(self) -> None:
        await self._revoke()

    async def _revoke(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RELEASE_TIMEOUT_SECONDS):
                await self._revoke_with_retries()

    async def _revoke_with_retries(self) -> None:
        while not self.bus.closed:
            try:
                await self.registry(RELEASE_TIMEOUT_SECONDS).lease_revoke(lease=self.machine.lease)
                return
            except CoveyError as error:
                if not is_transient(error):
                    return
            await self._retry.wait()


class LockRenewal(Renewal):
    """Drives a `LockMachine`, which in a burst of locks gets the lease of its predecessor."""

    machine: LockMachine

    def __init__(
        self,
        bus: Client,
        machine: LockMachine,
        on_renew: OnRenew | None,
        active_renewals: set[Renewal],
        spares: SpareLeases,
    ) -> None:
        super().__init__(bus, machine, on_renew, active_renewals)
        self._spares = spares

    async def start(self, timeout: float) -> None:
        self.is_reusable &= self._spares.note_start()
        is_new = not (self.started or self.machine.adopted)
        if is_new and (spare := self._spares.take(self.bus.node.cluster_id, self.machine.ttl)):
            self._cluster = spare.cluster
            self.machine.reuse(spare.lease, spare.expires)
        await super().start(timeout)

    async def _give_back(self) -> None:
        machine = self.machine
        if self.is_reusable and self.was_held and machine.is_fresh(lease_clock()) and await self._delete_key():
            self._spares.note_release(Spare(self._cluster, machine.ttl, machine.lease, machine.expires, self._revoke))
        else:
            await self._revoke()
            self._spares.note_release(None)

    async def _delete_key(self) -> bool:
        try:
            await self.registry(RESEND_SECONDS).delete(key=self.machine.key)
        except CoveyError:
            return False
        return True


async def _send(registry: RegistryMethods, call: Call) -> Outcome:
    match call:
        case Grant():
            return await registry.lease_grant(ttl=call.ttl)
        case Renew():
            return await registry.lease_renew(lease=call.lease)
        case Enqueue():
            return await registry.enqueue(key=call.key, value=call.value, lease=call.lease)
        case ListQueue():
            return await registry.ls(prefix=call.prefix)
        case WatchKeys():
            return await registry.watch(prefix=call.keys, from_revision=call.from_revision, wait=WATCH_SECONDS)


class Held:
    """What leases and locks have in common. Use each once: with `async with`, or call `acquire` and `release`."""

    def __init__(self, renewal: Renewal) -> None:
        self._renewal = renewal
        self._machine = renewal.machine
        self._task: asyncio.Task[Any] | None = None
        self._cancelling = 0  # The task's pending cancellations when it entered the block.
        self._cancelled = False
        self._pid = os.getpid()

    @property
    def held(self) -> bool:
        """Whether it may be relied on now. This reads the clock, so it is right even if the event loop was blocked."""
        if self._pid != os.getpid():  # A forked child does not learn when its parent releases it.
            return False
        return self._machine.state == "held" and lease_clock() < self.deadline

    @property
    def deadline(self) -> float:
        """When the holder gives up unless a renewal succeeds, on `covey.lease_clock`."""
        return self._machine.valid_until

    @property
    def expires(self) -> float:
        """`deadline` plus the margin: the earliest time at which the registry lets the lease expire."""
        return self._machine.expires

    def check(self) -> None:
        """Raise LeaseLost or LockLost unless it is held."""
        if self._pid != os.getpid():
            raise self._loss_error("it stays with the process that has forked this one")
        if not self.held:
            error = self._machine.error if self._machine.state == "ended" else CoveyError("its deadline has passed")
            raise self._loss_error(error.message if error and self._renewal.was_held else "it is not held")

    def _loss_error(self, reason: str) -> LeaseLost:
        return LeaseLost(f"lease {self._machine.lease} was lost: {reason}")

    async def acquire(self) -> None:
        """Wait until it is held, and renew it in the background. Unlike `async with`, a loss cancels nothing."""
        await self._renewal.start(TRANSIENT_RETRY_SECONDS)

    def when_lost(self, callback: Callable[[], object]) -> None:
        """Call a function on the event loop when it is lost. A release is not a loss."""
        self._renewal.on_loss.append(callback)

    async def lost(self) -> None:
        """Wait until it is lost, released or abandoned."""
        await self._renewal.ended.wait()

    async def release(self) -> None:
        """Revoke the lease. If the registry is unreachable for 3 s, the lease is left to expire."""
        await self._renewal.release()

    async def abandon(self) -> None:
        """Stop renewing without revoking. The lease expires, unless another process adopts it with `lease=`."""
        self._renewal.stop()
        self._renewal.skip_revoke = True

    async def __aenter__(self) -> Self:
        await self.acquire()
        self.check()
        self._task = task = asyncio.current_task()
        self._cancelling = task.cancelling() if task else 0
        self.when_lost(self._cancel_block)
        return self

    def _cancel_block(self) -> None:
        if self._task is not None:
            self._cancelled = self._task.cancel()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        task, self._task = self._task, None
        if task is not None and self._cancelled:
            if kind is None:
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.sleep(0)  # The cancellation may not have been delivered yet.
            if task.uncancel() <= self._cancelling and kind is asyncio.CancelledError:
                kind = None
        await self.release()
        if kind is None and self._machine.error is not None:
            raise self._loss_error(self._machine.error.message) from None


class Lease(Held):
    """A lease that is renewed in the background. Its keys are deleted when it ends. Created by `Connection.lease`."""

    @property
    def id(self) -> str:
        """The lease's id, for the `lease` argument of a put."""
        return self._machine.lease

    @property
    def ttl(self) -> float:
        """The time to live in seconds."""
        return self._machine.ttl

    async def put(self, key: str, value: Any) -> int:
        """Write a key that is deleted when the lease ends, and return its revision."""
        self.check()
        written = await self._renewal.registry(TRANSIENT_RETRY_SECONDS).put(key=key, value=value, lease=self.id)
        return written.revision


class Lock(Held):
    """A fair, cluster-wide lock with a fencing token. Created by `Connection.lock`."""

    _machine: LockMachine

    def __init__(self, renewal: Renewal, wait: bool | float) -> None:
        super().__init__(renewal)
        if not isinstance(wait, int | float) or not wait >= 0:
            raise BadArguments(f"wait must be True, False or a number of seconds, not {wait!r}")
        self._wait = inf if wait is True else float(wait)

    @cached_property
    def lease(self) -> Lease:
        """The lock's lease. Keys attached to it are deleted when the lock is released or expires."""
        self._renewal.is_reusable = False
        return Lease(self._renewal)

    @property
    def name(self) -> str:
        """The lock's name."""
        return self._machine.name

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier holder. 0 until the lock is acquired."""
        return self._machine.token if self._renewal.was_held else 0

    @property
    def key(self) -> str:
        """The holder's registry key. Its `mod_revision` is the token."""
        return self._machine.key

    @property
    def guard(self) -> dict[str, Any]:
        """A comparison for `registry.txn` that is true only until the lock can pass to somebody else."""
        if not self.token:
            raise UsageError(f"lock {self.name!r} has not been acquired")
        return {"key": self.key, "mod_revision": self.token}

    async def acquire(self) -> None:
        """Wait for the lock and keep it in the background. Unlike `async with`, a loss cancels nothing."""
        self._machine.wait_until = lease_clock() + self._wait
        await self._renewal.start(max(self._wait, TRANSIENT_RETRY_SECONDS))

    def _loss_error(self, reason: str) -> LockLost:
        return LockLost(f"lock {self.name!r} was lost: {reason}", name=self.name, token=self.token)


def describe_contender(bus: Client, value: Any) -> dict[str, Any]:
    """Return what this process stores in its key of a lock's queue."""
    return {"node": bus.node.name, "pid": os.getpid(), "value": value}


async def read_holders(bus: Client, prefix: str) -> list[LockHolder]:
    """Return the holders of the locks under a registry prefix."""
    return holders(await read_prefix(bus, prefix))
