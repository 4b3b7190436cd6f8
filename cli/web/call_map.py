"""Who calls whom: rates, errors and latency between processes, derived from tap records.

An *edge* has the statistics of the calls from one caller to one service.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from ...bus.capture.record import Record
from ..tap.model.open_requests import OpenRequests, latency_ms
from ..tap.model.processes import ANONYMOUS, Processes, service_of
from ..tap.model.routine import is_expected, is_open_ended, is_routine

MAX_EDGES = 200
"""Pairs of caller and service. Calls between further pairs are counted as `unmapped`, until some are idle."""

MAX_UNNAMED_EDGES = 1000
"""Edges of anonymous callers that are kept apart, because a later response may show them to be providers."""

MAX_LATENCY_SAMPLES = 256
"""The most recent latencies of an edge, from which its percentiles are taken."""

Pair = tuple[str, str]


@dataclass
class _Edge:
    calls: int = 0
    errors: int = 0
    recent_calls: Counter[int] = field(default_factory=Counter)
    """The number of calls in each second of the window over which rates are computed."""
    latencies: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_LATENCY_SAMPLES))

    def add(self, other: _Edge) -> None:
        self.calls += other.calls
        self.errors += other.errors
        self.recent_calls.update(other.recent_calls)
        self.latencies.extend(other.latencies)


class CallMap:
    """Counts each call once, however many brokers it passes. Processes of the same name on all nodes are merged."""

    def __init__(self, window: int | None = None) -> None:
        """Rates cover the last `window` seconds, or with None, everything."""
        self.processes = Processes()
        self._window = window
        self._open_requests = OpenRequests(self.processes)
        self._edges: dict[Pair, _Edge] = {}  # By the caller's name and the service.
        self._unnamed_edges: dict[Pair, _Edge] = {}  # By the calling client and the service.
        self._pairs: set[Pair] = set()
        self._nodes: set[str] = set()
        self._first: float | None = None
        self._now = 0.0
        self._unmapped = 0

    def until(self, at: float) -> None:
        """Advance the time, so that rates fall while nothing is called."""
        self._first = at if self._first is None else min(self._first, at)
        self._now = max(self._now, at)

    def take(self, record: Record, hides_routine: bool = False) -> float | None:
        """Count a message. For a response whose request was seen, return the latency in milliseconds.

        With `hides_routine`, a routine call counts only once it has failed.
        """
        self.until(record.at)
        self._nodes.add(str(record.node))
        is_hidden = hides_routine and is_routine(record)
        request = self._open_requests.take(record)
        if request is None:
            if record.kind == "request" and not is_hidden and self._is_counted(record):
                self._count_request(record)
            return None
        if not is_hidden and self._is_counted(request):
            if hides_routine and is_routine(request):
                self._count_request(request)
            self._count_response(request, record)
        return latency_ms(request, record)

    def _count_request(self, request: Record) -> None:
        """Count a request on the edge from its caller to its service, or as unmapped if the map is full."""
        if edge := self._edge(request):
            edge.calls += 1
            if self._window:
                edge.recent_calls[int(request.at)] += 1
        else:
            self._unmapped += 1

    def _count_response(self, request: Record, response: Record) -> None:
        """Add a response to its request's edge: any unexpected error, and the latency unless it is open-ended."""
        if edge := self._edge(request):
            edge.errors += response.kind == "error" and not is_expected(response)
            if not is_open_ended(request.topic):
                edge.latencies.append(latency_ms(request, response))

    def _is_counted(self, request: Record) -> bool:
        """Whether this sighting of a request counts. That of the caller's node does, if that node is tapped."""
        origin = request.source.rpartition("@")[2]
        return origin == str(request.node) or origin not in self._nodes

    def _edge(self, request: Record) -> _Edge | None:
        """Return the edge of a request, or None if the map is full."""
        name, service = pair = self.processes.name(request.source), service_of(request)
        if pair not in self._pairs and len(self._pairs) >= MAX_EDGES:
            return None
        self._pairs.add(pair)
        if name != ANONYMOUS:
            return _edge_of(self._edges, pair)
        if len(self._unnamed_edges) > MAX_UNNAMED_EDGES:
            client, oldest = key = next(iter(self._unnamed_edges))
            _edge_of(self._edges, (self.processes.name(client), oldest)).add(self._unnamed_edges.pop(key))
        return _edge_of(self._unnamed_edges, (request.source, service))

    def snapshot(self) -> dict[str, Any]:
        """Return `{edges, unmapped}`, with the busiest edges first."""
        merged: dict[Pair, _Edge] = {}
        self._merge_into(merged, self._edges, str)
        self._merge_into(merged, self._unnamed_edges, self.processes.name)
        span = max(min(self._now - (self._first or 0.0), self._window or float("inf")), 1.0)
        edges = []
        for (caller, callee), edge in sorted(merged.items(), key=lambda item: (-item[1].calls, item[0])):
            ordered = sorted(edge.latencies)
            p50, p99 = (ordered[int(len(ordered) * part)] if ordered else None for part in (0.5, 0.99))
            rate = (edge.recent_calls.total() if self._window else edge.calls) / span
            counts = {"calls": edge.calls, "errors": edge.errors, "rate": round(rate, 2)}
            edges.append({"from": caller, "to": callee, **counts, "p50_ms": p50, "p99_ms": p99})
        if self._window and len(self._pairs) >= MAX_EDGES:
            self._forget_idle_edges()
        return {"edges": edges, "unmapped": self._unmapped}

    def _forget_idle_edges(self) -> None:
        """Drop the edges without a recent call, to make room for new ones."""
        self._edges = {pair: edge for pair, edge in self._edges.items() if edge.recent_calls}
        self._unnamed_edges = {pair: edge for pair, edge in self._unnamed_edges.items() if edge.recent_calls}
        # `_pairs` is counted against MAX_EDGES. All anonymous callers of a service count as one pair.
        self._pairs = {*self._edges, *((ANONYMOUS, service) for _, service in self._unnamed_edges)}

    def _merge_into(self, merged: dict[Pair, _Edge], edges: dict[Pair, _Edge], name: Callable[[str], str]) -> None:
        """Add edges under the names of their processes, and forget the counts that have left the window."""
        for (caller, service), edge in edges.items():
            for second in [counted for counted in edge.recent_calls if counted < self._now - (self._window or 0)]:
                del edge.recent_calls[second]
            _edge_of(merged, (name(caller), self.processes.provider_name(service))).add(edge)


def _edge_of(edges: dict[Pair, _Edge], pair: Pair) -> _Edge:
    return edges.get(pair) or edges.setdefault(pair, _Edge())
