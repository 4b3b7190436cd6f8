"""Fetches the requests and events of one trace from the flight recorders, with their bodies."""

from covey.bus.capture.record import Record
from covey.bus.capture.trace_selector import w3c_trace_id
from covey.cli.core.options import Settings
from covey.cli.core.output import Stream, print_note
from covey.cli.core.session import Session
from covey.cli.tap.model.window import WHOLE_HISTORY_SECONDS
from covey.cli.tap.model.work import Work, trace_arguments
from covey.cli.tap.views.trace import refuse_ambiguous_id
from covey.cli.tap.views.view import View
from covey.errors import NotFound

from .capture import Capture


class TraceSearch(View):
    """Prints only warnings. After `run`, it knows the names of the nodes and of the programs."""

    def __init__(self, trace: str) -> None:
        super().__init__(Stream(Settings(output="json"), needs_reader=False))
        self._warnings: list[str] = []
        self._trace = trace
        self._work = Work("" if w3c_trace_id(trace) else trace)

    async def run(self, session: Session) -> list[Record]:
        """Return the messages in order. Raises NotFound, UsageError for an ambiguous id, or Denied."""
        arguments = trace_arguments(self._trace, 'kind in ["request", "event"]')
        capture = Capture(session, self, arguments | {"payload": True, "last": WHOLE_HISTORY_SECONDS})
        await capture.attach("all")
        if failure := await capture.follow(on_error=lambda _: None):
            raise failure
        for warning in self._warnings:  # An error above would have repeated them.
            print_note(warning)
        work = self._work.select()
        if not work.candidates:
            raise NotFound(
                f"no recent message has the trace id {self._trace!r}",
                "it is mistyped, or no longer in a flight recorder; `covey tap --last 10m --node all` shows the ids",
            )
        refuse_ambiguous_id(self._trace, work, "--like")
        return [record for record in work.records if record.cause in work.candidates]

    def take(self, record: Record) -> None:
        self._work.take(record)

    def warn(self, text: str) -> None:
        self._warnings.append(text)

    def report_short_history(self, *_: object) -> None:
        """Say nothing: no recorder reaches as far back as the search."""

    def report_recent_starts(self, after: float = 0.0) -> None:
        """Say nothing, for the same reason."""

    def end(self) -> None:
        pass
