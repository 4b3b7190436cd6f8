"""The way of a call from `Client.call` to the broker and back.

On the event loop, that is `LoopTransport`. A thread of a blocking connection runs the same `Client.call`, but with a
transport that waits on a socket of its own: see `components/client/blocking/direct_calls.py`.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from typing import Any, Protocol

from covey.bus.messages import Kind

from .calls.batching import Outbox
from .calls.pending_calls import PendingCalls
from .services.execution import Execution, executions


class CallTransport(Hashable, Protocol):
    """What a call needs from the place where it runs."""

    can_wrap: bool
    """Whether middleware and the waiting of `wait_for_ready` can run here."""

    def execution(self) -> Execution | None:
        """Return the handler in which the caller runs, if any."""

    def next_id(self) -> int:
        """Return a new request id; raises Overloaded."""

    def add(
        self,
        kind: Kind,
        destination: str,
        topic: str,
        item: bytes,
        call_id: int,
        cause: str,
        request_id: str,
        cluster: str,
        timeout: float,
        headers: dict[str, str],
        /,
    ) -> None:
        """Accept a request; raises Overloaded, TooLarge, UsageError. `expect` must follow at once."""

    def expect(self, call_id: int, timeout: float) -> Awaitable[Any]:
        """Return the result of a request. Awaiting it raises the call's error, or a plain TimeoutError."""

    def drop(self, call_id: int) -> None:
        """Forget a call that has ended without a result."""

    def run_on_loop[T](self, operation: Callable[[], Coroutine[Any, Any, T]]) -> Awaitable[T]:
        """Run an operation that needs the event loop."""


class LoopTransport:
    """The `CallTransport` of the client's event loop, which batches requests and keeps many in flight."""

    can_wrap = True

    def __init__(self, outbox: Outbox, calls: PendingCalls) -> None:
        # Methods that only delegate would slow down every call.
        self.next_id = calls.next_id
        self.add = outbox.add
        self.expect = calls.expect
        self.drop = calls.drop

    def execution(self) -> Execution | None:
        return executions.get(asyncio.current_task()) if executions else None

    def run_on_loop[T](self, operation: Callable[[], Coroutine[Any, Any, T]]) -> Awaitable[T]:
        return operation()


class ThreadTransports(threading.local):
    """The transport of one client for each thread. A thread replaces `current` while it runs a call itself."""

    def __init__(self, default: CallTransport) -> None:
        self.current = default
