"""The error responses that a broker makes itself, for requests that it refuses or loses. Pure: no I/O."""

from collections import Counter
from collections.abc import Callable, Iterable

from covey.bus import codec
from covey.bus.messages import (
    MAX_NAME_LENGTH,
    Envelope,
    Kind,
    Role,
)
from covey.bus.peers.endpoints import (
    Endpoint,
    LocalClient,
    Output,
    Pending,
    Route,
    broker_message,
)
from covey.bus.streams import is_stream
from covey.errors import (
    CoveyError,
    Overloaded,
    Timeout,
    not_run,
)

from .directory import Directory
from .jobs import PoolJob
from .latencies import Latencies
from .locator import Locator
from .pending import PendingRequests

MAX_TRACE_IDS_LENGTH = 3000
"""Maximum total length of trace ids in a broker error, so that its envelope fits."""


class Failures:
    """Fails requests, and counts them."""

    def __init__(
        self, counters: Counter[str], directory: Directory, pending: PendingRequests, latencies: Latencies
    ) -> None:
        self._counters = counters
        self._directory = directory
        self._pending = pending
        self._latencies = latencies
        self.locator: Locator | None = None
        """Gets the errors of the broker's own requests, which have no connection."""
        self.on_error: Callable[[Envelope, bytes], None] = lambda envelope, body: None
        """Called with each error response that is sent."""
        self.on_lost_sends: Callable[[int, str, str], None] = lambda count, topic, reason: None
        """Called when one-way requests of users are dropped."""

    def reject(self, origin: Endpoint, source: str, envelope: Envelope, error: CoveyError) -> list[Output]:
        """Fail the requests of a message that no handler has seen. One-way requests are only counted."""
        ids, causes = envelope.ids, envelope.causes
        if envelope.abouts:
            if len(causes) > 1:
                causes = tuple(cause for cause, number in zip(causes, ids, strict=True) if number)
            ids = tuple(filter(None, ids))
        role = origin.role if isinstance(origin, LocalClient) else envelope.role
        self.record_lost_sends(envelope.count - len(ids), role, envelope.topic, error.message)
        if not ids:
            return []
        self._counters["requests_overloaded" if isinstance(error, Overloaded) else "no_target"] += len(ids)
        return self.make_error(origin, ids, source, envelope.topic[:MAX_NAME_LENGTH], causes, not_run(error))

    def reject_job(self, job: PoolJob, error: CoveyError) -> list[Output]:
        """Fail a request that was not sent."""
        if error.details.get("busy"):  # Declining an offer is normal traffic, and not counted as a loss.
            envelope = job.envelope
            return self.make_error(
                job.origin, envelope.ids, job.source, envelope.topic, envelope.causes, not_run(error)
            )
        return self.reject(job.origin, job.source, job.envelope, error)

    def fail(self, requests: Iterable[tuple[str, int]], make_error: Callable[[Pending], CoveyError]) -> list[Output]:
        """Fail pending requests, with one error message per batch."""
        failed: dict[Pending, list[int]] = {}
        for source, number in requests:
            failed.setdefault(self._pending.pop(source, number), []).append(number)
        outputs: list[Output] = []
        for pending, ids in failed.items():
            self._counters["requests_failed"] += len(ids)
            self._latencies.record_unanswered(pending.topic, len(ids), pending.route)
            error = make_error(pending)
            outputs += self.make_error(pending.origin, tuple(ids), pending.source, pending.topic, pending.causes, error)
        return outputs

    def record_expired(
        self, source: str, ids: tuple[int, ...], topic: str, causes: tuple[str, ...], route: Route
    ) -> None:
        """Count a request that has timed out. Its caller reports that itself, and gets no response.

        A tap cannot tell a stream that never started from one that is open, so that gets an error for the taps alone.
        """
        self._counters["expired"] += 1
        self._latencies.record_unanswered(topic, 1, route)
        if ids and is_stream(topic):
            envelope = Envelope(Kind.ERROR, ids, f"bus@{self._directory.node.number}", source, topic, causes=causes)
            self.on_error(envelope, codec.encode_error(Timeout("the stream did not start within its timeout")))

    def replace_dropped_reply(self, origin: Endpoint, response: Envelope) -> list[Output]:
        """Return the error that replaces a response which can be neither sent nor held."""
        self._counters["replies_refused"] += response.count
        hint = "the request may have taken effect; request less data at once"
        error = Overloaded("response dropped: this client's receive queue is full", hint)
        if origin.window is None:
            error = Overloaded(f"response dropped: the link from {self._directory.own_label} is full", hint)
        return self.make_error(origin, response.ids, response.destination, response.topic, response.causes, error)

    def record_lost_sends(self, count: int, role: int, topic: str, reason: str) -> None:
        """Count dropped one-way requests, and report them if a user sent them. Components tolerate such losses."""
        self._counters["notes_dropped"] += count  # The counters call a one-way request a note.
        if count and role != Role.COMPONENT:
            self.on_lost_sends(count, topic, reason)

    def make_error(
        self,
        endpoint: Endpoint,
        ids: tuple[int, ...],
        destination: str,
        topic: str,
        causes: tuple[str, ...],
        error: CoveyError,
    ) -> list[Output]:
        """Return a broker-generated error response for each of the requests."""
        count = max(len(ids), 1)
        source = f"bus@{self._directory.node.number}"
        if sum(map(len, causes)) > MAX_TRACE_IDS_LENGTH:
            causes = ()
        envelope = Envelope(Kind.ERROR, ids, source, destination, topic, count, causes=causes)
        body = codec.join_items([codec.encode_error(error, error.may_have_run)] * count)
        if self.locator and endpoint is self.locator.endpoint:
            return self.locator.handle_probe_responses(envelope, body)
        self.on_error(envelope, body)
        return broker_message(endpoint, envelope, body)
