"""A trace in the lines of the brief view, with covey's own steps and the messages of errors."""

from typing import Any

from covey.bus.capture.record import Record
from covey.bus.routine import CHECKS
from covey.cli.tap.model.calls import Call
from covey.cli.tap.model.entries import ActivityEntry
from covey.cli.tap.model.handlers import Handlers
from covey.cli.tap.model.processes import service_of
from covey.cli.tap.model.routine import is_routine
from covey.components.client.built_in import BUILT_IN

from .brief_lines import BriefLines
from .trace import LONG_WAIT_SECONDS, Span, TraceView, walk_spans


class BriefTraceView(TraceView):
    """Prints the tree. If it `folds`, it leaves out routine steps such as replication, and covey's lookups."""

    prints_losses = True

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._output = BriefLines(self, has_reasons=True)
        self._folded = 0
        self._handlers = Handlers(self.processes)

    def take(self, record: Record) -> None:
        self._handlers.take(record)
        if record.retained:
            self.report_missed(record.lost)
        else:
            super().take(record)

    def print_tree(self, roots: list[Span]) -> None:
        is_all_routine = all(is_routine(root.first) and not root.job for root in roots)
        lookups = _find_lookups(roots)
        for depth, span in walk_spans(roots):
            call = _call_of(span)
            is_own = id(span) in lookups or is_routine(span.response or span.first)
            if self.folds and not is_all_routine and not span.job and is_own:
                self._folded += 1
            else:
                self._output.print(
                    ActivityEntry(call, self.processes.likely_label(call.request.source), span.job), depth
                )

    def print_summary(self) -> None:
        self._output.print_summary(self._folded)


def _find_lookups(roots: list[Span]) -> set[int]:
    """Return the `id` of each read of the registry by a component, and of the steps below it.

    The root of a tree does not count, and neither does a read with a failure or a long wait in or below it.
    """
    lookups: set[int] = set()
    for depth, span in walk_spans(roots):
        if depth and id(span) not in lookups and _is_lookup(span.first):
            steps = [step for _, step in walk_spans([span])]
            if not any(map(_is_notable, steps)):
                lookups.update(map(id, steps))
    return lookups


def _is_lookup(request: Record) -> bool:
    sender = request.source.partition("@")[0]
    is_read = service_of(request) == "registry" and request.traffic_class == CHECKS
    return is_read and sender in BUILT_IN and sender != "registry"  # The registry forwards the reads of programs.


def _is_notable(span: Span) -> bool:
    call = _call_of(span)
    if is_routine(span.response or span.first):
        return False
    return call.is_open or ActivityEntry(call, "").has_failed or (call.seconds or 0) >= LONG_WAIT_SECONDS


def _call_of(span: Span) -> Call:
    return Call(span.first, span.response) if span.response else Call.from_record(span.first)
