"""A subscription with `latest=True`, whose reader gets only the newest event of each topic.

The broker holds those events (`bus/server/events/held.py`), and each read *pulls* one. Other events arrive unasked:
retained ones, those for other subscriptions of the client, and the answer to a read that was given up. They replace
each other here. So topics wait in two lines, and a pull names the first of this one. The broker decides whose turn it
is, and sends that topic's newer event. Both sides date a wait by the number of the last pull before it began.

The broker echoes a pull after its event. Whatever has waited in the socket arrives before that echo, and is skipped.
"""

import itertools
from collections import OrderedDict
from typing import NamedTuple

import msgspec
from covey.bus.messages import MAX_LATEST_BYTES, MAX_LATEST_TOPICS, Envelope, Pull, Subscribe
from covey.bus.rpc.timing.wakeups import Signal
from covey.errors import CoveyError

from .subscription import Event, QueuedMessage, Receiver, Subscriptions

ECHO_TIMEOUT_SECONDS = 1.0
"""How long an event that has arrived waits for a broker that does not say whether there is a newer one."""

POLL_ECHO_SECONDS = 0.2
"""How long a read that has reached its timeout still waits for the broker's answer."""

_reader_numbers = itertools.count(1)
_pull_numbers = itertools.count(1)


class _Waiting(NamedTuple):
    """A topic's newest message, and the number of the last echo before the topic began to wait."""

    message: QueuedMessage
    since: int


class LatestReceiver(Receiver):
    """Keeps at most one message for each topic, and counts as lost only a topic's newest event."""

    is_latest = True

    def __init__(self, owner: Subscriptions, spec: Subscribe) -> None:
        super().__init__(owner, spec)
        self._reader = next(_reader_numbers)
        self._newest: OrderedDict[str, _Waiting] = OrderedDict()  # By topic, in the order of their turns.
        self._unanswered: int | None = None  # The number of this reader's last pull, until its echo arrives.
        self._last_echo_number = 0  # For any reader of the connection.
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
        if self._is_starting:
            await self._wait_for_start()
        while True:
            self._readable.clear()
            if not self._closed:
                self._pull()
                await self._wait_for_echo(ECHO_TIMEOUT_SECONDS)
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
                self._enqueue(self._pop_next())
                self._decode_next_message()
                for event in self._events:
                    return event
            elif accepted := await self._pass_middleware():
                return accepted
            self._readable.set()  # The pull that would have ended the reader's wait may have been used up.
        return None

    async def read_after_timeout(self) -> Event | None:
        """Finish the read's pull, so that even a timeout of 0 yields the newest event."""
        if self._is_starting:
            return None
        await self._wait_for_echo(POLL_ECHO_SECONDS)
        return await self.read_arrived()

    def _pop_next(self) -> QueuedMessage:
        _, waiting = self._newest.popitem(last=False)
        return waiting.message

    def _pull(self) -> None:
        if not self._owner.can_pull:
            return
        self._unanswered = next(_pull_numbers)
        node = self.spec.node if self.peers is None else None
        pull = Pull(self._reader, self._unanswered, self.spec.topic, node)
        if self._newest:
            topic = next(iter(self._newest))
            pull = msgspec.structs.replace(pull, waits=False, turn=topic, since=self._newest[topic].since)
        self._owner.send_pull(pull)

    async def _wait_for_echo(self, seconds: float) -> None:
        await self._echoed.until(lambda: self._unanswered is None or self._closed, seconds)

    def _handle_echo(self, pull: Pull) -> None:
        self._last_echo_number = pull.number
        if pull.number == self._unanswered:
            self._unanswered = None
            if pull.turn in self._newest:
                self._newest.move_to_end(pull.turn, last=False)
            self._echoed.notify()

    def _note_reconnection(self) -> None:
        """Make a waiting reader pull again, because the new broker knows nothing of it."""
        self._unanswered = None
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
        since = self._last_echo_number
        if skipped := self._newest.get(envelope.topic):
            self._queued_bytes -= skipped.message.size
            since = skipped.since
        self._newest[envelope.topic] = _Waiting(message, since)
        self._queued_bytes += message.size
        while len(self._newest) > MAX_LATEST_TOPICS or self._queued_bytes > MAX_LATEST_BYTES:
            self._queued_bytes -= self._pop_next().size
            self._discarded += 1
            self._owner.count_losses(dropped=1)

    def _end(self, error: CoveyError | None = None) -> None:
        super()._end(error)
        self._echoed.notify()
