"""Who calls whom: rates, errors and latency between bus clients, derived from tap records."""

from __future__ import annotations

import re
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Any

from ...bus.capture.record import Record

MAX_EDGES = 200
"""Pairs of caller and callee. Calls between further pairs are counted as `unmapped`."""

MAX_WAITING = 10_000
"""Requests whose responses are awaited."""

MAX_LATENCY_SAMPLES = 256
"""The most recent latencies of an edge, from which its percentiles are taken."""

_GENERATED = re.compile(r"^client-[0-9]+$")


@dataclass
class _Edge:
    calls: int = 0
    errors: int = 0
    seconds: Counter[int] = field(default_factory=Counter)
    latencies: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_LATENCY_SAMPLES))


class CallMap:
    """Counts each call once, however many brokers it passes. Clients of the same name on all nodes are merged."""

    def __init__(self, window: int | None = None) -> None:
        """Rates cover the last `window` seconds, or with None, everything."""
        self._window = window
        self._edges: dict[tuple[str, str], _Edge] = {}
        self._waiting: dict[tuple[int, str, int], tuple[float, _Edge]] = {}
        self._nodes: set[str] = set()
        self._first: float | None = None
        self._now = 0.0
        self._unmapped = 0

    def until(self, at: float) -> None:
        """Advance the time, so that rates fall while nothing is called."""
        self._first = at if self._first is None else min(self._first, at)
        self._now = max(self._now, at)

    def take(self, record: Record) -> None:
        """Count a message."""
        self.until(record.at)
        self._nodes.add(str(record.node))
        if record.kind == "request":
            self._request(record)
        elif record.kind in ("reply", "error") and (
            pending := self._waiting.pop((record.node, record.destination, record.id), None)
        ):
            start, edge = pending
            edge.latencies.append((record.at - start) * 1000)
            edge.errors += record.kind == "error"

    def _request(self, record: Record) -> None:
        origin = record.source.rpartition("@")[2]
        if origin != str(record.node) and origin in self._nodes:
            return  # It is counted at the caller's node.
        pair = _name(record.source), _name(record.destination)
        if pair not in self._edges and len(self._edges) >= MAX_EDGES:
            self._unmapped += 1
            return
        edge = self._edges.get(pair) or self._edges.setdefault(pair, _Edge())
        edge.calls += 1
        if self._window:
            edge.seconds[int(record.at)] += 1
        if record.id:
            self._waiting[record.node, record.source, record.id] = record.at, edge
            if len(self._waiting) > MAX_WAITING:
                del self._waiting[next(iter(self._waiting))]

    def expire(self) -> None:
        """Forget the counts that have left the window."""
        for edge in self._edges.values():
            for second in [counted for counted in edge.seconds if counted < self._now - (self._window or 0)]:
                del edge.seconds[second]

    def snapshot(self) -> dict[str, Any]:
        """Return `{edges, unmapped}`, with the busiest edges first."""
        self.expire()
        span = max(min(self._now - (self._first or 0.0), self._window or float("inf")), 1.0)
        edges = []
        for (caller, callee), edge in sorted(self._edges.items(), key=lambda item: (-item[1].calls, item[0])):
            ordered = sorted(edge.latencies)
            p50, p99 = (round(ordered[int(len(ordered) * part)], 3) if ordered else None for part in (0.5, 0.99))
            rate = (edge.seconds.total() if self._window else edge.calls) / span
            counts = {"calls": edge.calls, "errors": edge.errors, "rate": round(rate, 2)}
            edges.append({"from": caller, "to": callee, **counts, "p50_ms": p50, "p99_ms": p99})
        return {"edges": edges, "unmapped": self._unmapped}


def _name(address: str) -> str:
    return _GENERATED.sub("client", address.partition("@")[0])
