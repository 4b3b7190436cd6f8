"""The parts of `covey cluster status` that other components know: failover services, alerts and failed plugins.

The status is needed most when something is broken, so a part that cannot be read is reported as unknown and does not
fail the command.
"""

import asyncio
from collections.abc import Awaitable
from typing import Any

from covey.bus.rpc.typed.results import Result, Time
from covey.components.interfaces.health import ClusterStatus
from covey.components.interfaces.hold import Hold
from covey.components.interfaces.rollouts import RolloutStatus
from covey.components.records.hold import HOLD_KEY
from covey.errors import CoveyError, NoService, NotOnline, NoVerb
from msgspec.structs import asdict

from .operation import Operation

TIMEOUT_SECONDS = 5.0
"""Seconds after which a part is unknown. Listing alerts waits 2 s for a node that has just stopped responding."""


SEVERITY_RANKS = {"critical": 0, "warning": 1, "info": 2}


class ServiceSummary(Result, frozen=True):
    """A failover service."""

    name: str
    state: str
    node: str | None
    reason: str


class AlertSummary(Result, frozen=True):
    """An alert that has fired."""

    condition: str
    severity: str
    node: str
    key: dict[str, Any]
    since: Time
    stale: bool
    silenced: bool


class SilenceSummary(Result, frozen=True):
    """A silence that has not expired. None matches any alert."""

    condition: str | None
    node: str | None
    resource: str | None
    until: Time
    reason: str


class FailingResponseSummary(Result, frozen=True):
    """A response whose last attempt failed."""

    response: str
    condition: str
    node: str
    since: Time
    reason: str


class FailedPlugin(Result, frozen=True):
    """A plugin that has failed on a node."""

    node: str
    name: str
    reason: str


class Overview(ClusterStatus, frozen=True, kw_only=True):
    """The result of `cluster status`. `unchecked` says why a part is None or incomplete."""

    services: list[ServiceSummary] | None
    alerts: list[AlertSummary] | None
    silences: list[SilenceSummary] | None
    failing_responses: list[FailingResponseSummary] | None
    failed_plugins: list[FailedPlugin]
    hold: Hold | None
    rollout: RolloutStatus | None
    unchecked: dict[str, str]


async def fetch_overview(operation: Operation, status: ClusterStatus) -> Overview:
    """Add the other parts to a status."""
    unchecked: dict[str, str] = {}
    failing: list[FailingResponseSummary] = []
    timeout = min(TIMEOUT_SECONDS, operation.remaining_seconds * 0.8)

    async def attempt[T](part: str, work: Awaitable[T]) -> T | None:
        try:
            return await asyncio.wait_for(work, timeout)
        except TimeoutError:
            unchecked[part] = f"no response within {timeout:.2g} s"
        except CoveyError as error:
            unchecked[part] = error.message
        return None

    services, alerts, silences, rollout, plugins, hold = await asyncio.gather(
        attempt("services", _services(operation, status)),
        attempt("alerts", _alerts(operation, status, unchecked, failing)),
        attempt("silences", _silences(operation, status)),
        attempt("rollout", _rollout(operation, status)),
        _failed_plugins(operation, status, unchecked, timeout / 2),
        attempt("hold", fetch_hold(operation, status)),
    )
    return Overview(
        **asdict(status),
        services=services,
        alerts=alerts,
        silences=silences,
        failing_responses=None if alerts is None else failing,
        failed_plugins=plugins,
        hold=hold,
        rollout=rollout,
        unchecked=unchecked,
    )


def _require_quorum(status: ClusterStatus) -> None:
    if not status.quorate:
        raise NotOnline("this node has no quorum")


async def fetch_hold(operation: Operation, status: ClusterStatus) -> Hold | None:
    """Return the hold after a restore. Without a quorum, the status already says that it may be stale."""
    items = (await operation.registry().ls(prefix=HOLD_KEY)).items if status.quorate else []
    return next((item.value_as(Hold) for item in items if item.key == HOLD_KEY), None)


async def _rollout(operation: Operation, status: ClusterStatus) -> RolloutStatus | None:
    _require_quorum(status)
    try:
        return await operation.resources().rollout_status()
    except NoVerb:  # The management features are not installed.
        return None


async def _services(operation: Operation, status: ClusterStatus) -> list[ServiceSummary]:
    """List the failover services. The component has no process while none is defined, and is not started for this."""
    _require_quorum(status)
    from covey.components.interfaces.failover import query_failover
    from covey.components.records.failover import SERVICES

    try:
        services = await query_failover(operation).ls()
    except NoService:
        if (await operation.registry().ls(prefix=SERVICES, limit=1)).items:
            raise NotOnline("the failover component is not running on this node") from None
        return []
    return [ServiceSummary(service.name, service.state, service.node, service.reason) for service in services]


async def _alerts(
    operation: Operation, status: ClusterStatus, unchecked: dict[str, str], failing: list[FailingResponseSummary]
) -> list[AlertSummary]:
    """List the alerts that have fired, most severe first, and add the responses that fail to `failing`."""
    _require_quorum(status)
    conditions = await operation.resources().condition_ls()
    if not_evaluated := [condition.name for condition in conditions if condition.evaluable is False]:
        unchecked["alerts"] = f"not evaluated everywhere: {', '.join(not_evaluated)}"
    names = status.node_names()
    alerts = []
    for condition in conditions:
        for entry in condition.failing or ():
            node = names.get(entry.node, str(entry.node))
            failing.append(FailingResponseSummary(entry.response, condition.name, node, entry.since, entry.reason))
        severity = condition.severity or "warning"
        for alert in condition.fired:
            node = names.get(alert.node, str(alert.node))
            marks = bool(alert.stale), bool(alert.silenced)
            alerts.append(AlertSummary(condition.name, severity, node, alert.key, alert.since, *marks))
    return sorted(alerts, key=lambda alert: (SEVERITY_RANKS.get(alert.severity, 1), alert.condition))


async def _silences(operation: Operation, status: ClusterStatus) -> list[SilenceSummary]:
    _require_quorum(status)
    try:
        silences = await operation.resources().condition_silences()
    except NoVerb:  # The management features are not installed.
        return []
    names = {each.node: status.node_names().get(each.node, str(each.node)) for each in silences if each.node}
    return [
        SilenceSummary(each.condition, names[each.node] if each.node else None, each.resource, each.until, each.reason)
        for each in silences
    ]


async def _failed_plugins(
    operation: Operation, status: ClusterStatus, unchecked: dict[str, str], timeout: float
) -> list[FailedPlugin]:
    """List the failed plugins of this node and, with quorum, of the other members."""

    async def query(name: str, number: int | None) -> list[FailedPlugin] | None:
        try:
            plugins = await asyncio.wait_for(operation.dcm(node=number).plugins(), timeout)
        except TimeoutError, CoveyError:
            return None
        return [FailedPlugin(name, plugin.name, plugin.reason) for plugin in plugins if plugin.state == "failed"]

    own = operation.bus.node
    nodes: dict[str, int | None] = {own.name or "this node": None}
    others = [node for node in status.nodes if node.number != own.number]
    if status.quorate:
        nodes |= {node.name: node.number for node in others if node.state != "offline"}
    elif others:
        unchecked["failed_plugins"] = "only this node was checked"
    results = await asyncio.gather(*(query(name, number) for name, number in nodes.items()))
    if silent := [name for name, failed in zip(nodes, results, strict=True) if failed is None]:
        unchecked["failed_plugins"] = f"no response from {', '.join(silent)}"
    return [plugin for failed in results for plugin in failed or ()]


async def has_halted_steps(operation: Operation) -> bool:
    """Return whether a deletion or a restore is known to await a decision."""
    try:
        return bool(await operation.dcm().cluster_halted_steps())
    except CoveyError:  # For example, the caller lacks the operator role.
        return False
