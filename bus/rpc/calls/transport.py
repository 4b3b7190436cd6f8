"""The way of a call from `Client.call` to the broker and back.

On the event loop, that is `LoopTransport`. A thread of a blocking connection runs the same `Client.call`, but with a
transport that waits on a socket of its own: see `components/client/blocking/direct_calls.py`.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol

from covey.bus.messages import Kind
from covey.bus.rpc.services.execution import Execution, executions

from .batching import Outbox
from .pending_calls import PendingCalls

REQUEST = Kind.REQUEST  # Looking up an enum member costs as much as a function call.

type Call = Callable[..., Coroutine[Any, Any, Any]]
"""Makes a certain call. It takes the keyword `timeout`."""


class CallTransport(Protocol):
    """What a call needs from the place where it runs."""

    def execution(self) -> Execution | None:
        """Return the handler in which the caller runs, if any."""

    def send(
        self,
        destination: str,
        topic: str,
        item: bytes,
        cause: str,
        request_id: str,
        cluster: str,
        timeout: float,
        headers: dict[str, str],
    ) -> int:
        """Accept a request and return its id; raises Overloaded, TooLarge, UsageError. `expect` must follow at once."""

    def expect(self, call_id: int, timeout: float) -> Awaitable[Any]:
        """Return the result of a request. Awaiting it raises the call's error, or a plain TimeoutError."""

    def drop(self, call_id: int) -> None:
        """Forget a call that has ended without a result."""

    def call_wrapped(self, call: Call, wrap: Call, timeout: float) -> Awaitable[Any]:
        """Make a call that has middleware or `wait_for_ready`. `wrap` applies those, and needs the event loop."""

    def run_on_loop[T](self, operation: Callable[[], Coroutine[Any, Any, T]]) -> Awaitable[T]:
        """Run an operation that needs the event loop."""


class LoopTransport:
    """The `CallTransport` of the client's event loop, which batches requests and keeps many in flight."""

    def __init__(self, outbox: Outbox, calls: PendingCalls) -> None:
        self._outbox = outbox
        self._calls = calls
        # Methods that only delegate would slow down every call.
        self.expect = calls.expect
        self.drop = calls.drop

    def execution(self) -> Execution | None:
        return executions.get(asyncio.current_task()) if executions else None

    def send(
        self,
        destination: str,
        topic: str,
        item: bytes,
        cause: str,
        request_id: str,
        cluster: str,
        timeout: float,
        headers: dict[str, str],
    ) -> int:
        call_id = self._calls.next_id()
        self._outbox.add(REQUEST, destination, topic, item, call_id, cause, request_id, cluster, timeout, headers)
        return call_id

    def call_wrapped(self, call: Call, wrap: Call, timeout: float) -> Awaitable[Any]:
        return wrap(timeout=timeout)

    def run_on_loop[T](self, operation: Callable[[], Coroutine[Any, Any, T]]) -> Awaitable[T]:
        return operation()


class ThreadTransports(threading.local):
    """The transport of one client for each thread. A thread replaces `current` while it runs a call itself."""

    def __init__(self, default: CallTransport) -> None:
        self.current = default
