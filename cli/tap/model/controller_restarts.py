"""Tells the errors that a deliberate restart of a controller causes from those of a crash.

The DCM drains a controller before it stops it. For a short time after that, covey's components expect to lose their
long polls, and to find no service. Any other error is a fault, and so is a call that a program has made.
"""

import math

from covey.bus.routine import WAITING
from covey.components.client.built_in import BUILT_IN
from covey.errors import NoService, ServiceDied

from .calls import Call
from .processes import is_from_broker, service_of
from .recent import Recent

DRAIN_TOPICS = "controller.*.drain"

RESTART_SECONDS = 15.0
"""How long after its drain a controller may be absent."""


class ControllerRestarts:
    """Remembers when each controller was last drained."""

    def __init__(self) -> None:
        self._drained_at: Recent[tuple[int, str], float] = Recent()  # By node and service.

    def observe(self, call: Call) -> None:
        """Process the next call that has ended."""
        request, response = call.request, call.response
        is_drain = _is_from_supervisor(call) and request.topic.endswith(".drain")
        if is_drain and response and response.kind == "reply":
            self._drained_at[response.node, service_of(request)] = response.at

    def explains(self, call: Call) -> bool:
        """Whether a component's call has failed only because the controller was being started or stopped."""
        request, response = call.request, call.response
        if response is None or not request.topic.startswith("controller."):
            return False
        if request.source.partition("@")[0] not in BUILT_IN:
            return False
        code = (response.read_error() or {}).get("code")
        drained_at = self._drained_at.get((response.node, service_of(request)), -math.inf)
        is_restarting = drained_at <= response.at <= drained_at + RESTART_SECONDS
        if not is_from_broker(response):  # A controller that stops in order ends its long polls itself.
            return is_restarting and code == ServiceDied.code and response.traffic_class == WAITING
        # The DCM learns from this error whether a controller runs, and reports a failed start itself.
        # The other components ping a controller until it does.
        is_probe = _is_from_supervisor(call) or request.topic.endswith(".ping")
        return code == NoService.code and (is_restarting or is_probe)


def _is_from_supervisor(call: Call) -> bool:
    return call.request.source.startswith("dcm@") and call.request.topic.startswith("controller.")
