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
    answer: Record | None = None
    steps: list[Span] = field(default_factory=list)

    @property
    def handler(self) -> str:
        """The client that handled this request, or its intended recipient."""
        if self.answer is not None:
            return self.answer.source
        service, _, node = self.first.destination.partition("@")
        return f"{service}@{node or self.first.source.rpartition('@')[2]}"


class TraceView(PairView):
    """Collects a trace and prints it at the end."""

    def __init__(self, *more: Any, **named: Any) -> None:
        super().__init__(*more, **named)
        self._records: list[Record] = []

    def take(self, record: Record) -> None:
        self.missed(record.lost)
        self._records.append(record)

    def end(self) -> None:
        if not self._records:
            print_note("no recent messages have this trace id: it is mistyped or no longer in the flight recorder")
        found = told(self._records)
        for depth, step in _walk(found):
            line, text = self.pair(step.first, step.answer) if step.first.kind == "request" else self.line(step.first)
            indent = "  " * depth
            self.print({**line, "depth": depth, "nodes": step.nodes}, indent + text.replace("\n", f"\n{indent}"))
        # one line may stand for several messages
        self.account.shown = len(self._records) - self.account.undecodable
        super().end()


def told(records: Iterable[Record]) -> list[Span]:
    """Build the trace tree from ordered records and return its roots."""
    steps: dict[tuple[Any, ...], Span] = {}
    seen: Counter[tuple[Any, ...]] = Counter()
    for record in records:
        answer = record.kind in ("reply", "error")
        asker = record.destination if answer else record.source
        key: tuple[Any, ...] = (asker, record.id)
        if not record.id:  # events have no number here: the second of a kind at one node is the second at all
            key = (record.kind, asker, record.destination, record.topic)
            seen[record.node, key] += 1
            key = (*key, seen[record.node, key])
        step = steps.get(key)
        if step is None:
            steps[key] = Span(record, [record.node])
        elif answer:
            if record.node == step.first.node:
                step.answer = record
        elif record.node not in step.nodes:
            step.nodes.append(record.node)
    return _tree(list(steps.values()))


def _tree(steps: list[Span]) -> list[Span]:
    roots: list[Span] = []
    handled: dict[str, list[Span]] = {}
    for step in steps:
        at = step.first.at
        handling = handled.get(step.first.source, [])
        above = next((one for one in reversed(handling) if one.answer is None or at <= one.answer.at), None)
        (above.steps if above else roots).append(step)
        if step.first.kind == "request":
            handled.setdefault(step.handler, []).append(step)
    return roots


def _walk(steps: Iterable[Span], depth: int = 0) -> Iterator[tuple[int, Span]]:
    for step in steps:
        yield depth, step
        yield from _walk(step.steps, depth + 1)
