"""Who calls whom: rates, errors and latency between processes, derived from the entries of the brief view.

An *edge* has the statistics of the calls from one caller to one service. A queue stands between its producers and
its workers: adding a job counts as a call to it, and an attempt as a call from it.
"""

from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakSet

from covey.cli.tap.model.calls import Call
from covey.cli.tap.model.entries import ActivityEntry
from covey.cli.tap.model.processes import Processes, service_of
from covey.cli.tap.model.routine import is_open_ended

MAX_EDGES = 200
"""Pairs of caller and service. Calls between further pairs are counted as `unmapped`, until some are idle."""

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
    """Adds up calls by edge. Processes of the same name on all nodes are merged."""

    def __init__(self, processes: Processes, window: int | None = None) -> None:
        """Rates cover the last `window` seconds, or with None, everything."""
        self._processes = processes
        self._window = window
        self._edges: dict[Pair, _Edge] = {}
        self._counted: WeakSet[Call] = WeakSet()  # A call has two entries if the first says that it is waiting.
        self._first: float | None = None
        self._now = 0.0
        self._unmapped = 0

    def until(self, at: float) -> None:
        """Advance the time, so that rates fall while nothing is called."""
        self._first = at if self._first is None else min(self._first, at)
        self._now = max(self._now, at)

    def take(self, entry: ActivityEntry) -> None:
        """Count a call, or the addition of a job or the end of an attempt."""
        request, job = entry.call.request, entry.job
        if entry.type == "event" or entry.outcome == "started":
            return
        pair = self._processes.name(request.source), job.queue if job else service_of(request)
        if job and not job.is_addition:
            pair = pair[::-1]
        is_new = job is not None or entry.call not in self._counted
        if job is None:
            self._counted.add(entry.call)
        if pair not in self._edges and len(self._edges) >= MAX_EDGES:
            self._unmapped += is_new
            return
        edge = self._edges.setdefault(pair, _Edge())
        edge.calls += is_new
        edge.errors += entry.has_failed
        if self._window:
            edge.recent_calls[int(request.at)] += is_new
        if entry.seconds is not None and (job or not any(map(is_open_ended, entry.call.messages))):
            edge.latencies.append(round(entry.seconds * 1000, 3))

    def snapshot(self) -> dict[str, Any]:
        """Return `{edges, unmapped}`, with the busiest edges first."""
        merged: dict[Pair, _Edge] = {}
        name = self._processes.provider_name  # A process may have several services.
        for (caller, service), edge in self._edges.items():
            for second in [counted for counted in edge.recent_calls if counted < self._now - (self._window or 0)]:
                del edge.recent_calls[second]
            merged.setdefault((name(caller), name(service)), _Edge()).add(edge)
        span = max(min(self._now - (self._first or 0.0), self._window or float("inf")), 1.0)
        edges = []
        for (caller, callee), edge in sorted(merged.items(), key=lambda item: (-item[1].calls, item[0])):
            ordered = sorted(edge.latencies)
            p50, p99 = (ordered[int(len(ordered) * part)] if ordered else None for part in (0.5, 0.99))
            rate = (edge.recent_calls.total() if self._window else edge.calls) / span
            counts = {"calls": edge.calls, "errors": edge.errors, "rate": round(rate, 2)}
            edges.append({"from": caller, "to": callee, **counts, "p50_ms": p50, "p99_ms": p99})
        if self._window and len(self._edges) >= MAX_EDGES:  # Idle edges make room for new ones.
            self._edges = {pair: edge for pair, edge in self._edges.items() if edge.recent_calls}
        return {"edges": edges, "unmapped": self._unmapped}
