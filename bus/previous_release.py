"""What 0.10.0 knew about covey's methods from lists of their names. Pure: no I/O.

Its providers cannot check a read-only request, and its brokers and recordings have no traffic classes. The lists are
those of 0.10.0, so add nothing to them. Delete this file in the release after 0.11.0.
"""

from functools import lru_cache

from covey.bus.routine import CHECKS, NEVER, PLAIN, ROUTINE, WAITING, class_in_trace, trace_prefixes

EXPECTED_FEATURES = ("covey-queue.offers",)
"""A node of 0.10.0 suspects a peer of being outdated unless it announces this, even if the queue is disabled."""

# The checks of these clients are routine.
_OWN_TRACES = trace_prefixes(
    (
        *("backups", "bus", "bus/locator", "controllers", "covey-queue", "dcm", "failover", "groups", "liveness"),
        *("registry", "resources"),
    )
)

# These methods change nothing, whatever their arguments.
_READ_METHODS = {
    "backups": ("findings", "ls"),
    "bus": (
        *("latencies", "link_backlogs", "links", "retained", "status", "subscriptions", "traffic"),
        *("tap_attach", "tap_classes", "tap_detach", "tap_names", "tap_next", "tap_state", "tap_status"),
    ),
    "controller": ("classes", "status"),  # An admin's `read` puts any text into a controller's commands.
    "covey-queue": ("findings", "job", "jobs", "stats"),
    "dcm": (
        *("address_ls", "cluster_diff", "cluster_drift", "cluster_dump", "cluster_halted_steps", "cluster_history"),
        *("cluster_ls", "cluster_places", "cluster_status", "components", "components_settled", "contributions"),
        *("daemon_id", "doctor", "features", "local", "log_audit", "log_show", "network_explain", "network_ls"),
        *("network_traffic", "node_assess", "node_boot_log", "node_ls", "node_moving", "node_show", "node_tokens"),
        *("node_uses", "node_verdict", "plugin_why", "plugins", "readiness", "settings_status", "stop_extensions"),
        *("subnet_ls", "support_report", "version"),
    ),
    "failover": (
        *("dependents", "findings", "history", "last_known", "ls", "predict", "predict_labels", "start_outcomes"),
        "why",
    ),
    "groups": ("ls", "members", "poll", "show", "transcript"),
    "liveness": ("paths", "seen", "status", "traffic", "views"),
    "registry": (
        *("backup", "backup_part", "get", "lease_ttl", "leases", "links", "ls", "status", "system", "traffic"),
        "watch",
    ),
    "resources": (
        *("action_wait", "actions", "actors", "class", "classes", "condition_ls", "condition_show"),
        *("condition_silences", "condition_test", "content", "content_missing", "controllers", "deadline"),
        *("deadline_local", "declaration", "declared", "describe_class", "findings", "health_alerts_local"),
        *("health_local", "ls", "part", "read_local", "response_ls", "response_show", "rollout_status"),
        *("select_local", "show", "undecided_local", "watch", "watch_local"),
    ),
}

# Heartbeats, replication and renewals are routine whoever has caused them.
_ALWAYS_ROUTINE_METHODS = {
    "bus": ("cancel", "counters", "tap", "tap_names", "tapped", "vouch"),
    "dcm": ("ping",),
    "groups": ("message.beat",),
    "liveness": ("message.probekey",),
    "registry": (
        *("lease_renew", "message.heartbeat", "message.append", "message.appended"),
        "message",  # Without a label, it asks who the primary is.
    ),
}

# These methods only read. They are routine in a trace that a component has begun.
_CHECK_METHODS = {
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
    "covey-queue": ("pause", "publish", "publish_all", "put", "put_all", "remove", "retry", "submit", "submit_events"),
    "registry": ("add_job",),
}

# These methods wait for something to happen, so their latency says nothing about speed.
_LONG_POLLS = frozenset(
    {
        "bus.tap_next",
        "covey-queue.job",
        "covey-queue.wait_ready",
        "dcm.components_settled",
        "dcm.function_wait",
        "dcm.life",
        "groups.await_vote",
        "groups.poll",
        "registry.watch",
        "resources.action_wait",
        "resources.wait_local",
        "resources.watch",
        "resources.watch_as_actor",
        "resources.watch_local",
    }
)


def changes_nothing(service: str, topic: str) -> bool:
    """Whether a request to a service is for a read method. The service ignores what follows a method's name."""
    method = topic.removeprefix(f"{service}.").partition(".")[0]
    return method in _READ_METHODS.get("controller" if service.startswith("controller.") else service, ())


def captured_class_of(topic: str, cause: str) -> str:
    """Return the class of a message that 0.10.0 has captured in a trace."""
    return class_in_trace(traffic_class_of(topic), cause, _OWN_TRACES)


@lru_cache(maxsize=512)
def traffic_class_of(topic: str) -> str:
    """Return the traffic class of a topic that 0.10.0 has captured or measured."""
    service, _, method = topic.partition(".")
    if service == "controller":  # The topic is `controller.NAME.METHOD`.
        method = method.rpartition(".")[2]
    if topic in _LONG_POLLS or (service, method) == ("controller", "reports"):
        return WAITING
    if method in _JOB_METHODS.get(service, ()):
        return NEVER
    if method in _ALWAYS_ROUTINE_METHODS.get(service, ()):
        return ROUTINE
    return CHECKS if method in _CHECK_METHODS.get(service, ()) else PLAIN
