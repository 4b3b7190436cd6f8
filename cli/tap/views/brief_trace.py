"""A trace in the lines of the brief view, with covey's own steps and the messages of errors."""

from typing import Any

from covey.bus.capture.record import Record
from covey.cli.tap.model.calls import Call
from covey.cli.tap.model.entries import ActivityEntry
from covey.cli.tap.model.handlers import Handlers
from covey.cli.tap.model.routine import is_routine

from .brief_lines import BriefLines
from .trace import Span, TraceView, walk_spans


class BriefTraceView(TraceView):
    """Prints the tree. If it `folds`, it leaves out routine steps such as replication."""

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
        for depth, span in walk_spans(roots):
            call = Call(span.first, span.response) if span.response else Call.from_record(span.first)
            if self.folds and not is_all_routine and not span.job and is_routine(span.response or span.first):
                self._folded += 1
            else:
                self._output.print(
                    ActivityEntry(call, self.processes.likely_label(call.request.source), span.job), depth
                )

    def print_summary(self) -> None:
        self._output.print_summary(self._folded)
