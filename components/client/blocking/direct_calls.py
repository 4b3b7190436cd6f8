"""Lets a blocking call stay on the calling thread, which saves two changes of thread.

The thread borrows one of the connection's call sockets, and runs the asyncio client's own coroutine. That suspends only
to wait for a response, and the thread then waits on the socket. Whatever needs the event loop runs there as before:
middleware, gevent, a connection that is down or behind, and a call for which no socket is free.
"""

import weakref
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from functools import partial
from time import monotonic
from types import coroutine as awaitable_generator
from typing import Any, cast

import zmq
from covey.bus import codec
from covey.bus.messages import Kind
from covey.bus.rpc.calls.batching import encode_single
from covey.bus.rpc.calls.pending_calls import lost_call_error, read_response
from covey.bus.rpc.one_way import can_prepare
from covey.bus.rpc.services.execution import Execution, thread_execution
from covey.bus.transport import call_socket
from covey.bus.transport.call_socket import CallSocket
from covey.bus.transport.ipc import IpcConnection
from covey.components.client.connection import Connection

from .loop_thread import LoopThread, threads_are_greenlets

CHECK_SECONDS = 0.1
"""Seconds between a waiting thread's checks whether the connection has ended."""

CROWDED_SECONDS = 0.25
"""For how long all calls go through the loop after the sockets have run out. It combines those of many threads."""


class SocketTransport:
    """The `CallTransport` of a thread that runs one operation of a connection, and waits on a call socket."""

    can_wrap = False

    def __init__(self, loop: LoopThread, bus: Connection, connection: IpcConnection) -> None:
        self.socket = CallSocket(connection.open_dealer(), connection.channel)
        weakref.finalize(self, self.socket.close).atexit = False  # An interrupt can keep it from being given back.
        self.loss = ""
        """Why the broker will not respond, once the connection has ended."""
        self.is_waiting = False
        """Whether a request may have been sent, and its response has not been received."""
        self.has_timed_out = False
        self._loop = loop
        self._bus = bus
        self._connection = connection
        self.next_id = bus._calls.next_id
        self.call_id = 0
        self._request = b"", b""
        self._response: tuple[bytes, Any, int] | None = None

    def run[T](self, operation: Callable[[Connection], Coroutine[Any, Any, T]]) -> T:
        """Run an operation that awaits only calls. What a signal handler raises during a wait does not enter it."""
        coroutine = operation(self._bus)
        transports = self._bus._transports
        previous = transports.current  # A signal handler's call may have interrupted another.
        try:
            transports.current = self
            while True:
                self._exchange(coroutine.send(None))
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            transports.current = previous
            coroutine.close()

    def _exchange(self, timeout: float) -> None:
        deadline = monotonic() + timeout
        self._response = None
        self.is_waiting = True
        self.socket.send(*self._request, self._connection.sent_bytes, self.call_id)
        self._request = b"", b""
        while self._response is None:
            self.has_timed_out = not timeout > 0
            if self.loss or self.has_timed_out:
                return
            self._response = self.socket.receive(min(timeout, CHECK_SECONDS))
            timeout = deadline - monotonic()
        self.is_waiting = False
        while not (self._connection.has_handled(self._response[2]) or self.loss) and monotonic() < deadline:
            self._loop.wait_for_turn()

    def execution(self) -> Execution | None:
        return thread_execution.get()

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
    ) -> None:
        """Prepare a request, which `run` sends when the call awaits its response."""
        self._bus._outbox.check(destination, topic, cluster, cause, request_id)
        envelope = encode_single(kind, destination, topic, call_id, cause, request_id, cluster, timeout, headers)
        self._request = envelope, item
        self.call_id = call_id

    @awaitable_generator
    def expect(self, call_id: int, timeout: float) -> Generator[float, None, Any]:
        """Have `run` send the request, and return its result."""
        yield timeout
        response, self._response = self._response, None
        if response is None:
            raise lost_call_error(self.loss) if self.loss else TimeoutError()
        return read_response(codec.decode_envelope(response[0]), response[1], call_id)

    def drop(self, call_id: int) -> None:
        """Do nothing, since `is_waiting` says whether the call was abandoned."""

    async def run_on_loop[T](self, operation: Callable[[], Coroutine[Any, Any, T]]) -> T:
        result: T = self._loop.run(operation)
        return result


class DirectCalls:
    """The call sockets of an open connection. The loop opens one whenever a thread has found none."""

    def __init__(self, loop: LoopThread, bus: Connection) -> None:
        self._loop = loop
        self._bus = bus
        self._transports: weakref.WeakSet[SocketTransport] = weakref.WeakSet()  # Only the loop adds and removes them.
        self._free: deque[SocketTransport] = deque()
        self._crowded_until = 0.0
        bus._calls.on_lost = self._end_all

    def run[T](self, operation: Callable[[Connection], Coroutine[Any, Any, T]], may_need_loop: bool = False) -> T:
        """Run an operation on this thread if that is possible. It awaits only calls, unless it `may_need_loop`."""
        transport = self._borrow()
        if transport is None:
            call = partial(operation, self._bus)
            needs_task = may_need_loop or self._bus.middleware or self._bus.waits_for_ready
            return cast(T, self._loop.run(call)) if needs_task else self._loop.run_call(call)
        try:
            return transport.run(operation)
        finally:
            if transport.is_waiting:
                transport.socket.close()
                self._loop.call_soon(partial(self._detach, transport))
            else:
                self._give_back(transport)

    def _borrow(self) -> SocketTransport | None:
        if monotonic() < self._crowded_until:
            return None
        self._loop.check_usable()
        # A callback that the loop has yet to run may have earlier messages of this thread.
        if self._loop.has_callbacks or not can_prepare(self._bus) or threads_are_greenlets():
            return None
        try:
            transport = self._free.pop()
        except IndexError:
            if len(self._transports) >= call_socket.MAX_SOCKETS:
                self._crowded_until = monotonic() + CROWDED_SECONDS
            else:
                self._loop.call_soon(self._open)
            return None
        if transport.socket.is_attached():
            return transport
        self._give_back(transport)
        return None

    def _give_back(self, transport: SocketTransport) -> None:
        if transport.socket.name:
            self._free.append(transport)
        else:  # It must not hide the attached ones.
            self._free.appendleft(transport)
        if transport.loss:
            self._close_free()

    def _open(self) -> None:
        connection = self._bus._outbox.connection
        is_needed = not self._free and len(self._transports) < call_socket.MAX_SOCKETS and not self._bus.closed
        if is_needed and isinstance(connection, IpcConnection) and connection.channel:
            with suppress(zmq.ZMQError):  # The process may be out of descriptors.
                transport = SocketTransport(self._loop, self._bus, connection)
                self._transports.add(transport)
                self._free.appendleft(transport)

    def _detach(self, transport: SocketTransport) -> None:
        """Tell the broker that a thread has stopped waiting. Unlike a timeout, an interrupt cancels the call."""
        self._transports.discard(transport)
        if not transport.loss:
            self._bus._outbox.connection.put(call_socket.DETACH_ENVELOPE, transport.socket.name)
            if not transport.has_timed_out:
                self._bus._send_cancel(transport.call_id)

    def _end_all(self, reason: str) -> None:
        """End the waits, and close the free sockets. The others are closed when they are given back."""
        for transport in self._transports:
            transport.loss = reason
        self._transports.clear()
        self._close_free()

    def _close_free(self) -> None:
        with suppress(IndexError):
            for _ in range(len(self._free)):
                transport = self._free.popleft()
                if transport.loss:
                    transport.socket.close()
                else:
                    self._give_back(transport)
