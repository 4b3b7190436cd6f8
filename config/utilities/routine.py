"""Routine traffic: what is sent all the time, whatever users do. It is uninteresting unless it has a *fault*.

A message is routine if its trace is a poll, if the lists below name its method, or if its provider has declared the
method with `verb(routine=True)`. The lists also cover methods that are routine only in some traces.
The flight recorder stores routine traffic apart, and `tap`, `top` and the console hide it.

This layer cannot import the services, so `tests/test_method_lists.py` compares the lists with the handlers.
"""

from collections.abc import Container
from functools import lru_cache

from covey.errors import Cancelled, Denied, JobNotFound, KeyNotFound, NoService

POLL_PREFIX = "poll:"
"""Begins the trace id of a request that is repeated whether or not anything happens, such as an idle worker's."""

JOB_TRACE_PREFIX = "job:"
"""Begins the trace id of what the attempts at a job send."""

COMPONENTS = ("bus", "controllers", "dcm", "failover", "groups", "liveness", "registry", "resources")
"""The addresses of covey's own processes that work in the background."""

BUILT_IN = (*COMPONENTS, "backups", "bus/locator", "covey-queue")
"""The names of covey's own clients."""

# Heartbeats, replication and renewals are routine whoever has caused them.
_ALWAYS_ROUTINE_METHODS = {
    "bus": ("cancel", "counters", "tap", "tap_names", "tapped", "vouch"),
    "dcm": ("ping",),
    "groups": ("message.beat",),
    "liveness": ("message.probekey",),
    "registry": (
        *("lease_renew", "lease_renew.user", "message.heartbeat", "message.append", "message.appended"),
        "message",  # Without a label, it asks who the primary is.
    ),
}

# These methods only read. They are routine in a trace that a component has begun.
_READ_METHODS = {
    "backups": ("report",),
    "bus": ("clock", "echo", "latencies", "links", "traffic"),
    "controller": ("discover", "next_page", "ping", "read", "revision"),
    "covey-queue": ("findings", "stats"),
    "dcm": (
        *("cluster_status", "contributions", "controller_is_current", "doctor_report", "features", "health", "local"),
        *("network_traffic", "node_assess", "plugins", "drift_report", "settings_status"),
        *("address_ls", "section.conditions.dump", "section.resources.dump", "health_brief"),
        *("node_show", "version", "whereabouts"),
        "reload",  # The drift report asks for its plan.
    ),
    "failover": ("findings", "last_known", "ls", "start_outcomes"),
    "liveness": ("paths", "seen", "status", "traffic"),
    "registry": ("get", "job_usage", "links", "ls", "status", "traffic"),
    "resources": (
        *("class", "controllers", "declared", "declared_local", "findings", "health_alerts_local", "rollout_status"),
        *("undecided_local", "rollout_findings"),
    ),
}

# These methods add or change jobs, which is routine in no trace.
_JOB_METHODS = {
    "covey-queue": ("pause", "publish", "publish_all", "put", "put_all", "remove", "retry", "submit_events"),
    "registry": ("add_job",),
}

# These methods wait for something to happen, so their latency says nothing about speed.
_LONG_POLLS = frozenset(
    {
        "bus.tap_next",
        "covey-queue.job",
        "covey-queue.statuses",
        "covey-queue.wait_ready",
        "dcm.components_settled",
        "dcm.function_wait",
        "dcm.life",
        "groups.await_vote",
        "groups.poll",
        "registry.watch",
        "registry.watch.user",
        "resources.action_wait",
        "resources.wait_local",
        "resources.watch",
        "resources.watch_as_actor",
        "resources.watch_local",
    }
)

_ANY_CAUSE = ("",)
_POLL_CAUSES = (POLL_PREFIX,)
_POLL_OR_COMPONENT_CAUSES = (POLL_PREFIX, *(f"{component}@" for component in BUILT_IN))


def is_long_poll(topic: str) -> bool:
    """Whether a topic is one of covey's long polls."""
    return topic in _LONG_POLLS or (topic.startswith("controller.") and topic.endswith(".reports"))


def is_expected_error(topic: str, code: str | None) -> bool:
    """Whether an error is part of normal operation.

    There are three cases: a pinged service is not on the bus, a long poll is cancelled, or a registry key is missing.
    """
    if topic.endswith(".ping"):
        return code == NoService.code
    return code == Cancelled.code if is_long_poll(topic) else code == KeyNotFound.code


def is_fault(topic: str, cause: str, code: str | None) -> bool:
    """Whether an error must stay visible although its call is routine. Those of a starting cluster need not."""
    is_own_status = topic.partition(".")[0] in COMPONENTS or routine_causes(topic) == _POLL_OR_COMPONENT_CAUSES
    if code == NoService.code and is_own_status and cause.startswith(POLL_PREFIX):
        return False  # A waiting command asks the components before they have started.
    if code == JobNotFound.code and cause.startswith(POLL_PREFIX):  # An app's scheduler looks for its jobs.
        return False
    if code == Denied.code and topic == "dcm.whereabouts":  # Nodes turn each other away until they form a cluster.
        return False
    return not is_expected_error(topic, code)


def is_routine_traffic(topic: str, cause: str, declared: Container[str] = ()) -> bool:
    """Whether a message with this trace id is routine, whatever its outcome. Providers have `declared` some topics."""
    return topic in declared or cause.startswith(routine_causes(topic))


@lru_cache(maxsize=512)
def routine_causes(topic: str) -> tuple[str, ...]:
    """Return the prefixes of trace ids (causes) that make a message of this topic routine. "" matches every id.

    A trace id's prefix tells what has begun the trace: a poll, or a client, by its name.
    - Long polls, heartbeats, replication and renewals are routine in any trace.
    - The methods in `_READ_METHODS` are routine if a poll or one of covey's components has begun the trace.
    - The methods in `_JOB_METHODS` never are.
    - All other topics are routine only if a poll has begun the trace.
    """
    service, _, method = topic.partition(".")
    if service not in _READ_METHODS and service not in _ALWAYS_ROUTINE_METHODS:
        return _POLL_CAUSES
    if service == "controller":  # The topic is `controller.NAME.METHOD`.
        method = method.rpartition(".")[2]
    if method in _JOB_METHODS.get(service, ()):
        return ()
    if is_long_poll(topic) or method in _ALWAYS_ROUTINE_METHODS.get(service, ()):
        return _ANY_CAUSE
    return _POLL_OR_COMPONENT_CAUSES if method in _READ_METHODS.get(service, ()) else _POLL_CAUSES
