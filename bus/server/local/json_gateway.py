"""Translate between plain REQ and PUB sockets, which use JSON, and the full bus protocol. See docs/reference/wire.md.

Each connection becomes an ordinary client of the router, so roles, limits, taps and redaction apply unchanged.
"""

import asyncio
import itertools
import logging
import time
from collections.abc import Callable
from typing import Annotated, Any

import msgspec
from covey.bus import codec
from covey.bus.headers import check_headers
from covey.bus.messages import HELLO, MAX_NAME_LENGTH, MAX_TIMEOUT_SECONDS, READ, WELCOME, Envelope, Hello, Kind
from covey.bus.rpc.calls.batching import MAX_TOPICS
from covey.bus.transport.flow_control import ACK_AFTER_BYTES, ACK_AFTER_MESSAGES
from covey.bus.values import json_forms
from covey.bus.values.arrays.packing import decode_as_lists
from covey.errors import CoveyError, Malformed, Overloaded, Timeout, TooLarge, UsageError, not_run

log = logging.getLogger(__name__)

MAX_VALUES = 500_000
"""Commas and opening brackets in one JSON text. The broker builds an object for each value, on its loop."""

MAX_PENDING = 1000
"""Requests in flight per connection. A REQ socket has one; a DEALER that uses the same frames may have more."""

USAGE = "send two frames: SERVICE.VERB or SERVICE.VERB@NODE, then a JSON object"


class _Options(msgspec.Struct, forbid_unknown_fields=True):
    timeout: Annotated[float, msgspec.Meta(gt=0, le=MAX_TIMEOUT_SECONDS)] = 10.0
    request_id: Annotated[str, msgspec.Meta(max_length=MAX_NAME_LENGTH)] = ""
    headers: dict[str, str] = {}


class _EventOptions(msgspec.Struct, forbid_unknown_fields=True):
    headers: dict[str, str] = {}


def is_request(frames: list[Any]) -> bool:
    """Whether a message has the prefix of a REQ socket: an optional request id, then an empty frame."""
    return bool(_reply_prefix(frames))


class JsonClient:
    """One REQ or PUB connection. `route` and `route_later` pass a message to the router; `reply` sends frames back."""

    def __init__(
        self,
        route: Callable[[bytes, bytes], None],
        route_later: Callable[[bytes, bytes], None],
        reply: Callable[[list[Any]], None],
        on_malformed: Callable[[str], None],
    ) -> None:
        self._route = route
        self._route_later = route_later
        self._reply = reply
        self._on_malformed = on_malformed
        self._ids = itertools.count(1)
        self._pending: dict[int, tuple[list[bytes], asyncio.TimerHandle]] = {}
        self._sequences: dict[str, tuple[int, int]] = {}  # The run and last sequence number, by topic.
        self._hello_sent = self._welcomed = self._warned = False
        self._read = self._reported = (0, 0)  # Messages and bytes.

    def request(self, frames: list[Any]) -> None:
        """Handle a request. Every request gets a reply, because a REQ socket cannot go on without one."""
        prefix = _reply_prefix(frames)
        if not prefix:
            self._on_malformed("frames")
            return
        number = next(self._ids)
        try:
            if len(self._pending) >= MAX_PENDING:
                raise Overloaded(f"{MAX_PENDING} requests are already in flight", "wait for their replies")
            envelope, body = _parse_request(number, frames[len(prefix) :])
        except CoveyError as error:
            self._reply([*prefix, *_error_frames(not_run(error))])
            return
        timeout_error = Timeout(
            f"no reply to '{envelope.topic}' within {envelope.budget:g} s", "the request may still take effect"
        )
        timer = asyncio.get_running_loop().call_later(
            envelope.budget, lambda: self._finish(number, _error_frames(timeout_error))
        )
        self._pending[number] = prefix, timer
        self._send(envelope, body)

    def publish(self, frames: list[Any]) -> None:
        """Handle an event. A PUB socket cannot receive, so errors are counted, and the first one is logged."""
        try:
            if len(frames) not in (2, 3):
                raise Malformed(f"expected 2 or 3 frames (topic, JSON value, options), got {len(frames)}")
            topic, body = _decode_name(frames[0]), codec.encode_item(_parse_json(frames[1]))
            headers = _checked_headers(_parse_json(frames[2], _EventOptions)) if len(frames) == 3 else ()
        except CoveyError as error:
            self._on_malformed("body" if len(frames) in (2, 3) else "frames")
            self._warn_once(error)
            return
        run, last_sequence = self._sequences.pop(topic, (time.time_ns() // 1000, 0))
        self._sequences[topic] = run, last_sequence + 1
        if len(self._sequences) > MAX_TOPICS:
            del self._sequences[next(iter(self._sequences))]
        self._send(Envelope(Kind.EVENT, topic=topic, sequence=last_sequence + 1, run=run, headers=headers), body)

    def put(self, frame: bytes, body: Any) -> None:
        """Handle a message from the router."""
        envelope = codec.decode_envelope(frame)
        self._welcomed |= envelope.kind is Kind.CONTROL and envelope.topic == WELCOME
        # The router's flow-control window for this client begins with the welcome.
        if self._welcomed:
            self._acknowledge(len(frame) + len(body))
        if envelope.ids:
            self._handle_response(envelope, body)
        elif envelope.kind is Kind.ERROR:
            error = codec.decode_error(body)
            self._warn_once(error)
            if envelope.topic == HELLO:
                self._hello_sent = False
                for number in list(self._pending):
                    self._finish(number, _error_frames(not_run(error)))

    def close(self) -> None:
        """Forget the requests in flight."""
        while self._pending:
            self._pending.popitem()[1][1].cancel()

    def _send(self, envelope: Envelope, body: bytes) -> None:
        if not self._hello_sent:
            self._hello_sent = True
            self._route(codec.encode_envelope(Envelope(Kind.CONTROL, topic=HELLO)), codec.encode(Hello()))
        self._route(codec.encode_envelope(envelope), body)

    def _handle_response(self, envelope: Envelope, body: Any) -> None:
        try:
            for item_envelope, item in codec.split_message(envelope, body):
                self._finish(item_envelope.ids[0], _reply_frames(item_envelope.kind, item))
        except Malformed as error:
            for number in envelope.ids:
                self._finish(number, _error_frames(error))

    def _finish(self, number: int, frames: list[bytes]) -> None:
        if number in self._pending:
            prefix, timer = self._pending.pop(number)
            timer.cancel()
            self._reply([*prefix, *frames])

    def _acknowledge(self, size: int) -> None:
        self._read = self._read[0] + 1, self._read[1] + size
        if (
            self._read[0] - self._reported[0] >= ACK_AFTER_MESSAGES
            or self._read[1] - self._reported[1] >= ACK_AFTER_BYTES
        ):
            self._reported = self._read
            # This runs while the broker is sending, so the acknowledgement is queued instead of entering the router.
            self._route_later(codec.encode_envelope(Envelope(Kind.CONTROL, self._read, topic=READ)), b"")

    def _warn_once(self, error: CoveyError) -> None:
        if not self._warned:
            self._warned = True
            log.warning("rejected a message from a plain ZeroMQ socket: %r", error.message)


def _reply_prefix(frames: list[Any]) -> list[bytes]:
    """Return the leading frames that a reply must repeat, or an empty list if this is not a REQ socket's message."""
    # A REQ socket sends an empty frame before the body. With ZMQ_REQ_CORRELATE, a request id precedes that frame.
    if len(frames) > 1 and not frames[0]:
        return frames[:1]
    return frames[:2] if len(frames) > 2 and not frames[1] and len(frames[0]) <= MAX_NAME_LENGTH else []


def _parse_request(number: int, frames: list[Any]) -> tuple[Envelope, bytes]:
    """Turn the frames `SERVICE.VERB[@NODE]`, arguments and options into a bus request. The last two are optional."""
    topic, separator, node = _decode_name(frames[0]).partition("@")
    service, _, verb = topic.rpartition(".")
    if not (service and verb) or (separator and not node):
        raise UsageError(f"'{topic}{separator}' is not SERVICE.VERB or SERVICE.VERB@NODE", USAGE)
    if len(frames) > 3:
        raise UsageError(f"a request has at most 3 frames, got {len(frames)}", USAGE)
    arguments = _parse_json(frames[1]) if len(frames) > 1 and frames[1] else {}
    if not isinstance(arguments, dict):
        raise UsageError("the arguments must be a JSON object", USAGE)
    options = _parse_json(frames[2], _Options) if len(frames) > 2 else _Options()
    envelope = Envelope(
        Kind.REQUEST,
        (number,),
        destination=f"{service}{separator}{node}",
        topic=topic,
        budget=options.timeout,
        request_ids=(options.request_id,) if options.request_id else (),
        headers=_checked_headers(options),
    )
    return envelope, json_forms.mark(codec.encode_item(arguments))


def _checked_headers(options: _Options | _EventOptions) -> tuple[dict[str, str], ...]:
    """Validate a client's headers, and return them as the value of `Envelope.headers`; raises TooLarge.

    The router checks headers too, but headers that are too large to encode in an envelope would never reach it.
    """
    if not options.headers:
        return ()
    check_headers(options.headers)
    return (options.headers,)


def _decode_name(frame: Any) -> str:
    try:
        # A character takes at most four bytes, so a longer frame need not be decoded.
        if len(frame) <= 4 * MAX_NAME_LENGTH and 0 < len(name := str(frame, "utf-8")) <= MAX_NAME_LENGTH:
            return name
    except UnicodeDecodeError:
        pass
    raise UsageError(f"the first frame must be a name of 1 to {MAX_NAME_LENGTH} characters in UTF-8")


def _parse_json(frame: Any, expected: Any = Any) -> Any:
    text = bytes(frame)
    if len(text) > MAX_VALUES and sum(map(text.count, b",[{")) > MAX_VALUES:
        raise TooLarge(f"the JSON text has more than {MAX_VALUES} commas and opening brackets", "send it in parts")
    try:
        return msgspec.json.decode(text, type=expected)
    except codec.DECODE_ERRORS as error:
        raise UsageError(f"invalid JSON: {error}") from None


def _reply_frames(kind: Kind, item: Any) -> list[bytes]:
    try:
        if kind is Kind.ERROR:
            return _error_frames(codec.decode_error(item))
        return [b"ok", msgspec.json.encode(codec.decode_body(item, decode=decode_as_lists))]
    except (TypeError, RecursionError) as error:
        return _error_frames(Malformed(f"the reply cannot be expressed in JSON: {error}"))


def _error_frames(error: CoveyError) -> list[bytes]:
    # The field is always present here, because many languages read a missing one as false.
    fields = codec.decode_body(codec.encode_error(error)) | {"may_have_run": error.may_have_run}
    return [b"error", msgspec.json.encode(fields)]
