"""The built-in conditions, and the settings that a definition of the same name takes from them. Pure: no I/O."""

from collections.abc import Mapping
from typing import Any

from covey.config.hints.suggestions import ranked_matches

MIN_MISSPELLING_SIMILARITY = 0.85
"""This is stricter than for a suggestion, because a name such as `disk-full` is valid and deliberate."""

DEFINITIONS: dict[str, dict[str, Any]] = {
    "resource-unreadable": {
        "class": "*",
        "event": "unreadable()",
        "for": 30.0,
        "summary": "A resource cannot be read.",
    },
    "node-down": {
        "class": "ClusterNode",
        "event": 'State == "down"',
        "severity": "critical",
        "summary": "A node is down.",
    },
    "service-down": {
        "class": "FailoverService",
        "event": 'Down == true && State != "blocked"',
        "rearm": "Down == false",
        "for": 30.0,
        "severity": "critical",
        "summary": "A failover service is not running.",
    },
    "service-blocked": {
        "class": "FailoverService",
        "event": 'State == "blocked"',
        "severity": "critical",
        "summary": "A failover service could not be stopped, so no node starts it.",
    },
    "service-degraded": {
        "class": "FailoverService",
        "event": "Degraded == true",
        "rearm": "Degraded == false",
        "for": 60.0,
        "summary": "A replicated service has fewer copies in sync than it should, or one of them has a fault.",
    },
    "service-moved": {
        "class": "FailoverService",
        "event": 'Moved != ""',
        "summary": "A failover service has moved after a failure.",
    },
    "service-recovered": {
        "class": "FailoverService",
        "event": 'Recovered != ""',
        "summary": "A failover service has recovered in place, or a second copy of it was stopped.",
    },
    "service-unprotected": {
        "class": "FailoverService",
        "event": 'Unprotected != ""',
        "for": 300.0,
        "summary": "No other node could take a failover service over.",
    },
    "service-paused": {
        "class": "FailoverService",
        "event": 'State == "paused"',
        "for": 1800.0,  # This leaves time for a reboot or a short repair.
        "summary": "A failover service is paused, so nothing monitors or moves it.",
    },
    "node-fenced": {
        "class": "ClusterNode",
        "event": 'Fenced != ""',
        "summary": "A node was fenced, and has not rejoined.",
    },
    "fence-device-broken": {
        "class": "Finding",
        "event": 'Code == "doctor.fence_device"',
        "summary": "A fence device has failed its check.",
    },
    "rollout-failed": {
        "class": "Finding",
        "event": 'Code == "doctor.rollout" && Severity == "error"',
        "summary": "A rollout of declared resources has halted or is stuck, or a node cannot keep one as declared.",
    },
    "declaration-failing": {
        "class": "Finding",
        "event": 'Code == "doctor.declaration"',
        "for": 45.0,  # Findings are read every 30 s, so this takes two readings.
        "summary": "A node cannot make a resource match its declaration.",
    },
    "component-crashing": {
        "class": "Finding",
        "event": 'Code == "doctor.crash_loop"',
        "summary": "A component or controller keeps crashing.",
    },
    "app-crashing": {
        "class": "App",
        "event": "Crashing == true",
        "severity": "critical",
        "summary": "An app keeps crashing.",
    },
    "plugin-failed": {
        "class": "Finding",
        "event": 'Code == "doctor.plugin"',
        "for": 45.0,  # A plugin that recovers by its first restarts must not raise it.
        "summary": "A plugin has failed, or is missing on a node that has settings for it.",
    },
    "backup-failing": {
        "class": "Finding",
        "event": 'Code == "doctor.backup_failing"',
        "for": 45.0,
        "summary": "A node cannot take a scheduled backup.",
    },
    "backup-overdue": {
        "class": "Finding",
        "event": 'Code == "doctor.backup_overdue"',
        "severity": "critical",
        "summary": "A backup schedule has no current backup.",
    },
    "cluster-held": {
        "class": "Finding",
        "event": 'Code == "doctor.held"',
        "for": 600.0,  # This leaves the operator time to review the plan.
        "severity": "critical",
        "summary": "Nobody has resumed the cluster after a restore or a recovery.",
    },
    "queues-down": {
        "class": "Finding",
        "event": 'Code == "doctor.queues_down"',
        "for": 45.0,
        "severity": "critical",
        "summary": "All queues have stopped, because their plugin does not work on the registry's primary.",
    },
    "queues-nearly-full": {
        "class": "Finding",
        "event": 'Code == "doctor.queues_full"',
        "summary": "Jobs or their results have used most of their share of the registry's quota.",
    },
    "queues-full": {
        "class": "Finding",
        "event": 'Code == "doctor.queues_full" && Severity == "error"',
        "severity": "critical",
        "summary": "The queues are full, and refuse new jobs or drop results.",
    },
    "events-not-durable": {
        "class": "Finding",
        "event": 'Code == "doctor.events_not_durable"',
        "summary": "Queues may have missed plain events of a topic that they have subscribed to.",
    },
    "jobs-failed": {
        "class": "Finding",
        "event": 'Code == "doctor.jobs_failed"',
        "summary": "A queue has jobs that have failed and will not be tried again.",
    },
    "jobs-failing": {
        "class": "Finding",
        "event": 'Code == "doctor.jobs_failing"',
        "for": 35.0,  # This takes two readings, so that a brief outage of a database does not raise it.
        "summary": "A queue has jobs that keep failing, and are still being retried.",
    },
    "jobs-stalled": {
        "class": "Finding",
        "event": 'Code == "doctor.jobs_stalled"',
        "summary": "Jobs wait in a queue whose workers start none.",
    },
    "jobs-waiting": {
        "class": "Finding",
        "event": 'Code == "doctor.jobs_waiting"',
        "for": 45.0,  # The restart of a sole worker must not raise it.
        "summary": "Jobs wait in a queue that has no worker.",
    },
    "registry-nearly-full": {
        "class": "Finding",
        "event": 'Code == "doctor.quota"',
        "summary": "The registry has used most of its quota.",
    },
    "registry-full": {
        "class": "Finding",
        "event": 'Code == "doctor.quota" && Severity == "error"',
        "severity": "critical",
        "summary": "The registry is at its quota, where it refuses writes that add data.",
    },
    "etcd-full": {
        "class": "NodeHealth",
        "event": "EtcdFull == true",
        "severity": "critical",
        "summary": "etcd is at its quota, so the registry refuses all writes.",
    },
    "registry-at-risk": {
        "class": "ClusterRegistry",
        "event": "FailedServers > 0 && FailuresTolerated == 0",
        "for": 30.0,
        "summary": "A registry server is unavailable, and the loss of another would stop the cluster.",
    },
    "quorum-lost": {
        "class": "NodeHealth",
        "event": "Quorate == false",
        "severity": "critical",
        "summary": "A node has lost quorum.",
    },
    "clock-wrong": {
        "class": "NodeHealth",
        "event": "ClockSkew != 0",
        "summary": "A node's clock differs from the other nodes' by over a minute.",
    },
    "state-disk-full": {
        "class": "NodeHealth",
        "event": "StateFree < 64MiB && StatePercentUsed > 90",
        "rearm": "StateFree > 128MiB || StatePercentUsed < 80",
        "severity": "critical",
        "summary": "The disk of a node's state directory is full.",
    },
}
"""The definitions by name, in the form that the registry stores."""

_RETIRED: dict[str, dict[str, Any]] = {
    "registry-server-outdated": {
        "class": "Finding",
        "event": 'Code == "doctor.server_outdated"',
        "summary": "A registry server runs a release that is too old for the cluster's groups.",
    },
}
"""Former built-in conditions, which never fire. A file that configures one still takes its other settings from here."""


def with_built_in_settings(data: Any) -> Any:
    """Return a file's plain data, which may have any shape, with its built-in conditions completed."""
    if not isinstance(data, dict) or not isinstance(data.get("conditions"), dict):
        return data
    return data | {"conditions": {name: _complete(name, entry) for name, entry in data["conditions"].items()}}


def _complete(name: str, entry: Any) -> Any:
    built_in = DEFINITIONS.get(name) or _RETIRED.get(name)
    if built_in is None or not isinstance(entry, dict) or entry.get("class", built_in["class"]) != built_in["class"]:
        return entry
    if "class" in entry and "event" in entry:  # A complete definition has its own rules.
        keeps_severity = entry["event"] == built_in["event"] and "severity" in built_in
        return {"severity": built_in["severity"]} | entry if keeps_severity else entry
    inherited = {key: f"{value:g}s" if key == "for" else value for key, value in built_in.items()}
    if entry.get("event", built_in["event"]) != built_in["event"]:
        inherited.pop("rearm", None)  # The built-in `rearm` could be true together with the new event, and flap.
    if "samples" in entry:
        inherited.pop("for", None)
    return inherited | entry


def has_built_in_severity(condition: Mapping[str, Any]) -> bool:
    """Whether a file that omits the severity of this condition may give it that of a built-in one."""
    return any(
        "severity" in built_in and all(condition.get(key) == built_in[key] for key in ("class", "event"))
        for built_in in DEFINITIONS.values()
    )


def misspelled_built_in(name: str) -> str | None:
    """Return the built-in condition whose name is almost `name`."""
    matches = [] if name in DEFINITIONS else ranked_matches(name, DEFINITIONS)
    return matches[0][1] if matches and matches[0][0] >= MIN_MISSPELLING_SIMILARITY else None
