"""Tells the start of the queue component from its absence.

A node starts that component on first use: a program's call finds no service, and the client library then wakes it. If
the service is still missing later, that is a fault. Until the component has prepared the registry for jobs, the
registry adds none, and refers the program to the component.
"""

from covey.components.client.queue_start import START_WAIT_SECONDS
from covey.components.interfaces.queue import SERVICE
from covey.errors import NoService

from .calls import Call
from .jobs import ADD_JOB

_ENCODED_NONE = b"\xc0"


class QueueStarts:
    """Remembers when a call first found no queue component on each node."""

    def __init__(self) -> None:
        self._deadlines: dict[int, float] = {}

    def observe(self, call: Call) -> None:
        """Process the next call that has ended."""
        if _found_no_queue(call):
            self._deadlines.setdefault(call.request.node, call.request.at + START_WAIT_SECONDS)

    def explains(self, call: Call) -> bool:
        """Whether a call has failed, or done nothing, only because the component was still starting."""
        if _was_referred_to_queue(call):
            return True
        return _found_no_queue(call) and call.request.at < self._deadlines.get(call.request.node, 0.0)


def _was_referred_to_queue(call: Call) -> bool:
    response = call.response
    if response is None or response.kind != "reply" or call.request.topic != ADD_JOB:
        return False
    return bytes(response.body or b"") == _ENCODED_NONE


def _found_no_queue(call: Call) -> bool:
    if call.response is None or not call.request.topic.startswith(f"{SERVICE}."):
        return False
    return (call.response.read_error() or {}).get("code") == NoService.code
