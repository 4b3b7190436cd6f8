"""Which queue gets which events. Pure: no I/O."""

from collections.abc import Iterator, KeysView
from itertools import takewhile

from .records import Subscription


class Subscriptions:
    """All subscriptions, indexed both ways, and the changes that have yet to be stored."""

    def __init__(self) -> None:
        self._queues_by_pattern: dict[str, set[str]] = {}
        self._patterns_by_queue: dict[str, set[str]] = {}
        self._changes: dict[Subscription, bool] = {}

    @property
    def patterns(self) -> KeysView[str]:
        """The topics and patterns to which any queue has subscribed."""
        return self._queues_by_pattern.keys()

    def of_queue(self, queue: str) -> list[str]:
        """Return the topics and patterns to which a queue has subscribed."""
        return sorted(self._patterns_by_queue.get(queue, ()))

    def count_by_queue(self) -> dict[str, int]:
        """Return how many subscriptions each queue has."""
        return {queue: len(patterns) for queue, patterns in self._patterns_by_queue.items()}

    def find_queues(self, topic: str) -> list[str]:
        """Return the queues that get the events of a topic, each once, even if several of its patterns match."""
        return sorted({queue for each in matching_patterns(topic) for queue in self._queues_by_pattern.get(each, ())})

    def find_queues_by_pattern(self, topic: str, pattern: str) -> list[str]:
        """Return the queues whose first pattern that matches a topic is this one, so that each gets an event once."""
        earlier = takewhile(lambda each: each != pattern, matching_patterns(topic))
        served = {queue for each in earlier for queue in self._queues_by_pattern.get(each, ())}
        return sorted(self._queues_by_pattern.get(pattern, set()) - served)

    def take_changes(self) -> dict[Subscription, bool]:
        """Return whether each subscription that has changed since the last call exists, for the caller to store."""
        changes = self._changes
        self._changes = {}
        return changes

    def load(self, queue: str, pattern: str) -> None:
        """Add a subscription without counting it as a change."""
        self._queues_by_pattern.setdefault(pattern, set()).add(queue)
        self._patterns_by_queue.setdefault(queue, set()).add(pattern)

    def add(self, queue: str, pattern: str) -> None:
        """Add a subscription."""
        self.load(queue, pattern)
        self._changes[queue, pattern] = True

    def remove(self, queue: str, pattern: str) -> None:
        """Remove a subscription that exists."""
        _remove_from_index(self._queues_by_pattern, pattern, queue)
        _remove_from_index(self._patterns_by_queue, queue, pattern)
        self._changes[queue, pattern] = False


def _remove_from_index(index: dict[str, set[str]], key: str, member: str) -> None:
    index[key].remove(member)
    if not index[key]:
        del index[key]


def matching_patterns(topic: str) -> Iterator[str]:
    """Yield the patterns that match a topic. For `a.b`, they are `a.b`, `*` and `a.*`."""
    yield topic
    prefix = ""
    for segment in topic.split("."):
        yield f"{prefix}*"
        prefix += f"{segment}."
