"""The broker's side: takes references from publishers, and gives each subscriber a reference or the bytes.

The broker maps nothing, and parses only its own copy of a body. So whatever a publisher does to its segment, it
achieves no more than by sending other bytes.
"""

import logging
import os
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.messages import SEGMENTS
from covey.bus.peers.endpoints import LocalClient
from covey.errors import Malformed

from .protocol import CLOSED, OFFER, SHARED_EVENT_ENVELOPE, Offer, Reference
from .segment import Segment

log = logging.getLogger(__name__)


class SharedBody:
    """An event's body in its slot, which is not reused while this object exists. As a buffer, it is a private copy."""

    __slots__ = ("__weakref__", "_copy", "_segment", "reference")

    def __init__(self, segment: Segment, reference: Reference) -> None:
        self.reference = reference
        self._segment: Segment | None = segment
        self._copy = b""

    def read(self) -> bytes:
        """Return the bytes. They are copied only once, so all who get them get the same."""
        if self._segment and not self._copy:
            self._copy = os.pread(self._segment.file.fileno(), self.reference.size, self.reference.offset)
        return self._copy

    def detach(self) -> None:
        """Keep the bytes without keeping the segment open."""
        self.read()
        self._segment = None

    def __getitem__(self, index: Any) -> Any:
        return self.read()[index]

    def __len__(self) -> int:
        return self.reference.size

    def __buffer__(self, flags: int) -> memoryview:
        return memoryview(self.read())

    def __del__(self) -> None:
        if self._segment:
            self._segment.release(self.reference.serial)


def read_if_shared(body: Any) -> Any:
    """Return a body in a form that holds no slot however long it is kept."""
    return body.read() if type(body) is SharedBody else body


class _Source:
    """A publisher's segment. `offered` has the subscribers that know of it.

    `readers` has those that have mapped it, each with the lowest serial that it may still get as a reference. The
    kernel does not count a holder's locks, so nobody must get a reference twice.
    """

    def __init__(self, segment: Segment, offer: Offer, uid: int) -> None:
        self.segment = segment
        self.offer = offer
        self.uid = uid
        self.next_serial = 0
        self.bodies: weakref.WeakSet[SharedBody] = weakref.WeakSet()
        self.offered: dict[int, LocalClient] = {}
        self.readers: dict[int, int] = {}


class Relay:
    """Knows the segments of the local clients, by their keys. `send_control(client, topic, body)` sends at once."""

    def __init__(self, send_control: Callable[[LocalClient, str, bytes], None]) -> None:
        self._send_control = send_control
        self._by_publisher: dict[int, _Source] = {}
        self._by_token: dict[bytes, _Source] = {}
        # For each subscriber, the bodies that it may not hold yet, with the messages that it must acknowledge first.
        self._unacknowledged: dict[int, deque[tuple[int, SharedBody]]] = {}

    def open(self, publisher: LocalClient, offer: Offer) -> None:
        """Open a publisher's segment. The publisher learns of success from the locks, and otherwise sends bytes."""
        key = publisher.connection.key
        if key in self._by_publisher or offer.token in self._by_token:
            return
        offer = Offer(offer.token, offer.descriptor, publisher.pid)
        try:
            segment = Segment.open(offer, publisher.uid)
        except OSError as error:
            log.debug("the large events of %s come through its socket: %s", publisher.name, error)
            return
        if segment.hold_all():
            self._by_publisher[key] = self._by_token[offer.token] = _Source(segment, offer, publisher.uid)

    def receive(self, key: int, reference: Reference) -> SharedBody:
        """Return the body of a client's event; raises Malformed."""
        source = self._by_publisher.get(key)
        if source is None or reference.token != source.offer.token or reference.serial < source.next_serial:
            raise Malformed("a reference is not to a new event in its sender's segment")
        source.next_serial = reference.serial + 1
        body = SharedBody(source.segment, reference)
        source.bodies.add(body)
        return body

    def add_reader(self, key: int, token: bytes) -> None:
        """Record that a subscriber has mapped a segment that it was offered."""
        source = self._by_token.get(token)
        if source and key in source.offered:
            source.readers.setdefault(key, 0)

    def prepare_message(self, subscriber: LocalClient, envelope: bytes, body: SharedBody) -> tuple[bytes, bytes]:
        """Return the message with an event for a subscriber, whose window has counted it."""
        key = subscriber.connection.key
        source = self._by_token.get(body.reference.token)
        if source is None or subscriber.uid != source.uid or SEGMENTS not in subscriber.accepts:
            return envelope, body.read()
        if key not in source.offered:
            source.offered[key] = subscriber
            self._send_control(subscriber, OFFER, codec.encode(source.offer))
        if key not in source.readers or body.reference.serial < source.readers[key]:
            return envelope, body.read()
        source.readers[key] = body.reference.serial + 1
        assert subscriber.window
        sent_messages, _ = subscriber.window.totals
        self._unacknowledged.setdefault(key, deque()).append((sent_messages, body))
        return SHARED_EVENT_ENVELOPE, msgspec.structs.replace(body.reference, envelope=envelope).encode()

    def release_acknowledged(self, subscriber: LocalClient) -> None:
        """Stop holding the slots whose references a subscriber has read. It holds them itself by now."""
        if waiting := self._unacknowledged.get(subscriber.connection.key):
            assert subscriber.window
            acknowledged = subscriber.window.totals[0] - subscriber.window.messages
            while waiting and waiting[0][0] <= acknowledged:
                waiting.popleft()

    def remove_client(self, key: int) -> None:
        """Release what was held for a client whose connection has ended, and close its segment."""
        self._unacknowledged.pop(key, None)
        for source in self._by_token.values():
            source.offered.pop(key, None)
            source.readers.pop(key, None)
        if key in self._by_publisher:
            self._close(self._by_publisher.pop(key))

    def close(self) -> None:
        """Close all segments."""
        for key in list(self._by_publisher):
            self.remove_client(key)

    def _close(self, source: _Source) -> None:
        token = source.offer.token
        del self._by_token[token]
        for key in source.readers.keys() & self._unacknowledged.keys():
            others = (entry for entry in self._unacknowledged[key] if entry[1].reference.token != token)
            self._unacknowledged[key] = deque(others)
        for body in source.bodies:  # These are the retained events.
            body.detach()
        for subscriber in source.offered.values():
            self._send_control(subscriber, CLOSED, token)
