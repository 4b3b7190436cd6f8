"""A trace in the lines of the brief view, with covey's own steps and the messages of errors."""

from __future__ import annotations

import shlex
from typing import Any

from ....config.utilities.control_characters import one_line
from ..model.calls import Call
from ..model.entries import Entry
from ..model.jobs import Jobs
from ..model.routine import is_routine
from .brief_lines import BriefLines
from .trace import Span, TraceView, walk_spans


class BriefTraceView(TraceView):
    """Prints the tree. If it `folds`, it leaves out routine steps such as replication."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._output = BriefLines(self, has_reasons=True)
        self._folded = 0
        self._job_title = ""

    def print_tree(self, roots: list[Span]) -> None:
        jobs = Jobs()
        is_all_routine = all(is_routine(root.first) for root in roots)
        for depth, span in walk_spans(roots):
            call = Call(span.first, span.response) if span.response else Call.from_record(span.first)
            if self.folds and not is_all_routine and is_routine(span.response or span.first):
                self._folded += 1
                continue
            sender = self.processes.label(call.request.source)
            steps = jobs.read(call)
            for job in steps:
                self._output.print(Entry(call, sender, job), depth)
                self._job_title = self._job_title or job.title
            if not steps:
                self._output.print(Entry(call, sender), depth)

    def print_summary(self) -> None:
        self._output.print_summary(self._folded)
        if self._job_title:  # Adding a job, starting it and ending it are three traces.
            words = f"--topic {shlex.quote(self._job_title)} --last 1h --node all --payload"
            self.warn(one_line(f"hint: for the whole job: {words}"))
