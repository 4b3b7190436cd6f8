"""The streams that one client provides: confirms their starts, and passes the readers' calls to them by token."""

import asyncio
import math
import os
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.messages import Envelope, Kind, Welcome
from covey.bus.rpc.calls.batching import Outbox
from covey.bus.rpc.services.execution import Execution, executions
from covey.bus.rpc.services.request_dispatch import RequestDispatcher
from covey.bus.streams import CLOSE, PROVIDER_PREFIX, PULL, RENEW, SILENCE_SECONDS, STARTED, Started, StreamCall
from covey.errors import (
    BadArguments,
    Cancelled,
    ConnectionLost,
    CoveyError,
    NoVerb,
    ServiceDied,
    UsageError,
    declined,
)

from .producer import Offload, Producer

SWEEP_SECONDS = 1.0
"""Seconds between a stream's checks for a pull that has waited long enough, and for a silent reader."""

Task = asyncio.Future[Any]

_call_decoder = msgspec.msgpack.Decoder(StreamCall)


class _Stream(msgspec.Struct, frozen=True):
    """A stream whose start was confirmed. `task` handles its request, including the middleware."""

    producer: Producer
    task: Task


class ProvidedStreams:
    """The streams whose requests `dispatcher` runs."""

    def __init__(self, outbox: Outbox, dispatcher: RequestDispatcher) -> None:
        self.welcome: Welcome | None = None
        """The broker's last welcome, which has this client's address."""
        self._outbox = outbox
        self._dispatcher = dispatcher
        self._streams: dict[str, _Stream] = {}  # By token.
        self._open_generators: dict[Producer, str] = {}  # The service of each. A generator can outlast its token.

    async def run(self, offload: Offload | None, create_generator: Callable[..., Any], *arguments: Any) -> Any:
        """Handle a request that starts a stream, until the stream ends. A plain generator runs through `offload`."""
        task = asyncio.current_task()
        found = self._dispatcher.find_request_of(task) if task else None
        if task is None or found is None:
            raise Cancelled("the request has ended before its stream started")
        request, index, verb = found
        if request.is_one_way:
            raise declined(UsageError("a one-way request cannot start a stream", "use bus.stream"))
        assert self.welcome is not None  # The broker routes requests only to a client that it has welcomed.
        execution = executions.setdefault(task, Execution(math.inf))
        stream = _Stream(Producer(request, execution, self._respond, verb.limit_result), task)
        confirm_start = partial(self._confirm_start, stream, request, request.ids[index], self.welcome)
        return await stream.producer.run(create_generator(*arguments), offload, confirm_start)

    def handle(self, envelope: Envelope, body: bytes | memoryview) -> None:
        """Handle a message with calls of readers; raises Malformed. The token is their only permission."""
        for call, item in codec.split_message(envelope, body):
            try:
                self._handle_call(call, item)
            except CoveyError as error:
                self._respond(call, error)

    def break_all(self) -> None:
        """End all streams, because the broker no longer knows their requests."""
        for stream in list(self._streams.values()):
            stream.producer.stop(ConnectionLost("the stream's provider lost the connection to its broker"))

    async def close(self, service: str) -> None:
        """End the streams of a service that has stopped, and wait a limited time for its generators to clean up."""
        producers = [producer for producer, name in self._open_generators.items() if name == service]
        for producer in producers:
            producer.stop(_stopped_error())
        if producers:
            await asyncio.wait([producer.closed for producer in producers])

    def _confirm_start(self, stream: _Stream, request: Envelope, call_id: int, welcome: Welcome) -> None:
        execution = executions.get(stream.task)
        if execution is None:
            raise Cancelled("the request has ended before its stream started")
        execution.deadline = math.inf  # The caller's timeout limits only the start.
        token = os.urandom(16).hex()  # `secrets` would slow down the start of every command.
        self._streams[token] = stream
        self._open_generators[stream.producer] = request.destination.partition("@")[0]
        stream.producer.closed.add_done_callback(lambda _: self._open_generators.pop(stream.producer))
        stream.producer.outflow.renew(asyncio.get_running_loop().time())  # It may have waited for a thread.
        stream.task.add_done_callback(partial(self._on_done, stream.producer, request))
        started = Started(token, PROVIDER_PREFIX + welcome.name, welcome.node.number)
        self._outbox.add_control(STARTED, codec.encode(started), (call_id,), request.source)
        self._outbox.flush()
        self._sweep(token)

    def _on_done(self, producer: Producer, request: Envelope, task: Task) -> None:
        """Give the reader the outcome of the request, as the middleware has left it."""
        error: CoveyError | None = None
        if task.cancelled() or task.exception():
            error = _stopped_error()
        elif isinstance(task.result(), CoveyError):
            error = self._dispatcher.error_for_caller(request, task.result())
        producer.outflow.finish(error)
        producer.advance()

    def _sweep(self, token: str) -> None:
        """Check a stream's timers until its reader has the outcome, or is gone."""
        loop = asyncio.get_running_loop()
        producer = self._streams[token].producer
        producer.stop_if_abandoned()
        producer.advance()
        if producer.outflow.is_over or producer.outflow.is_abandoned(loop.time()):
            del self._streams[token]
        else:
            loop.call_later(SWEEP_SECONDS, self._sweep, token)

    def _handle_call(self, call: Envelope, item: Any) -> None:
        try:
            arguments = _call_decoder.decode(item)
        except codec.DECODE_ERRORS:
            raise BadArguments("a stream's methods take `token`, a string, and `position`, an integer") from None
        stream = self._streams.get(arguments.token)
        if stream is None:
            hint = f"a stream is closed if its reader is silent for {SILENCE_SECONDS:g} s, as when its loop is blocked"
            raise Cancelled("the provider no longer has this stream", hint)
        producer = stream.producer
        now = asyncio.get_running_loop().time()
        method = call.topic.rpartition(".")[2]
        if method == PULL and call.ids:
            producer.outflow.pull(call, arguments.position, now)
            producer.advance()
        elif method == RENEW:
            producer.outflow.renew(now)
            self._respond(call, None)
        elif method == CLOSE:
            producer.stop_for_reader()
            stream.task.add_done_callback(lambda _: self._respond(call, None))
        else:
            raise NoVerb(f"a stream has no verb '{method}'", f"available verbs: {PULL}, {RENEW}, {CLOSE}")

    def _respond(self, call: Envelope, result: Any) -> None:
        if not call.ids:
            return
        if isinstance(result, CoveyError):
            self._outbox.add(Kind.ERROR, call.source, call.topic, codec.encode_error(result), call.ids[0])
        else:
            self._outbox.add(Kind.REPLY, call.source, call.topic, codec.encode(result), call.ids[0])
        self._outbox.flush()  # The generator's next step may keep the loop for a long time.


def _stopped_error() -> ServiceDied:
    return ServiceDied("the stream's provider stopped before the end")
