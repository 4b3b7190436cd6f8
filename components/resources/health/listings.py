"""Turn the status of nodes, registry, failover and doctor into rows of the health classes. Pure: no I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from ...liveness.departures import Departure

RESTART_GRACE_SECONDS = 300.0
"""How long a node whose daemon was stopped gracefully counts as offline. A reboot or an upgrade fits into it."""

MAX_TEXT_LENGTH = 1000
"""Maximum length of a reason, message or hint."""

_DOWN_BY_SERVICE_STATE = {"running": False, "starting": None, "stopping": None, "paused": None}

_CODE_PREFIXES = {"failover": "doctor.failover", "backups": "doctor.backup"}
"""The components whose findings can be told from the others by their codes."""


class Row(NamedTuple):
    """A resource. `node` is the node that it is about, if any, and `values` is None if they are unknown."""

    name: str
    node: int | None
    values: dict[str, Any] | None


class Listing(NamedTuple):
    """The resources of a class. `why_unknown` says why a name that is not listed may exist anyway, or returns ""."""

    rows: Sequence[Row]
    why_unknown: Callable[[str], str] = lambda name: ""
    failure: str = ""

    @classmethod
    def failed(cls, reason: str, rows: Sequence[Row] = ()) -> Listing:
        """Return a listing that says nothing about any resource."""
        return cls(rows, lambda name: reason, reason)


def node_row(node: Mapping[str, Any], departure: Departure | None, is_expected: bool, wall_time: float) -> Row:
    """Describe a row of `node ls`. `is_expected` means that it is too early to miss the node."""
    state: str | None
    if node["state"] != "offline":
        state, reason = "online", ""
    elif departure is not None and departure.kind != "stopped":
        state = "offline"
        reason = "an operator took it offline" if departure.kind == "offline" else "it moved to another cluster"
    elif departure is not None and abs(wall_time - departure.at) < RESTART_GRACE_SECONDS:
        state, reason = "offline", "its daemon was stopped"
    elif is_expected:
        state, reason = None, "it has not joined yet"
    elif departure is not None:
        state, reason = "down", f"its daemon was stopped, and did not return within {RESTART_GRACE_SECONDS:g} s"
    else:
        state, reason = "down", "it has failed or cannot reach the cluster"
    return Row(node["name"], node["number"], {"Number": node["number"], "State": state, "Reason": reason})


def registry_listing(registry: Mapping[str, Any], names: Mapping[int, str] | None = None) -> Listing:
    """Describe the registry's part of `cluster status`. `names` has the node names."""
    voters = [server for server in registry["servers"] if server.get("voter", True)]
    failures = [
        f"{(names or {}).get(server['number'], server['number'])} is {how}"
        for server in voters
        for how in ["out of disk space" if "disk_full" in server else server["state"]]
        if how in ("offline", "damaged", "out of disk space")
    ]
    failed = len(failures)
    values = {
        "Servers": len(voters),
        "FailedServers": failed,
        "FailuresTolerated": max(registry["tolerates"] - failed, 0) if "tolerates" in registry else None,
        "Reason": " and ".join(failures),
        "Writable": registry["writable"],
    }
    return Listing([Row("registry", None, values)])


def service_listing(services: Collection[Mapping[str, Any]], numbers: Mapping[str, int]) -> Listing:
    """Describe the result of `failover ls`. `numbers` has the node numbers by name."""
    rows = []
    for service in services:
        enabled = service.get("enabled", True) and bool(service["resources"])  # An undefined service has none.
        values = {
            "State": service["state"],
            "Down": enabled and _DOWN_BY_SERVICE_STATE.get(service["state"], True),
            "Enabled": enabled,
            "Node": service["node"] or "",
            "Failures": service["failures"],
            "Reason": service["reason"][:MAX_TEXT_LENGTH],
        }
        rows.append(Row(service["name"], numbers.get(service["node"]), values))
    return Listing(rows)


def finding_listing(
    findings: Collection[Mapping[str, Any]], names: Mapping[int, str], unchecked: Sequence[str]
) -> Listing:
    """Describe the result of `doctor`. `names` has the node names; `unchecked` the components that gave no findings.

    Messages contain changing figures, so they cannot be part of the key.
    """
    groups: dict[tuple[str, str], list[Mapping[str, Any]]] = {}
    for finding in findings:
        groups.setdefault((finding["code"], names.get(finding["node"], "")), []).append(finding)
    rows = []
    for (code, node), group in groups.items():
        values = {
            "Code": code,
            "Node": node,
            "Severity": "error" if any(finding["severity"] == "error" for finding in group) else "warning",
            "Message": "; ".join(finding["message"] for finding in group)[:MAX_TEXT_LENGTH],
            "Hint": "; ".join(dict.fromkeys(finding["hint"] for finding in group))[:MAX_TEXT_LENGTH],
        }
        rows.append(Row(f"{code}:{node}" if node else code, group[0]["node"] if node else None, values))

    def why_unknown(name: str) -> str:
        code, _, node = name.partition(":")
        if ("doctor.no_quorum", "") in groups:
            return "this node lost quorum during the checks"
        if ("doctor.silent", node) in groups:
            return f"{node} does not respond"
        if code == "doctor.plugin" and any((state, node) in groups for state in ("doctor.offline", "doctor.pending")):
            return f"{node} is not online"
        missing = [component for component in unchecked if code.startswith(_CODE_PREFIXES.get(component, ""))]
        return f"{missing[0]} could not be checked" if missing else ""

    return Listing(rows, why_unknown)
