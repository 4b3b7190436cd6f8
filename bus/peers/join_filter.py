"""Filter and rate-limit requests on the join port, which admits any key. Pure: no I/O.

Each caller is renamed to `join-N@0`, and replies get its own name back. Numbers are never reused, so a late reply
cannot reach another caller. Requests for other than the join methods are counted and not answered.
"""

from collections.abc import Collection, Hashable

import msgspec
from covey.bus.messages import Envelope, Kind, Role, split_address
from covey.bus.transport.trust import RateLimit, rate_limit_key

MAX_CALLERS = 500
"""Callers that are remembered. The least recently active is evicted first."""

MAX_ITEMS = 10
"""Requests per message. Each counts towards the rate limit."""

MAX_TEXT_LENGTH = 255
"""Characters in each text field of an envelope."""


class JoinFilter:
    """Decide what passes the join port, in either direction."""

    def __init__(self, topics: Collection[str], limit: RateLimit | None = None) -> None:
        self.topics = frozenset(topics)
        self._limit = RateLimit() if limit is None else limit
        self._numbers: dict[tuple[Hashable, str], int] = {}  # Least recently active first.
        self._callers: dict[int, tuple[Hashable, str]] = {}
        self._last_number = 0

    def check_handshake(self, now: float, address: str) -> str:
        """Return "join_rate" if a handshake from this address exceeds the rate limit, otherwise ""."""
        return "" if self._limit.allow(now, rate_limit_key(address)) else "join_rate"

    def filter_request(
        self, now: float, connection: Hashable, key: str, address: str, envelope: Envelope
    ) -> Envelope | str:
        """Return the envelope to forward a request with, or the reason for refusing it: "join_rate" or "join_topic"."""
        cost = min(max(envelope.count, 1), MAX_ITEMS)
        if not self._limit.allow(now, rate_limit_key(address), cost):
            return "join_rate"
        texts = envelope.source, envelope.cluster, *(cluster for _kind, _topic, cluster, _timeout in envelope.abouts)
        if (
            envelope.kind is not Kind.REQUEST
            or not self.topics.issuperset(envelope.topics())
            or not self._destination_matches_topics(envelope)
            or not 1 <= envelope.count == len(envelope.ids) <= MAX_ITEMS
            or not all(envelope.ids)
            or max(map(len, (*texts, *envelope.causes, *envelope.request_ids))) > MAX_TEXT_LENGTH
            or envelope.compressed  # Small bodies are never compressed, so this one may be a decompression bomb.
        ):
            return "join_topic"
        source = f"join-{self._assign_number(connection, envelope.source)}@0"
        # The caller is not authenticated, so its headers must not reach the cluster.
        return msgspec.structs.replace(
            envelope, source=source, role=Role.LOOK, reading_role=Role.LOOK, uid=-1, key=key, headers=()
        )

    def route_reply(self, envelope: Envelope) -> tuple[Hashable, Envelope] | None:
        """Return the connection and envelope for a reply, or None if its caller was evicted."""
        name = envelope.destination.removeprefix("join-").removesuffix("@0")
        # No assigned number is this long, and `int` raises ValueError for a very long string of digits.
        caller = self._callers.get(int(name)) if name.isdecimal() and len(name) < 20 else None
        if caller is None:
            return None
        return caller[0], msgspec.structs.replace(envelope, destination=caller[1])

    @property
    def caller_count(self) -> int:
        """The number of remembered callers."""
        return len(self._numbers)

    def _assign_number(self, connection: Hashable, source: str) -> int:
        caller = (connection, source)
        number = self._numbers.pop(caller, 0)
        if not number:
            self._last_number += 1
            number = self._last_number
            self._callers[number] = caller
        self._numbers[caller] = number
        if len(self._numbers) > MAX_CALLERS:
            oldest = next(iter(self._numbers))
            del self._callers[self._numbers.pop(oldest)]
        return number

    @staticmethod
    def _destination_matches_topics(envelope: Envelope) -> bool:
        """Whether the destination is the service that the topics name."""
        try:
            service, node = split_address(envelope.destination)
        except ValueError:
            return False
        same_service = all(topic.startswith(f"{service}.") for topic in envelope.topics())
        return same_service and (not node or isinstance(node, str))
