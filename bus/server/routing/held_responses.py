"""Responses that wait in the broker because their connection's window is full. Pure: no I/O.

A request can be refused, but a response is the result of work that has been done. The windows stay small, because every
connection can fill its own. This space is shared by all of them, and absorbs a burst of large responses.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import msgspec
from covey.bus import codec
from covey.bus.messages import Envelope, Kind
from covey.bus.peers.endpoints import Endpoint, Output

MAX_BYTES = 128 * 1024 * 1024
MAX_BYTES_PER_CONNECTION = MAX_BYTES // 2

MAX_WAIT_SECONDS = 60.0
"""How long a response is held at most, so that a stopped client gives the space back."""


@dataclass(frozen=True, slots=True)
class _Response:
    envelope: Envelope
    body: bytes | memoryview
    held_at: float

    @property
    def size(self) -> int:
        """An upper bound of the encoded size."""
        return len(self.body) + codec.MAX_ENVELOPE_BYTES

    def has_expired(self, now: float) -> bool:
        """Whether the response has waited for `MAX_WAIT_SECONDS`, or for its caller's timeout if that is shorter.

        The timeout is in `budget`, which is set only in large responses to other nodes and is otherwise 0.
        """
        return now - self.held_at >= min(self.envelope.budget or MAX_WAIT_SECONDS, MAX_WAIT_SECONDS)

    def envelope_at(self, now: float) -> Envelope:
        """Return the response's envelope, with the time spent waiting here deducted from its timeout (`budget`)."""
        if not self.envelope.budget:
            return self.envelope
        return msgspec.structs.replace(self.envelope, budget=self.envelope.budget - (now - self.held_at))


@dataclass(slots=True)
class _Queue:
    responses: deque[_Response] = field(default_factory=deque)
    size: int = 0

    def pop(self) -> _Response:
        response = self.responses.popleft()
        self.size -= response.size
        return response


class HeldResponses:
    """The waiting responses of each connection. `replace` returns the error for a response that is dropped."""

    def __init__(self, replace: Callable[[Endpoint, Envelope], list[Output]]) -> None:
        self.queues: dict[Endpoint, _Queue] = {}
        self._replace = replace

    def hold(self, caller: Endpoint, envelope: Envelope, body: bytes | memoryview, now: float) -> list[Output]:
        """Keep a response for `release`, or return its error if there is no space."""
        response = _Response(envelope, body, now)
        queue = self.queues.get(caller) or _Queue()
        total_size = sum(each.size for each in self.queues.values())
        if response.size > min(MAX_BYTES - total_size, MAX_BYTES_PER_CONNECTION - queue.size):
            return self._replace(caller, envelope)
        queue.responses.append(response)
        queue.size += response.size
        self.queues[caller] = queue
        return []

    def withdraw(self, connection: Endpoint, caller: str, number: int) -> Envelope | None:
        """Drop the response to a cancelled call and return its envelope, if it waits here in a message of its own."""
        queue = self.queues.get(connection) or _Queue()
        for response in queue.responses:
            if response.envelope.ids == (number,) and response.envelope.destination == caller:
                queue.responses.remove(response)
                queue.size -= response.size
                return response.envelope
        return None

    def release(self, now: float, peer_has_capacity: Callable[[bytes, Kind, int], bool]) -> Iterator[Output]:
        """Yield the responses that fit now, and errors for those that have expired.

        Send each output before taking the next, because only sending changes what `peer_has_capacity` returns.
        """

        def fits(caller: Endpoint, size: int) -> bool:
            if caller.window is None:
                return peer_has_capacity(caller.connection.key, Kind.REPLY, size)
            return caller.window.has_capacity(Kind.REPLY, size)

        for caller, queue in list(self.queues.items()):
            while queue.responses and not caller.is_closed:
                if queue.responses[0].has_expired(now):
                    yield from self._replace(caller, queue.pop().envelope)
                elif fits(caller, queue.responses[0].size):
                    yield _make_output(caller, queue.pop(), now)
                else:
                    break
            if caller.is_closed or not queue.responses:
                self.queues.pop(caller, None)


def _make_output(caller: Endpoint, response: _Response, now: float) -> Output:
    frame = codec.encode_envelope(response.envelope_at(now))
    if caller.window is not None:
        caller.window.add(len(frame) + len(response.body))
    return Output(caller.connection, Kind.REPLY, frame, response.body, response.envelope.topic)
