"""The `--pairs` view: each request with its response and the latency measured at the broker.

A response is `late` if it follows the caller's timeout. A request still in flight when the tap ends is `awaited`.
"""

from collections.abc import Mapping
from typing import Any, Literal

from covey.bus.capture.record import Record
from covey.bus.streams import is_stream
from covey.bus.text.control_characters import one_line
from covey.cli.tap.model.calls import Call
from covey.cli.tap.model.open_requests import latency_ms, request_key

from .view import View, format_ending, format_message, format_route, format_sighting, payload_fields

Outcome = Literal["reply", "error", "none", "awaited", "unseen"]
"""`none`: no response arrived. `unseen`: the response was captured without its request."""


class PairView(View):
    """Prints each request once it completes or times out."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._faster_count = self._hidden_count = 0
        self._pending_requests: dict[tuple[int, str, int], Record] = {}

    def take(self, record: Record) -> None:
        self.report_missed(record.lost)
        if self.hides_call(record):
            self.account_for(record)
            self._hidden_count += record.kind == "request"
            # A broker may have learnt only from this response that the method is a long poll.
            if request := self._pending_requests.pop(request_key(record), None):
                self.account_for(request)
                self._hidden_count += 1
            return
        if record.kind == "request":
            self._pending_requests[request_key(record)] = record
            return
        request = self._pending_requests.pop(request_key(record), None)
        exchange = (request, record) if request else (record,)
        if not (request and Call(request, record).is_late) and self.hide(*exchange):
            return
        line, text = self.pair(request, record)
        if line.get("latency_ms", 0.0) >= self.slower * 1000:
            self.print(line, text)
        else:
            self._faster_count += 1

    def until(self, at: float) -> None:
        for key in [key for key, request in self._pending_requests.items() if Call(request).has_timed_out(at)]:
            if not self.full:
                self.print(*self.pair(self._pending_requests.pop(key), None))

    def end(self) -> None:
        for request in self._pending_requests.values():
            if self.full:
                self.summary.unread += 1
            elif not self.hide(request):
                self.print(*self.pair(request, None, "awaited"))
        self._pending_requests.clear()
        if self._faster_count:
            self.stream.print_status(f"{self._faster_count} faster responses not shown")
        if self._hidden_count:
            self.stream.print_status(f"{self._hidden_count} long polls not shown (see --long-polls)")
        super().end()

    def pair(
        self,
        request: Record | None,
        response: Record | None,
        missing: Outcome = "none",
        fields: Mapping[str, str] | None = None,
    ) -> tuple[dict[str, Any], str]:
        """Count a request and its response, either of which may be missing; return them with `fields`, and as text."""
        first = request or response
        assert first is not None
        if request and response:
            self.processes.add_call(request, response)
        line, body = self.account_for(first)
        line |= fields or {}
        if request is None:
            return {**line, "answer": "unseen"}, format_message(line, first.at, self.node_names) + body
        if response is None and request.id and is_stream(request.topic):
            return {**line, "answer": "awaited"}, self._format_pair(line, first.at, "still open") + body
        if response is None:
            outcome = "one-way" if not request.id else "no response" if missing == "none" else "no response yet"
            return {**line, "answer": missing}, self._format_pair(line, first.at, outcome) + body
        response_line, response_body = self.account_for(response)
        seconds = response.at - request.at
        late = Call(request, response).is_late
        line |= {"answer": response.kind, "latency_ms": latency_ms(request, response), "late": late}
        line["answer_size"] = response.size
        line |= payload_fields(line, response_line)
        line |= {name: response_line[name] for name in ("gap", "error", "expected") if name in response_line}
        outcome = ("ok" if response.kind == "reply" or line.get("expected") else "error") + f" {seconds * 1000:.2f} ms"
        return line, self._format_pair(line, first.at, outcome + (", late" if late else "")) + body + response_body

    def _format_pair(self, line: dict[str, Any], at: float, outcome: str) -> str:
        sighting, route = format_sighting(line, at, self.node_names), format_route(line, self.node_names)
        return one_line(f"{sighting} {route}  {line['topic']}  {outcome}{format_ending(line)}")
