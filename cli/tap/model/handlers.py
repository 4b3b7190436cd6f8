"""Infers from traces which program is behind a client, when no broker's status tells. Pure: no I/O.

An app has several connections, and only one of them responds under its name. But a client that joins a trace is
handling one of its calls, events or jobs. If only one program on its node can be doing that, the client is part of it.
"""

from covey.bus.capture.record import Record
from covey.components.client.built_in import BUILT_IN

from .calls import Calls
from .jobs import EXCHANGE, Jobs
from .processes import Processes, service_of
from .recent import Recent

_ANY_SUBSCRIBER = "*"


class Handlers:
    """Follows traces, and tells `processes` what it infers."""

    def __init__(self, processes: Processes) -> None:
        self._processes = processes
        self._calls, self._jobs = Calls(), Jobs()
        # By trace and node, the services and the workers' addresses that have got something to handle.
        self._expected: Recent[tuple[str, int], set[str]] = Recent()
        self._joined: Recent[tuple[str, str], None] = Recent()  # Traces with their senders, as an ordered set.

    def take(self, record: Record) -> None:
        """Process the next message."""
        if record.is_routine or not record.cause:
            return
        if record.topic == EXCHANGE and (call := self._calls.take(record)):
            for step in self._jobs.read(call):
                self._expected[step.trace, record.node] = {call.request.source} if step.outcome == "started" else set()
        expected = self._expected.setdefault((record.cause, record.node), set())
        if record.kind == "reply":  # After an error, such as a timeout, the handler may still be running.
            expected.discard(record.topic.rpartition(".")[0])
        if record.kind not in ("request", "event"):
            return
        if record.source.endswith(f"@{record.node}") and (record.cause, record.source) not in self._joined:
            self._joined[record.cause, record.source] = None
            self._join(record, expected)
        if record.kind == "event":
            expected.add(_ANY_SUBSCRIBER)
        elif service_of(record) not in BUILT_IN:
            expected.add(service_of(record))

    def _join(self, record: Record, expected: set[str]) -> None:
        """Learn from a client's first message in a trace."""
        processes, sender = self._processes, record.source
        is_handler = not (record.cause.startswith(f"{sender}#") or processes.is_component(sender))
        if is_handler and len(expected) == 1 and _ANY_SUBSCRIBER not in expected:
            (handler,) = expected
            if "@" in handler:  # The worker and its job's sender are one program, and either may have a name.
                processes.infer(handler, processes.likely_services(sender))
                processes.infer(sender, processes.likely_services(handler))
                expected.clear()
            else:
                processes.infer(sender, {handler})
        expected -= processes.likely_services(sender)
