"""Tells covey's own steps from what programs did, and real faults from the errors of normal operation.

An *own step* is a message that a component sends, by itself or for a caller, or one that the client library sends for
its upkeep. The brief view only counts these, unless they have a real fault.
"""

from __future__ import annotations

from ....components.client.queue_start import START_WAIT_SECONDS
from ....components.interfaces.queue import SERVICE
from ....config.utilities.routine import POLL_PREFIX, is_routine_traffic
from ....errors import Denied, NoService
from .calls import Call
from .jobs import EXCHANGE
from .routine import is_expected

_QUEUE_START_TOPICS = ("dcm.features", "dcm.plugins", "dcm.component_wake")


class OwnSteps:
    """Classifies calls, in the order of their messages.

    A node starts its queue component on first use: a program's call finds no service, and the client library then
    wakes the component. Those calls are upkeep. If the service is still missing later, that is a real fault.
    """

    def __init__(self) -> None:
        self._queue_starts: dict[int, float] = {}  # By node, when a call first found no queue component.

    def is_upkeep(self, call: Call) -> bool:
        """Whether a call is routine, a worker's poll or part of the start of the queue component."""
        request = call.request
        if request.topic.startswith(f"{SERVICE}.") and error_code(call) == NoService.code:
            self._queue_starts.setdefault(request.node, request.at)
            return self._is_queue_starting(call)
        if request.kind == "control" or request.topic == EXCHANGE or is_routine_traffic(request.topic, request.cause):
            return True
        return request.topic in _QUEUE_START_TOPICS and self._is_queue_starting(call)

    def has_fault(self, call: Call) -> bool:
        """Whether a call was refused, was answered too late, or has an error that normal operation does not have."""
        request, response = call.request, call.response
        if request.undelivered.startswith(("refused", "dropped")) or call.is_late:
            return True
        if response is None or response.kind != "error" or is_expected(response):
            return False
        code = error_code(call)
        if code == NoService.code:  # A command that waits for a node asks its components before they have started.
            is_queue_start = request.topic.startswith(f"{SERVICE}.") and self._is_queue_starting(call)
            return not (is_queue_start or request.cause.startswith(POLL_PREFIX))
        # Nodes that are about to form a cluster ask each other for its state, and are turned away until they have.
        return not (request.topic == "dcm.whereabouts" and code == Denied.code)

    def _is_queue_starting(self, call: Call) -> bool:
        since = self._queue_starts.get(call.request.node)
        return since is not None and call.request.at < since + START_WAIT_SECONDS


def error_code(call: Call) -> str:
    """Return the code of a call's error, or an empty string if there is none or it was not captured."""
    error = call.response.read_error() if call.response else None
    return error["code"] if error else ""
