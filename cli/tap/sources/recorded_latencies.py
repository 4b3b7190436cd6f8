"""Builds latency histograms from a recording, as a broker does from its traffic."""

from covey.bus.capture.record import Record
from covey.bus.routine import WAITING
from covey.bus.server.routing.latencies import Latencies
from covey.bus.streams import START_SUFFIX
from covey.cli.core.options import Settings
from covey.cli.core.output import Stream
from covey.cli.tap.model.calls import Call, Calls
from covey.cli.tap.model.processes import is_from_broker, service_of
from covey.cli.tap.views.view import Gap, View
from covey.errors import ServiceDied, Timeout, Unreachable
from msgspec.structs import replace

from .brokers import Histograms
from .recordings import show_recording

_UNANSWERED_CODES = (ServiceDied.code, Timeout.code, Unreachable.code)


def read_histograms(file: str, node: str | None) -> Histograms:
    """Return the histograms of what a recorded node saw (None: all of them). Each call counts once."""
    counter = _CallCounter()
    show_recording(file, {"filter": 'kind in ["request", "reply", "error"]', "payload": True}, counter, node)
    return counter.latencies.state(classes=counter.long_polls)


class _CallCounter(View):
    """Counts the calls whose request was recorded, and prints only warnings."""

    def __init__(self) -> None:
        super().__init__(Stream(Settings(output="json"), needs_reader=False))
        self.latencies = Latencies()
        self.long_polls: dict[str, str] = {}
        self._calls = Calls()
        self._open: set[Call] = set()
        self._last_message_at = 0.0

    def take(self, record: Record) -> None:
        if record.traffic_class == WAITING:
            self.long_polls[record.topic.removesuffix(START_SUFFIX)] = WAITING
        call = self._calls.take(replace(record, body=None, error=record.read_error()))
        if call is None:
            return
        if call.is_open:
            self._open.add(call)
        elif call in self._open:
            self._open.remove(call)
            self._count(call)

    def until(self, at: float) -> None:
        self._last_message_at = max(self._last_message_at, at)

    def gap(self, gap: Gap) -> None:
        super().gap(gap)
        if not gap.counted:
            self._open.clear()  # Their responses may be among the missing messages.

    def report_unrecorded(self, count: int, at: float) -> None:
        self._open.clear()

    def end(self) -> None:
        for call in self._open:
            if call.has_timed_out(self._last_message_at):
                self.latencies.record_unanswered(call.request.topic, 1)

    def _count(self, call: Call) -> None:
        request, response = call.request, call.response
        assert response is not None
        if is_from_broker(response) and service_of(request) != "bus":
            # A broker counts a request that it rejects nowhere, and one that it gives up on as unanswered.
            if (response.error or {}).get("code") in _UNANSWERED_CODES:
                self.latencies.record_unanswered(request.topic, 1)
        elif call.is_late:
            self.latencies.record_unanswered(request.topic, 1)
        else:
            seconds = max(response.at - request.at, 0.0)  # The clock may have been set back.
            self.latencies.record_response(request.topic, seconds, 1, response.kind == "error")
