"""What a line of the brief view says about a call, an event or a step of a job."""

from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, Literal

from covey.bus.capture.record import Record
from covey.bus.text.node_names import NodeFormatter
from covey.bus.text.timestamps import format_time
from covey.bus.text.trace_ids import short_trace_id
from covey.errors import Malformed

from .calls import Call, reports_failed_event
from .jobs import JOB_TOPICS, JobStep, find_time
from .payload import decode_payload
from .routine import is_expected

Unanswered = Literal["waiting", "no answer", "answer unseen"]
"""`no answer`: the caller's timeout has passed. `answer unseen`: the tap has lost messages since the request."""

ACTION_TOPICS = "controller.*.action"

BODY_TOPICS = (*JOB_TOPICS, ACTION_TOPICS)
"""The topics whose bodies tell what a line is about."""


def is_action(record: Record) -> bool:
    """Whether a message makes a controller run a resource's action."""
    return record.kind == "request" and fnmatchcase(record.topic, ACTION_TOPICS)


@dataclass(frozen=True)
class ActivityEntry:
    """A call or an event, or else the step `job` that the call has carried. `sender` is the caller's shown name."""

    call: Call
    sender: str
    job: JobStep | None = None
    unanswered: Unanswered = "waiting"

    @property
    def type(self) -> Literal["call", "event", "job"]:
        if self.job:
            return "job"
        return "event" if self.call.request.kind == "event" else "call"

    @property
    def at(self) -> float:
        return find_time(self.call.request, self.call.response, self.job)

    @property
    def recipient(self) -> str:
        return self.job.queue if self.job else self.call.recipient

    @property
    def action(self) -> str | None:
        """The name of the action that the call runs, if its body was captured."""
        request = self.call.request
        if request.body is None or not is_action(request):
            return None
        try:
            body = decode_payload(request)
        except Malformed, RecursionError:
            return None
        name = body.get("name") if isinstance(body, dict) else None
        return name if isinstance(name, str) else None

    @property
    def subject(self) -> str:
        """The job, the action, or the method of a call, since its service is the recipient, or else the whole topic."""
        if self.job:
            return self.job.title
        if action := self.action:
            return f"action {action}"
        request = self.call.request
        service, _, method = request.topic.rpartition(".")
        is_method = request.kind == "request" and service == request.destination.partition("@")[0]
        return method if is_method and method.isidentifier() else request.topic

    @property
    def outcome(self) -> str:
        """How it has ended, such as `ok`, an error's code, `no subscriber` or `failed`."""
        request, response = self.call.request, self.call.response
        if self.job:
            return self.job.outcome
        if self.call.is_open:
            return self.unanswered
        if reports_failed_event(response):
            return "failed"
        if response:
            return "ok" if response.kind == "reply" else (self.error or {}).get("code") or "error"
        if request.undelivered:  # The reason follows a colon or a comma.
            return request.undelivered.replace(",", ":").partition(":")[0]
        return "published" if request.kind == "event" else "sent"

    @property
    def cause(self) -> str:
        """Its full trace id. A worker's step has that of its job, since one call carries those of many."""
        return self.job.trace if self.job and not self.job.is_addition else self.call.request.cause

    @property
    def seconds(self) -> float | None:
        return self.job.seconds if self.job else self.call.seconds

    @property
    def error(self) -> dict[str, str] | None:
        """The code, message and hint of its error, as far as they were captured."""
        if self.job:
            return self.job.error
        return self.call.response.read_error() if self.call.response else None

    @property
    def has_failed(self) -> bool:
        """Whether it has ended in a way that normal operation does not."""
        response = self.call.response
        if response and response.kind == "error":
            return not is_expected(response)
        return self.outcome in ("failed", "lost", "no answer", "refused", "dropped")

    @property
    def parts(self) -> list[tuple[str, Record]]:
        """The kinds under which a filter finds it, each with the message that has the size, body and headers."""
        if self.job:
            return [(kind, self.call.request) for kind in ("request", "error" if self.job.error else "reply")]
        return [(record.kind, record) for record in self.call.messages]

    def data(self, node_names: NodeFormatter) -> dict[str, Any]:
        """Return it in the format of `tap --brief` in `core/schemas.yaml`, without payloads."""
        request = self.call.request
        line: dict[str, Any] = {"at": format_time(self.at, "microseconds"), "type": self.type}
        line |= {"from": self.sender, "to": self.recipient, "what": self.subject}
        line |= {"outcome": self.outcome, "failed": self.has_failed}
        line |= {"trace": short_trace_id(self.cause), "cause": self.cause}
        line |= {"topic": request.topic, "source": request.source, "id": request.id}
        line |= {"node": request.node, **node_names.field(request.node)}
        if self.seconds is not None:
            line["latency_ms"] = round(self.seconds * 1000, 3)
        optional: dict[str, Any] = {"error": self.error, "undelivered": request.undelivered, "late": self.call.is_late}
        if self.job:
            optional |= {"job": self.job.id, "attempt": self.job.attempt, "attempts": self.job.attempts}
            optional["lost_worker"] = self.job.has_lost_worker
            if self.job.outcome == "failed":
                line["retried"] = self.job.is_retried
        return line | {name: value for name, value in optional.items() if value}
