"""Forwards responses to their callers. Pure: no I/O.

A response is accepted only from the connection that got the request. `requests.py` explains `try_send`.
"""

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from itertools import zip_longest
from typing import Any

from covey.bus import codec
from covey.bus.capture.traffic_classes import TrafficClasses
from covey.bus.messages import (
    FIRST_RECEIPT_ID,
    Envelope,
    ErrorBody,
    ItemVariant,
    Kind,
)
from covey.bus.peers.endpoints import (
    Connection,
    Output,
    Pending,
    TrySend,
    count_malformed,
)
from covey.bus.streams import START_SUFFIX
from covey.bus.transport.compression import MAX_UNCOMPRESSED_BYTES, compress
from covey.bus.transport.counted_names import CountedNames
from covey.bus.transport.priorities import SMALL_BYTES, mixed_topic
from covey.errors import (
    Malformed,
    NoService,
    Overloaded,
    ServiceDied,
    TooLarge,
)

from .client_queues import admit_response
from .failures import Failures
from .held_responses import HeldResponses
from .latencies import Latencies
from .pending import PendingRequests
from .requests import Requests

MAX_ERROR_CODES, MAX_ERROR_CODE_LENGTH = 200, 60
"""Maximum number and length of error codes that get their own counter."""

UNFINISHED_CODES = frozenset({NoService.code, Overloaded.code, ServiceDied.code})
"""The errors with which a worker reports a request that it did not start, or did not finish before it stopped."""

# Looking up an enum member costs as much as a function call.
REPLY, ERROR = Kind.REPLY, Kind.ERROR


class Responses:
    """Matches responses with the pending requests, and records their latencies and errors."""

    def __init__(
        self,
        counters: Counter[str],
        pending: PendingRequests,
        requests: Requests,
        failures: Failures,
        latencies: Latencies,
        traffic_classes: TrafficClasses,
    ) -> None:
        self.held = HeldResponses(failures.replace_dropped_reply)
        self._traffic_classes = traffic_classes
        self._counters = counters
        self._pending = pending
        self._locator = requests.locator
        self._pools = requests.pools
        self._failures = failures
        self._latencies = latencies
        self._error_codes = CountedNames(MAX_ERROR_CODES, lambda code: False, self._forget_error_code)

    def sweep(self, now: float) -> None:
        """Forget the error codes that are no longer in use."""
        self._error_codes.sweep(now)

    def forward_from_link(
        self, connection: Connection, envelope: Envelope, body: Any, now: float, try_send: TrySend | None = None
    ) -> list[Output]:
        """Forward a response from another node, unless it declines a balanced request."""
        if not self._pools.remote_jobs:
            return self.forward(connection, envelope.source, envelope, body, now, try_send)
        is_for_caller = self._pools.handle_node_response(connection, envelope, body, now)
        outputs = self.forward(connection, envelope.source, envelope, body, now, try_send) if is_for_caller else []
        return outputs + self._pools.dispatch_all(now)

    def forward(
        self,
        connection: Connection,
        source: str,
        envelope: Envelope,
        body: Any,
        now: float,
        try_send: TrySend | None = None,
    ) -> list[Output]:
        """Forward a response message to its caller."""
        table = self._pending.by_source.get(envelope.destination)
        ids, count = envelope.ids, envelope.count
        if not table or not ids:
            self._count_unrouted(envelope, body)
            return []
        pending = table.get(ids[0])
        entries = [pending] if count == 1 else list(map(table.get, ids))
        if (
            pending is None
            or pending.target != connection
            or (count > 1 and not _have_same_endpoints(entries, pending))
        ):
            if count > 1:
                return self._forward_individually(connection, source, envelope, body, table, now)
            self._count_unrouted(envelope, body)
            return []
        if self._locator.copies and (bounced := self._locator.take_stale_request(pending, envelope, body)):
            self._pending.remove(envelope.destination, ids, pending.origin)
            return self._locator.route(bounced, now)
        if pending.origin is self._locator.endpoint:
            self._pending.remove(envelope.destination, ids, pending.origin)
            self._counters["replies"] += count
            return self._locator.handle_probe_responses(envelope, body, now)

        if envelope.request_ids or pending.topic.removesuffix(START_SUFFIX) in self._traffic_classes.of_programs:
            self._learn_traffic_classes(envelope, entries)
        if envelope.abouts or (count > 1 and len({entry.topic for entry in set(entries) if entry}) > 1):
            variants, variant_indexes = self._describe_mixed_batch(envelope, [entry for entry in entries if entry], now)
            topic = mixed_topic(pending.topic)
            outputs = self._send(pending, source, envelope, body, now, try_send, topic, variants, variant_indexes)
        else:
            outputs = self._send(pending, source, envelope, body, now, try_send, pending.topic)
            is_error = envelope.kind is ERROR
            self._latencies.record_response(pending.topic, now - pending.sent_at, count, is_error, pending.route)
        self._pending.remove(envelope.destination, ids, pending.origin)
        self._counters["replies"] += count
        if envelope.kind is ERROR:
            self._count_errors(envelope, body)
        return outputs

    def _learn_traffic_classes(self, envelope: Envelope, entries: list[Pending | None]) -> None:
        """Note the traffic classes of these calls' methods. A service can declare only its own."""
        for pending, mark in zip_longest(entries, envelope.request_ids):
            if pending is None or not pending.topic.startswith(f"{pending.destination.partition('@')[0]}."):
                continue
            topic = pending.topic.removesuffix(START_SUFFIX)
            if mark:
                self._traffic_classes.learn(topic, mark)
            elif envelope.kind is REPLY:  # An error may come from a broker, or precede the choice of a method.
                self._traffic_classes.learn_unmarked(topic)

    def _send(
        self,
        pending: Pending,
        source: str,
        envelope: Envelope,
        body: Any,
        now: float,
        try_send: TrySend | None,
        topic: str,
        variants: tuple[ItemVariant, ...] = (),
        variant_indexes: bytes = b"",
    ) -> list[Output]:
        """Forward responses to their caller. They share `topic`, or form a mixed batch with `variants`."""
        origin = pending.origin
        # A mixed batch counts as replies for flow control, even if it contains errors.
        kind = REPLY if variants else envelope.kind
        window, compressed = origin.window, envelope.compressed
        if window is None and not compressed and len(body) > MAX_UNCOMPRESSED_BYTES:
            body, compressed = compress(body)
        timeout = 0.0
        if window is None and envelope.count == 1 and len(body) > SMALL_BYTES:
            timeout = pending.expires_at - now  # A full link drops the response after this.
        response = Envelope(
            envelope.kind,
            envelope.ids,
            source,
            envelope.destination,
            topic,
            envelope.count,
            envelope.cluster,
            envelope.role,
            envelope.uid,
            timeout,
            0,
            compressed,
            False,
            envelope.causes,
            envelope.request_ids,
            "",
            0,
            variants,
            variant_indexes,
        )
        try:
            frame = codec.encode_envelope(response)
        except TooLarge as error:
            return self._failures.make_error(origin, envelope.ids, pending.source, topic, (), error)
        if window is not None and not admit_response(window, origin, topic, len(frame) + len(body)):
            return self.held.hold(origin, response, body, now)
        output = Output(origin.connection, kind, frame, body, topic)
        return [] if try_send and try_send(output) else [output]

    def _describe_mixed_batch(
        self, envelope: Envelope, entries: list[Pending], now: float
    ) -> tuple[tuple[ItemVariant, ...], bytes]:
        """Record the latencies of a mixed batch of responses, and return its `Envelope.abouts` and `Envelope.which`."""
        kinds = [envelope.abouts[index][0] for index in envelope.which] or [envelope.kind] * len(entries)
        variants: dict[ItemVariant, int] = {}
        variant_indexes = bytes(
            variants.setdefault((kind, pending.topic, "", 0.0), len(variants))
            for pending, kind in zip(entries, kinds, strict=True)
        )
        for (pending, kind), count in Counter(zip(entries, kinds, strict=True)).items():
            self._latencies.record_response(pending.topic, now - pending.sent_at, count, kind is ERROR, pending.route)
        return tuple(variants), variant_indexes

    def _forward_individually(
        self,
        connection: Connection,
        source: str,
        envelope: Envelope,
        body: Any,
        table: dict[int, Pending],
        now: float,
    ) -> list[Output]:
        """Split a batch of responses that has unknown ids or several callers, and forward each. This is rare."""
        try:
            items = list(codec.split_message(envelope, bytes(body)))
        except Malformed as malformed:
            count_malformed(self._counters, malformed)
            entries = [(number, table.get(number)) for number in envelope.ids]
            lost = [
                (envelope.destination, number)
                for number, pending in entries
                if pending and pending.target == connection
            ]
            error = malformed  # Python unbinds the exception's name at the end of this block.
            return self._failures.fail(lost, lambda _: error)
        return [
            output
            for item_envelope, item in items
            for output in self.forward(connection, source, item_envelope, bytes(item), now)
        ]

    def _count_unrouted(self, envelope: Envelope, body: Any) -> None:
        """Count responses for which no caller waits. Those about one-way requests and events are expected."""
        is_receipt = [number >= FIRST_RECEIPT_ID for number in envelope.ids]
        if envelope.kind is ERROR and (not envelope.ids or not envelope.destination or any(is_receipt)):
            self._count_errors(envelope, body)
        elif orphans := envelope.count - sum(is_receipt):
            self._counters["orphan_reply"] += orphans

    def _count_errors(self, envelope: Envelope, body: Any) -> None:
        """Count error responses by code. These are the only bodies that the broker decodes, and they are rare."""
        with suppress(Malformed):
            for item_envelope, item in codec.split_message(envelope, bytes(body)):
                if item_envelope.kind is not ERROR:
                    continue
                error = codec.decode_error_body(item)
                code = error.code
                # Only the service decodes a request, so this is how the broker learns that one was malformed.
                if code == Malformed.code:
                    count_malformed(self._counters, "deep" if error.details.get("kind") == "deep" else "body")
                if code in UNFINISHED_CODES and _was_lost_send(item_envelope, error):
                    self._counters["notes_dropped"] += 1
                code = code[:MAX_ERROR_CODE_LENGTH]
                if not self._error_codes.admit(code):
                    code = "other"
                self._counters[f"error {code}"] += 1

    def _forget_error_code(self, code: str) -> None:
        """Remove an error code's counter, and add its count to `error other`."""
        count = self._counters.pop(f"error {code}", 0)
        self._counters["error other"] += count


def _was_lost_send(response: Envelope, error: ErrorBody) -> bool:
    """Whether an error response stands for a lost one-way request.

    The error must be one of `UNFINISHED_CODES`, which say that the service was missing, overloaded or stopped.

    A worker of a shared service answers a one-way request under an id that the broker chose. Other services answer
    without an id, and their request is taken as lost only if the handler is known not to have run.
    """
    if response.ids:
        return response.is_one_way  # True if the broker chose the id.
    return error.may_have_run is False


def _have_same_endpoints(entries: Iterable[Pending | None], first: Pending) -> bool:
    """Whether all these requests have the same caller and target. A batch shares one entry, so the set is small."""
    return all(entry and entry.target == first.target and entry.origin is first.origin for entry in set(entries))
