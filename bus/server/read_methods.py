"""The methods of covey that change nothing, whatever their arguments. Pure: no I/O.

A read-only connection calls these with its user's role, and all others with the role look. This layer cannot import the
services, so `tests/test_method_lists.py` compares the list with the handlers.
"""

READ_METHODS = {
    "backups": ("findings", "ls"),
    "bus": (
        *("latencies", "link_backlogs", "links", "retained", "status", "subscriptions", "traffic"),
        *("tap_attach", "tap_classes", "tap_detach", "tap_names", "tap_next", "tap_state", "tap_status"),
    ),
    "controller": ("classes", "status"),  # An admin's `read` puts any text into a controller's commands.
    "covey-queue": ("findings", "job", "jobs", "stats", "statuses"),
    "dcm": (
        *("address_ls", "cluster_diff", "cluster_drift", "cluster_dump", "cluster_halted_steps", "cluster_history"),
        *("cluster_ls", "cluster_places", "cluster_status", "components", "components_settled", "contributions"),
        *("daemon_id", "doctor", "features", "local", "log_audit", "log_show", "network_explain", "network_ls"),
        *("network_traffic", "node_assess", "node_boot_log", "node_ls", "node_moving", "node_show", "node_tokens"),
        *("node_uses", "node_verdict", "plugin_why", "plugins", "readiness", "settings_status", "stop_extensions"),
        *("failover_readiness", "subnet_ls", "support_report", "version"),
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


def changes_nothing(service: str, topic: str) -> bool:
    """Whether a request to a service is for one of these methods. The service ignores what follows a method's name."""
    method = topic.removeprefix(f"{service}.").partition(".")[0]
    return method in READ_METHODS.get("controller" if service.startswith("controller.") else service, ())
