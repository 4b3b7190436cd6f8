"""Routine traffic: what is sent all the time, whatever users do. It is uninteresting unless it has a *fault*.

Whether a message is routine depends on what has begun its trace, and on the *traffic class* of its topic. A method's
class follows from its `@verb`. The flight recorder stores routine traffic apart, and `tap`, `top` and the console hide
it.
"""

from covey.errors import Cancelled, Denied, JobNotFound, KeyNotFound, NoService

POLL_PREFIX = "poll:"
"""Begins the trace id of a request that is repeated whether or not anything happens, such as an idle worker's."""

JOB_TRACE_PREFIX = "job:"
"""Begins the trace id of what the attempts at a job send."""

CORE_COMPONENTS = ("bus", "controllers", "dcm", "groups", "liveness", "registry", "resources")
"""The addresses of the processes that every node has."""

CORE_CLIENTS = (*CORE_COMPONENTS, "bus/locator")
"""The clients of covey's own that the bus knows. The layers above pass it the full list, as `built_in`."""

# The traffic classes. Their values are sent and recorded.
PLAIN = "plain"
"""Routine only in the trace of a poll. It is the class of whatever declares none."""
CHECKS = "checks"
"""Routine in the trace of a poll, and in one that a client of covey's own has begun, where it is `ROUTINE`."""
ROUTINE = "routine"
"""Routine in any trace."""
WAITING = "waiting"
"""A long poll. It is routine in any trace, and its latency says nothing about speed."""
NEVER = "never"
"""Routine in no trace."""

ROUTINE_CAUSES: dict[str, tuple[str, ...]] = {
    PLAIN: (POLL_PREFIX,),
    CHECKS: (POLL_PREFIX,),
    ROUTINE: ("",),
    WAITING: ("",),
    NEVER: (),
}
"""For each traffic class, the prefixes of the trace ids (causes) that make a message routine. "" matches every id."""

ROUTINE_TOPICS = (
    *("bus.counters", "bus.tap", "bus.tapped", "dcm.ping", "groups.message.beat", "liveness.message.probekey"),
    *("registry.message.append", "registry.message.appended", "registry.message.heartbeat"),
)
"""The routine topics that have no `@verb`: the broker's events, the daemon's ping, and labels that senders choose."""


def trace_prefixes(clients: tuple[str, ...]) -> tuple[str, ...]:
    """Return how the ids of the traces of these clients begin."""
    return tuple(f"{client}@" for client in clients)


def class_in_trace(traffic_class: str, cause: str, own_traces: tuple[str, ...]) -> str:
    """Return the class that a message is captured with. `own_traces` has the `trace_prefixes` of covey's clients."""
    return ROUTINE if traffic_class == CHECKS and cause.startswith(own_traces) else traffic_class


def is_routine_traffic(traffic_class: str, cause: str) -> bool:
    """Whether a message with this `class_in_trace` is routine, whatever its outcome. An unknown class is plain."""
    return cause.startswith(ROUTINE_CAUSES.get(traffic_class, POLL_PREFIX))


def is_expected_error(topic: str, traffic_class: str, code: str | None) -> bool:
    """Whether an error is part of normal operation.

    There are three cases: a pinged service is not on the bus, a long poll is cancelled, or a registry key is missing.
    """
    if topic.endswith(".ping"):
        return code == NoService.code
    return code == Cancelled.code if traffic_class == WAITING else code == KeyNotFound.code


def is_fault(topic: str, traffic_class: str, cause: str, code: str | None, built_in: tuple[str, ...]) -> bool:
    """Whether an error must stay visible although its call is routine. Those of a starting cluster need not."""
    if code == NoService.code and cause.startswith(POLL_PREFIX) and _may_be_absent(topic, traffic_class, built_in):
        return False
    if code == JobNotFound.code and cause.startswith(POLL_PREFIX):  # An app's scheduler looks for its jobs.
        return False
    if code == Denied.code and topic == "dcm.whereabouts":  # Nodes turn each other away until they form a cluster.
        return False
    return not is_expected_error(topic, traffic_class, code)


def _may_be_absent(topic: str, traffic_class: str, built_in: tuple[str, ...]) -> bool:
    """Whether a poll may ask for a service that has not started, and has thus declared nothing."""
    service = topic.partition(".")[0]
    if service in CORE_COMPONENTS:  # A waiting command asks them before they have started.
        return True
    # A status display also asks those that start on demand. Whoever waits at one of them needs it.
    return service in (*built_in, "controller") and traffic_class not in (WAITING, NEVER)
