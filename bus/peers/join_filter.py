"""Filter and rate-limit requests on the join port, which admits any key. Pure: no I/O.

Each caller is renamed to `join-N@0`, and replies get its own name back. Numbers are never reused, so a late reply
cannot reach another caller. Requests for other than the join methods are counted and not answered.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable

import msgspec

from ..messages import Header, Kind, Role, split_address
from ..transport.trust import RateLimit, rate_limit_key

MOST_ASKERS = 500
"""Callers that are remembered. The least recently active is evicted first."""

MOST_ITEMS = 10
"""Requests per message. Each counts towards the rate limit."""

LONGEST_TEXT = 255
"""Characters in each text field of a header."""


class JoinFilter:
    """Decide what passes the join port, in either direction."""

    def __init__(self, topics: Collection[str], limit: RateLimit | None = None) -> None:
        self.topics = frozenset(topics)
        self._limit = RateLimit() if limit is None else limit
        self._askers: dict[tuple[Hashable, str], int] = {}  # longest quiet first
        self._names: dict[int, tuple[Hashable, str]] = {}
        self._last = 0

    def knock(self, now: float, address: str) -> str:
        """Return why a handshake from this address is refused now: "" or "join_rate"."""
        return "" if self._limit.allow(now, rate_limit_key(address)) else "join_rate"

    def let(self, now: float, connection: Hashable, key: str, address: str, header: Header) -> Header | str:
        """Return the header with which a message goes on, or why it does not: "join_rate" or "join_topic"."""
        cost = min(max(header.count, 1), MOST_ITEMS)
        if not self._limit.allow(now, rate_limit_key(address), cost):
            return "join_rate"
        texts = header.source, header.cluster, *(about[2] for about in header.abouts)
        if (
            header.kind is not Kind.REQUEST
            or not self.topics.issuperset(header.topics())
            or not self._meant(header)
            or not 1 <= header.count == len(header.ids) <= MOST_ITEMS
            or not all(header.ids)
            or max(map(len, (*texts, *header.causes, *header.request_ids))) > LONGEST_TEXT
            or header.compressed  # small bodies never are; a small one that unpacks to a large one is an attack
        ):
            return "join_topic"
        source = f"join-{self._number(connection, header.source)}@0"
        return msgspec.structs.replace(header, source=source, role=Role.LOOK, uid=-1, key=key)

    def back(self, header: Header) -> tuple[Hashable, Header] | None:
        """Return the connection and header for a reply, or None if its caller was evicted."""
        name = header.destination.removeprefix("join-").removesuffix("@0")
        asker = self._names.get(int(name)) if name.isdecimal() and len(name) < 20 else None
        if asker is None:
            return None
        return asker[0], msgspec.structs.replace(header, destination=asker[1])

    @property
    def askers(self) -> int:
        """The number of remembered callers."""
        return len(self._askers)

    def _number(self, connection: Hashable, source: str) -> int:
        asker = (connection, source)
        number = self._askers.pop(asker, 0)
        if not number:
            self._last += 1
            number = self._last
            self._names[number] = asker
        self._askers[asker] = number
        if len(self._askers) > MOST_ASKERS:
            oldest = next(iter(self._askers))
            del self._names[self._askers.pop(oldest)]
        return number

    @staticmethod
    def _meant(header: Header) -> bool:
        """Whether the destination is the service that the topics name."""
        try:
            service, where = split_address(header.destination)
        except ValueError:
            return False
        named = all(topic.startswith(f"{service}.") for topic in header.topics())
        return named and (not where or isinstance(where, str))
