"""Turn the status of nodes, registry, failover and doctor into rows of the health classes. Pure: no I/O."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from covey.components.interfaces.failover import Service
from covey.components.interfaces.health import Finding, NodeAssessment
from covey.components.interfaces.registry import RegistrySummary, ServerStatus
from covey.components.policy.registry_health import failures_tolerated_now

MAX_TEXT_LENGTH = 1000
"""Maximum length of a reason, message or hint."""

_NOT_ONLINE_CODES = ("doctor.offline", "doctor.pending")
_DOWN_BY_SERVICE_STATE = {"running": False, "starting": None, "stopping": None, "paused": None}


class Row(NamedTuple):
    """A resource. `node` is the node that it is about, if any, and `values` is None if they are unknown."""

    name: str
    node: int | None
    values: dict[str, Any] | None


class Listing(NamedTuple):
    """The resources of a class. `why_unknown` says why a name that is not listed may exist anyway, or returns "".

    A listing of `Finding` that `is_brief` is complete only for the codes that the built-in conditions test.
    """

    rows: Sequence[Row]
    why_unknown: Callable[[str], str] = lambda name: ""
    failure: str = ""
    is_brief: bool = False

    @classmethod
    def failed(cls, reason: str, rows: Sequence[Row] = ()) -> Listing:
        """Return a listing that says nothing about any resource."""
        return cls(rows, lambda name: reason, reason)


def node_listing(nodes: Collection[NodeAssessment], fenced: Mapping[str, str]) -> Listing:
    """Describe the nodes. `fenced` says how, by name."""
    rows = []
    for node in nodes:
        values = {"Number": node.number, "State": node.state, "Reason": node.reason}
        rows.append(Row(node.name, node.number, values | {"Fenced": fenced.get(node.name, "")}))
    return Listing(rows)


def _describe_failure(server: ServerStatus) -> str:
    """Return why a quorum cannot rely on a server, or an empty string."""
    if server.disk_full:
        return "out of disk space"
    if server.far_behind:
        return "far behind"
    return server.state if server.state in ("offline", "damaged") else ""


def registry_listing(registry: RegistrySummary, names: Mapping[int, str]) -> Listing:
    """Describe the registry's part of `cluster status`. `names` has the node names."""
    voters = [server for server in registry.servers if server.voter]
    if any(server.timed_out for server in voters):
        return Listing.failed("the registry's primary did not report its servers in time")
    failures = {
        server.number: f"{names.get(server.number, server.number)} is {how}"
        for server in voters
        if (how := _describe_failure(server))
    }
    values = {
        "Servers": len(voters),
        "FailedServers": len(failures),
        "FailuresTolerated": failures_tolerated_now(registry),
        "Reason": " and ".join(failures.values()),
        "Writable": registry.writable,
    }
    return Listing([Row("registry", next(iter(failures)) if len(failures) == 1 else None, values)])


def has_silent_holder(service: Service) -> bool:
    """Return whether a failover service is enabled and not paused, but its state is unknown.

    That is the state while the *holder*, the node that has the lock to run the service, sends no report.
    """
    return service.state == "unknown" and not service.paused and service.enabled


def service_listing(
    services: Collection[Service], numbers: Mapping[str, int], nodes: Collection[NodeAssessment] = ()
) -> Listing:
    """Describe the result of `failover ls`. `numbers` has the node numbers by name.

    `nodes` are needed only if a service has a silent holder.
    """
    online_or_joining = {node.name for node in nodes if node.state in ("online", None)}
    rows = []
    for service in services:
        enabled = service.enabled is not False and bool(service.resources)  # An undefined service has none.
        node = service.node or ""
        replication = service.replication or None
        is_stalled = service.stalled is True or bool(replication and replication.commits_wait)
        is_down = is_stalled or _DOWN_BY_SERVICE_STATE.get(service.state, True)
        if has_silent_holder(service) and node in online_or_joining and not is_stalled:
            is_down = None  # Its guard may well be running it. If no report follows, the lease ends this state.
        values = {
            "State": service.state,
            "Down": enabled and is_down,
            "Degraded": replication.degraded if replication else False,
            "Enabled": enabled,
            "Node": node,
            "Failures": service.failures,
            "Reason": service.reason[:MAX_TEXT_LENGTH],
            "Moved": (service.moved or "")[:MAX_TEXT_LENGTH],
            "MovedAt": service.moved_at or "",
            "Recovered": (service.recovered or "")[:MAX_TEXT_LENGTH],
            "RecoveredAt": service.recovered_at or "",
            "Unprotected": (service.unprotected or "")[:MAX_TEXT_LENGTH],
        }
        rows.append(Row(service.name, numbers.get(node), values))
    return Listing(rows)


def _name_finding(finding: Finding) -> str:
    """Return a finding's name in the form `CODE[:NODE][/SUBJECT]`."""
    name = finding.code
    if finding.node_name:
        name += f":{finding.node_name}"
    if finding.subject:
        name += f"/{finding.subject}"
    return name


def finding_listing(
    findings: Collection[Finding],
    unchecked: Mapping[str, Collection[str]],
    unchecked_declarations: Collection[str] = (),
) -> Listing:
    """Describe the result of `doctor`. Messages contain changing figures, so they cannot be part of the key.

    `unchecked` has the codes of each component that gave no findings. One that declares none may own any code.
    `unchecked_declarations` has the nodes on which the state of a declared resource is unknown.
    """
    groups: dict[str, list[Finding]] = {}
    for finding in findings:
        groups.setdefault(_name_finding(finding), []).append(finding)
    rows = []
    for name, group in groups.items():
        first = group[0]
        values = {
            "Code": first.code,
            "Node": first.node_name or "",
            "Severity": "error" if any(finding.severity == "error" for finding in group) else "warning",
            "Message": "; ".join(finding.message for finding in group)[:MAX_TEXT_LENGTH],
            "Hint": "; ".join(dict.fromkeys(finding.hint for finding in group))[:MAX_TEXT_LENGTH],
        }
        rows.append(Row(name, first.node if first.node_name else None, values))
    reported = {(finding.code, finding.node_name or "") for finding in findings}

    def why_unknown(name: str) -> str:
        without_subject = name.partition("/")[0]
        code, _, node = without_subject.partition(":")
        if ("doctor.no_quorum", "") in reported:
            return "this node lost quorum during the checks"
        if ("doctor.silent", node) in reported:
            return f"{node} does not respond"
        if code == "doctor.plugin" and any((state, node) in reported for state in _NOT_ONLINE_CODES):
            return f"{node} is not online"
        if code == "doctor.declaration" and node in unchecked_declarations:
            return f"the declared resources of {node} could not be checked"
        if code in ("doctor.jobs_waiting", "doctor.jobs_stalled") and ("doctor.held", "") in reported:
            return "waiting jobs are not checked while the cluster is held"
        missing = [component for component, codes in unchecked.items() if code in codes or not codes]
        return f"{missing[0]} could not be checked" if missing else ""

    return Listing(rows, why_unknown)
