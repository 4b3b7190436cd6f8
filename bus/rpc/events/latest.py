"""A subscription with `latest=True`, whose reader gets only the newest event of each topic.

The broker holds those events (`bus/server/events/held.py`), and each read *pulls* one. Other events arrive unasked:
retained ones, those for other subscriptions of the client, and the answer to a read that was given up. They replace
each other here, and are read first, each after a pull for a newer event of its topic.

The broker echoes a pull after its event. Whatever has waited in the socket arrives before that echo, and is skipped.
"""

import itertools

import msgspec
from covey.bus.messages import MAX_LATEST_BYTES, MAX_LATEST_TOPICS, Envelope, Pull, Subscribe
from covey.bus.rpc.timing.wakeups import Signal
from covey.errors import CoveyError

from .subscription import Event, QueuedMessage, Receiver, Subscriptions

ECHO_TIMEOUT_SECONDS = 1.0
"""How long an event that has arrived waits for a broker that does not say whether there is a newer one."""

_reader_numbers = itertools.count(1)


class LatestReceiver(Receiver):
    """Keeps at most one message for each topic, and counts as lost only a topic's newest event."""

    is_latest = True

    def __init__(self, owner: Subscriptions, spec: Subscribe) -> None:
        super().__init__(owner, spec)
        self._reader = next(_reader_numbers)
        self._newest: dict[str, QueuedMessage] = {}  # By topic, longest waiting first.
        self._pulls = self._echoes = 0
        self._echoed = Signal()

    @property
    def missed(self) -> int:
        """The number of events that did not decode, that middleware refused, or whose topic found no room."""
        return self._discarded

    @property
    def backlog(self) -> int:
        """The number of events that have arrived and wait to be read."""
        return len(self._newest)

    @property
    def missed_is_exact(self) -> bool:
        """True, because an outage only skips events."""
        return True

    async def read_next_message(self) -> Event:
        """Return the newest event of the topic that has waited longest."""
        if not self._confirmed.done() and not self._closed:
            await self.ready()
        while True:
            self._readable.clear()
            if not self._closed:
                self._pull()
                await self._wait_for_echo()
            if event := await self.read_arrived():
                return event
            if self._error:
                raise self._error
            if self._closed:
                raise StopAsyncIteration
            await self._readable.wait()
            if event := await self.read_arrived():
                return event

    async def read_arrived(self) -> Event | None:
        """Return the next event that has arrived, without asking for a newer one."""
        while self._unchecked or self._newest:
            if not self._unchecked:
                self._enqueue(self._newest.pop(next(iter(self._newest))))
                self._decode_next_message()
                for event in self._events:
                    return event
            elif accepted := await self._pass_middleware():
                return accepted
            self._readable.set()  # The pull that would have ended the reader's wait may have been used up.
        return None

    async def read_after_timeout(self) -> Event | None:
        """Return an event that has arrived, and pull the next. So a reader can poll faster than the broker answers."""
        event = await self.read_arrived()
        if event and not self._closed:
            self._pull_topic(self.spec.topic, waits=True)
        return event

    def _pull(self) -> None:
        if self._newest:
            self._pull_topic(next(iter(self._newest)), waits=False)
        else:
            self._pull_topic(self.spec.topic, waits=True)

    def _pull_topic(self, topic: str, *, waits: bool) -> None:
        if self._owner.can_pull:
            self._pulls += 1
            node = self.spec.node if self.peers is None else None
            self._owner.send_pull(Pull(self._reader, self._pulls, topic, node, waits))

    async def _wait_for_echo(self) -> None:
        number = self._pulls
        await self._echoed.until(lambda: self._echoes >= number or self._closed, ECHO_TIMEOUT_SECONDS)

    def _handle_echo(self, pull: Pull) -> None:
        if pull.reader == self._reader:
            self._echoes = max(self._echoes, pull.number)
            self._echoed.notify()

    def _note_reconnection(self) -> None:
        """Make a waiting reader pull again, because the new broker knows nothing of it."""
        self._echoes = self._pulls
        self._echoed.notify()
        self._readable.set()

    def _deliver(self, envelope: Envelope, body: bytes | memoryview) -> None:
        self._readable.set()  # Even a message that is skipped may have used up the reader's pull.
        # As of a retained event, only the last item counts, and a second copy is ignored.
        message = self._record_arrival(msgspec.structs.replace(envelope, welcome=True), body)
        if message is None or (envelope.welcome and self._order.has_newer(envelope)):
            return
        self._order.record(envelope)
        message.missed = 0
        message.is_retained = message.is_retained and envelope.welcome
        if skipped := self._newest.get(envelope.topic):
            self._queued_bytes -= skipped.size
        self._newest[envelope.topic] = message
        self._queued_bytes += message.size
        while len(self._newest) > MAX_LATEST_TOPICS or self._queued_bytes > MAX_LATEST_BYTES:
            self._queued_bytes -= self._newest.pop(next(iter(self._newest))).size
            self._discarded += 1
            self._owner.count_losses(dropped=1)

    def _end(self, error: CoveyError | None = None) -> None:
        super()._end(error)
        self._echoed.notify()
