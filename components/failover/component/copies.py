"""Describes the copies of a replicated service, for `explain.py`. Pure: no I/O."""

from __future__ import annotations

from collections.abc import Iterator

import covey

from ...interfaces.health import Severity
from ..interface import ServiceInstance, ServiceReplication, describe_loss
from ..model.messages import Instance
from ..model.placement import Situation
from ..model.replication import Replication

ROLE_PHRASES = {
    "primary": "has the primary",
    "replica": "has a replica",
    "stopped": "has a stopped instance",
    "absent": "has no instance",
    "unknown": "has an instance whose role is unknown",
}


def instance_row(replication: Replication, node: str, can_take_over: bool | None) -> ServiceInstance:
    """Return a node's entry in the listing. A replica may go on streaming while its node does not report."""
    roster, instance = replication.roster, replication.instances.get(node, Instance())
    data_id = instance.data_id or (roster.members.get(node, "") if roster else "")
    lag = replication.instances[replication.primary].lags.get(data_id) if replication.primary else None
    is_cut_off = bool(replication.primary) and instance.role == "replica" and lag is None
    note = instance.problem or instance.activity or ("it is not streaming" if is_cut_off else "")
    in_sync = node in _complete(replication) if roster else None
    return ServiceInstance(node, instance.role, in_sync, can_take_over, lag, note)


def assess(replication: Replication) -> ServiceReplication:
    """Return how well a service is replicated. Only a primary can tell whether its replicas keep up."""
    roster, definition, is_synchronous = replication.roster, replication.definition, _is_synchronous(replication)
    max_lag = definition.max_lag if is_synchronous is False else None
    if replication.state.stopped:
        return ServiceReplication(is_synchronous, max_lag, degraded=False, commits_wait=False)
    if roster is None or not replication.primary:
        return ServiceReplication(is_synchronous, max_lag, degraded=None, commits_wait=None)
    current = replication.instances[replication.primary].current
    confirmed = {
        node for node in _complete(replication) if node == replication.primary or roster.synced[node] in current
    }
    possible, expected = _keeping_up(replication), set(_expected(replication))
    needed = definition.min_copies if roster.synchronous else 1
    degraded = _verdict(is_true=not expected <= possible, is_false=expected <= confirmed)
    commits_wait = _verdict(is_true=len(possible) < needed, is_false=len(confirmed) >= needed)
    return ServiceReplication(is_synchronous, max_lag, degraded, commits_wait)


def shortage(replication: Replication) -> str:
    """Return which copies a service with a primary lacks and whether commits wait for them, or ""."""
    health, present = assess(replication), _keeping_up(replication)
    reasons = []
    if health.commits_wait:
        needed = replication.definition.min_copies
        reasons.append(f"commits wait, because they need {needed} copies in sync and have {len(present)}")
    if health.degraded:
        missing = [node for node in _expected(replication) if node not in present]
        reasons.append(f"no replica keeps up on {', '.join(missing)}")
    return "; ".join(reasons)


def awaited(replication: Replication) -> str:
    """Return what a service that no node can run is waiting for."""
    if replication.roster is None:
        return "no node can run it"
    if complete := _complete(replication):
        return f"it waits for {' or '.join(complete)}, since no other copy is in sync"
    return "no copy is in sync"


def explain_forced_promotion(situation: Situation, replication: Replication) -> Iterator[str]:
    """Name the command that ends an outage at the price of writes, with the most advanced copy that it would accept."""
    roster = replication.roster
    copies = {node: each for node, each in replication.instances.items() if each.data_id and each.origin}
    nodes = [node for node in sorted(copies) if not situation.unfit_host(node)]
    nodes = [node for node in nodes if roster is None or copies[node].origin == roster.origin]
    if not nodes or set(nodes) & set(_complete(replication)):
        return
    if len({copies[node].origin for node in nodes}) > 1:
        return  # Different databases cannot be compared, and the unwanted ones should be moved away.
    best = max(nodes, key=lambda node: (copies[node].term, copies[node].position or (0, 0)))
    command = f"covey failover promote {situation.name} --to {best} --accept-data-loss"
    yield f"To run it now and give up the writes that {best} lacks, run `{command}`."


def explain_instances(name: str, replication: Replication) -> Iterator[str]:
    """Yield which copies are missing, what may be lost, and a sentence for each instance."""
    if reason := shortage(replication):
        yield f"{name} lacks copies: {reason}."
    if (max_lag := assess(replication).max_lag_bytes) is not None:
        yield f"{describe_loss(name, max_lag)}."
    for node in replication.nodes:
        row = instance_row(replication, node, None)
        facts = [f"{node} {ROLE_PHRASES[row.role]}"]
        if row.role != "absent":
            facts.append({True: "in sync", False: "not in sync", None: "not known to be in sync"}[row.in_sync])
        if row.lag_bytes is not None:
            facts.append(f"{row.lag_bytes} bytes behind")
        elif row.role == "replica":
            facts.append("with an unknown lag")
        yield ": ".join(filter(None, [", ".join(facts), row.note])) + "."


def findings(name: str, replication: Replication) -> Iterator[covey.Finding]:
    """Yield the copies that are missing, and the problems of the instances."""
    code, hint = "doctor.failover_replication", f"see `covey failover why {name}`"
    if reason := shortage(replication):
        severity: Severity = "error" if assess(replication).commits_wait else "warning"
        yield covey.Finding(code, severity, None, f"the service {name} lacks copies: {reason}", hint)
    for node in _expected(replication):
        if problem := replication.instances.get(node, Instance()).problem:
            yield covey.Finding(code, "warning", None, f"the instance of the service {name} on {node}: {problem}", hint)


def _verdict(*, is_true: bool, is_false: bool) -> bool | None:
    """Return None without evidence for either answer."""
    return is_true if is_true or is_false else None


def _is_synchronous(replication: Replication) -> bool | None:
    if replication.state.roster:
        return replication.state.roster.synchronous
    read = [each for each in replication.instances.values() if each.role not in ("unknown", "absent")]
    return read[0].synchronous if read else None


def _complete(replication: Replication) -> list[str]:
    """Return the nodes that are recorded as in sync, and are not known to have lost that data."""
    synced = replication.roster.synced if replication.roster else {}
    return [node for node in sorted(synced) if not replication.has_other_data(node)]


def _keeping_up(replication: Replication) -> set[str]:
    """Return those of them that the primary does not report as lagging."""
    synced = replication.roster.synced if replication.roster else {}
    lagging = replication.instances.get(replication.primary, Instance()).lagging
    return {node for node in _complete(replication) if synced[node] not in lagging}


def _expected(replication: Replication) -> list[str]:
    """Return the nodes that should have a copy. Without `nodes`, those that lack the resource need none."""
    nodes = [node for node in replication.nodes if node not in replication.standby]
    if replication.definition.nodes:
        return nodes
    return [node for node in nodes if replication.instances.get(node, Instance()).role != "absent"]
