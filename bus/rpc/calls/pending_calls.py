"""The calls that a client has in flight. Each has a future and completes exactly once."""

import asyncio
import itertools
import random
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.messages import Envelope, Kind
from covey.bus.rpc.timing.deadlines import Deadlines
from covey.bus.values.arrays.packing import decode_plain, unpack_extension
from covey.errors import ConnectionLost, CoveyError, Malformed, Overloaded

from .kept_replies import KeptReply, current_keeper

MAX_PENDING_CALLS = 15_000
"""Maximum calls in flight, chosen so that all responses fit into the broker's window."""


class PendingCalls:
    """Futures by request id. An expired call gets a plain TimeoutError; `on_undecodable` counts invalid responses.

    A client that only passes results on does not unpack their arrays. That would need numpy, or lose their dtypes.
    """

    def __init__(self, on_undecodable: Callable[[int], None] = lambda count: None, unpacks_arrays: bool = True) -> None:
        self.on_lost: Callable[[str], None] = lambda reason: None
        """Called when the broker will respond to no earlier call."""
        self._loop = asyncio.get_running_loop()
        self._on_undecodable = on_undecodable
        ext_hook = unpack_extension if unpacks_arrays else None
        self._decode_item = msgspec.msgpack.Decoder(ext_hook=ext_hook).decode
        self._decode_batch = msgspec.msgpack.Decoder(list[Any], ext_hook=ext_hook).decode
        self._futures: dict[int, asyncio.Future[Any]] = {}
        self._keepers: dict[int, KeptReply] = {}
        # A random start keeps a restarted client from accepting responses to its predecessor's calls.
        self._ids = itertools.count(random.randrange(1, 1 << 31))
        self._deadlines = Deadlines(self._loop, self._futures, self._on_expired)

    def __len__(self) -> int:
        return len(self._futures)

    def next_id(self) -> int:
        """Return a new request id; raises Overloaded. Any thread may call this."""
        if len(self._futures) >= MAX_PENDING_CALLS:
            raise Overloaded(f"{MAX_PENDING_CALLS} calls are already in flight", "reduce concurrency")
        return next(self._ids)

    def expect(self, call_id: int, timeout: float) -> asyncio.Future[Any]:
        """Return the future of a response. Call this after sending the request, and before the loop runs again."""
        future = self._futures[call_id] = self._loop.create_future()
        self._deadlines.add(call_id, timeout)
        if keeper := current_keeper.get():
            self._keepers[call_id] = keeper
            future.add_done_callback(lambda _: self._keepers.pop(call_id))
        return future

    def drop(self, call_id: int) -> None:
        """Abandon a call."""
        self._futures.pop(call_id, None)

    def handle_replies(self, envelope: Envelope, body: bytes | memoryview) -> None:
        """Complete calls with their results."""
        ids = envelope.ids
        try:
            data = codec.unpack_body(body, envelope.compressed)
            try:
                results = [_decode_result(data, self._decode_item)] if envelope.count == 1 else self._decode_batch(data)
            except codec.DECODE_ERRORS:
                for item_envelope, item in codec.split_message(envelope, body):  # Only the invalid ones must fail.
                    self.handle_replies(item_envelope, item)
                return
            if len(results) != len(ids):
                raise Malformed(f"{len(results)} responses to {len(ids)} requests")
        except Malformed as error:
            self.fail(ids, error)
            return
        if self._keepers:
            for call_id, result, item in zip(ids, results, codec.split_items(data, len(ids)), strict=True):
                if keeper := self._keepers.get(call_id):
                    keeper.offer(result, item)
        pop = self._futures.pop
        for call_id, result in zip(ids, results, strict=True):
            future = pop(call_id, None)
            if future is not None and not future.done():
                future.set_result(result)

    def handle_errors(self, envelope: Envelope, body: bytes | memoryview) -> None:
        """Complete calls with their errors."""
        try:
            items = codec.split_items(codec.unpack_body(body, envelope.compressed), len(envelope.ids))
        except Malformed as malformed:
            self.fail(envelope.ids, malformed)
            return
        for call_id, item in zip(envelope.ids, items, strict=True):
            try:
                self._fail(call_id, codec.decode_error(item))
            except Malformed as malformed:
                self.fail([call_id], malformed)

    def fail(self, ids: Sequence[int], error: Malformed) -> None:
        """Fail calls whose responses cannot be decoded."""
        self._on_undecodable(len(ids))
        for call_id in ids:
            self._fail(call_id, Malformed(error.message))

    def fail_all(self, reason: str) -> None:
        """Fail all calls with ConnectionLost."""
        self.on_lost(reason)
        for call_id in list(self._futures):
            self._fail(call_id, lost_call_error(reason))

    def close(self) -> None:
        """Fail all calls and cancel the timer."""
        self.fail_all("this connection was closed")
        self._deadlines.close()

    def _on_expired(self, call_id: int) -> None:
        future = self._futures.pop(call_id)
        if not future.done():
            future.set_exception(TimeoutError())

    def _fail(self, call_id: int, error: CoveyError) -> None:
        future = self._futures.pop(call_id, None)
        if future is not None and not future.done():
            future.set_exception(error)


def lost_call_error(reason: str) -> ConnectionLost:
    """Return the error of a call whose connection has ended."""
    return ConnectionLost(
        f"{reason} before the response arrived", "the request may have taken effect; check before retrying"
    )


def read_response(envelope: Envelope, body: bytes | memoryview, call_id: int) -> Any:
    """Return the result of one call from a message that has its response, or raise its error."""
    if envelope.count > 1:
        envelope, body = next(item for item in codec.split_message(envelope, body) if item[0].ids == (call_id,))
    data = codec.unpack_body(body, envelope.compressed)
    if envelope.kind is Kind.ERROR:
        raise codec.decode_error(data)
    result = _decode_result(data)
    if keeper := current_keeper.get():
        keeper.offer(result, data)
    return result


def _decode_result(data: bytes | memoryview, decode: Callable[[Any], Any] = decode_plain) -> Any:
    try:
        return decode(data)
    except codec.DECODE_ERRORS as error:
        raise Malformed(f"invalid response: {error}") from None
