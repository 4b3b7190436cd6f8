"""What the queues store besides their jobs and subscriptions. Pure: no I/O."""

import covey
from covey.components.interfaces.queue import LEASE_SECONDS

from .subscriptions import matching_patterns

MAX_KNOWN_PATTERNS = 10_000


class Notes:
    """Texts by name, and the changes that have yet to be stored under their `kind`."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self.texts: dict[str, str] = {}
        self._changes: dict[str, str | None] = {}

    def take_changes(self) -> dict[str, str | None]:
        """Return the notes that have changed since the last call, for the caller to store. None marks a deleted one."""
        changes = self._changes
        self._changes = {}
        return changes

    def discard(self, name: str) -> None:
        """Delete a note, if it exists."""
        if self.texts.pop(name, None) is not None:
            self._changes[name] = None

    def set(self, name: str, text: str) -> None:
        """Add or replace a note."""
        if self.texts.get(name) != text:
            self.texts[name] = text
            self._changes[name] = text


class KnownPatterns(Notes):
    """The topics and patterns to which any queue has ever subscribed. Their texts are empty."""

    def covers(self, topic: str) -> bool:
        """Return whether a known pattern matches a topic, or all that a pattern matches."""
        return any(pattern in self.texts for pattern in matching_patterns(topic))

    def add(self, pattern: str) -> None:
        """Remember a pattern. At the limit, every topic becomes known, since forgetting one would break publishers."""
        if not self.covers(pattern):
            self.set(pattern if len(self.texts) < MAX_KNOWN_PATTERNS else "*", "")


class Owners(Notes):
    """The *owner* of each queue that has one: the name of the only program whose workers may claim it.

    It is stored, so that no other program can slip in while the workers look for a new dispatcher.
    """

    def __init__(self) -> None:
        super().__init__("owners")
        self._expiries: dict[str, float] = {}

    def check(self, queue: str, owner: str) -> None:
        """Raise Refused if a queue has another owner."""
        current = self.texts.get(queue, owner)
        if current != owner:
            message = f"the queue '{queue}' belongs to '{current}', which is running"
            hint = f"give '{owner}' a queue of its own; after a rename, first stop every copy of '{current}'"
            raise covey.Refused(message, hint, owner=current, expiry=self._expiry(queue))

    def renew(self, queue: str, owner: str, uptime: float) -> None:
        """Give a queue to an owner for the time of a lease."""
        self.set(queue, owner)
        self._expiries[queue] = uptime + LEASE_SECONDS

    def expire(self, uptime: float) -> None:
        """Free the queues whose owners have been silent for the time of a lease."""
        for queue in [queue for queue in self.texts if self._expiry(queue) <= uptime]:
            self.discard(queue)

    def discard(self, name: str) -> None:
        """Free a queue."""
        super().discard(name)
        self._expiries.pop(name, None)

    def _expiry(self, queue: str) -> float:
        return self._expiries.get(queue, LEASE_SECONDS)  # An owner that was loaded has a whole lease.
