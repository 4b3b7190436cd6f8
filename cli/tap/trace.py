"""The `--trace` view: one trace across nodes and components, as a tree.

Handlers propagate the trace id (`cause`), so a message's parent is the request its sender was handling at the time. A
message seen by several brokers is shown once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from ..core.output import print_note
from .pairs import PairView

if TYPE_CHECKING:
    from ...bus.capture.record import Record


@dataclass
class Span:
    """A request or event in a trace, with the nodes it crossed, its response and its children."""

    first: Record
    nodes: list[int] = field(default_factory=list)
    response: Record | None = None
    children: list[Span] = field(default_factory=list)

    @property
    def handler(self) -> str:
        """The client that handled this request, or its intended recipient."""
        if self.response is not None:
            return self.response.source
        service, _, node = self.first.destination.partition("@")
        return f"{service}@{node or self.first.source.rpartition('@')[2]}"


class TraceView(PairView):
    """Collects a trace and prints it at the end."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._records: list[Record] = []

    def take(self, record: Record) -> None:
        self.report_missed(record.lost)
        self._records.append(record)

    def end(self) -> None:
        if not self._records:
            print_note("no recent messages have this trace id: it is mistyped or no longer in the flight recorder")
        roots = build_trace(self._records)
        for depth, span in _walk(roots):
            line, text = self.pair(span.first, span.response) if span.first.kind == "request" else self.line(span.first)
            indent = "  " * depth
            self.print({**line, "depth": depth, "nodes": span.nodes}, indent + text.replace("\n", f"\n{indent}"))
        # One line may stand for several messages.
        self.summary.shown = len(self._records) - self.summary.undecodable
        super().end()


def build_trace(records: Iterable[Record]) -> list[Span]:
    """Build the trace tree from ordered records and return its roots."""
    spans: dict[tuple[Any, ...], Span] = {}
    occurrences: Counter[tuple[Any, ...]] = Counter()
    for record in records:
        is_response = record.kind in ("reply", "error")
        caller = record.destination if is_response else record.source
        key: tuple[Any, ...] = (caller, record.id)
        if not record.id:  # An event has no id, so equal events are matched across nodes by their order.
            key = (record.kind, caller, record.destination, record.topic)
            occurrences[record.node, key] += 1
            key = (*key, occurrences[record.node, key])
        span = spans.get(key)
        if span is None:
            spans[key] = Span(record, [record.node])
        elif is_response:
            if record.node == span.first.node:
                span.response = record
        elif record.node not in span.nodes:
            span.nodes.append(record.node)
    return _link_spans(list(spans.values()))


def _link_spans(spans: list[Span]) -> list[Span]:
    roots: list[Span] = []
    handled: dict[str, list[Span]] = {}
    for span in spans:
        at = span.first.at
        handling = handled.get(span.first.source, [])
        parent = next(
            (
                candidate
                for candidate in reversed(handling)
                if candidate.response is None or at <= candidate.response.at
            ),
            None,
        )
        (parent.children if parent else roots).append(span)
        if span.first.kind == "request":
            handled.setdefault(span.handler, []).append(span)
    return roots


def _walk(spans: Iterable[Span], depth: int = 0) -> Iterator[tuple[int, Span]]:
    for span in spans:
        yield depth, span
        yield from _walk(span.children, depth + 1)
