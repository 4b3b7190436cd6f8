"""Describes the copies of a replicated service, for `explain.py`. Pure: no I/O."""

from collections.abc import Iterator

import covey
from covey.components.interfaces.failover import ServiceInstance, ServiceReplication
from covey.components.interfaces.health import Severity
from covey.components.management.failover.interface import describe_loss
from covey.components.management.failover.model.placement import Situation
from covey.components.management.failover.model.replication import Replication

ROLE_PHRASES = {
    "primary": "has the primary",
    "replica": "has a replica",
    "stopped": "has a stopped instance",
    "absent": "has no instance",
    "unknown": "has an instance whose role is unknown",
}


def instance_row(replication: Replication, node: str, can_take_over: bool | None, runs: bool) -> ServiceInstance:
    """Return a node's entry in the listing. A replica may go on streaming while its node does not report.

    `runs` says whether the service is known to be active, without a failing check.
    """
    roster = replication.roster
    instance = replication.instance(node)
    data_id = instance.data_id or (roster.members.get(node, "") if roster else "")
    lag = replication.instances[replication.primary].lags.get(data_id) if replication.primary else None
    is_disconnected = bool(replication.primary) and instance.role == "replica" and lag is None
    if lag is not None and instance.position and instance.replayed is not None:
        lag += max(0, instance.position[1] - instance.replayed)
    notes = [instance.problem, instance.activity, "it is not streaming" if is_disconnected else ""]
    note = next(filter(None, [*notes, replication.handicap(node)]), "")
    in_sync = node in _in_sync(replication) if roster else None
    return ServiceInstance(node, instance.role, in_sync, can_take_over, lag, note, _serves(replication, node, runs))


def _serves(replication: Replication, node: str, runs: bool) -> bool | None:
    instance = replication.instance(node)
    if instance.role == "unknown":
        return None
    if node != replication.primary:
        is_current = instance.data_id in replication.instance(replication.primary).lags
        return is_current and instance.streaming and not instance.replay_lags
    if not runs or instance.position is None:
        return False
    commits_wait = assess(replication).commits_wait
    return None if commits_wait is None else not commits_wait


def assess(replication: Replication) -> ServiceReplication:
    """Return how well a service is replicated. Only a primary can tell whether its replicas keep up."""
    roster = replication.roster
    definition = replication.definition
    is_synchronous = _is_synchronous(replication)
    max_lag = definition.max_lag if is_synchronous is False else None
    if replication.must_stop:
        return ServiceReplication(is_synchronous, max_lag, degraded=False, commits_wait=False)
    if roster is None or not replication.primary:
        return ServiceReplication(is_synchronous, max_lag, degraded=None, commits_wait=None)
    own = replication.instances[replication.primary]
    confirmed = {
        node for node in _in_sync(replication) if node == replication.primary or roster.synced[node] in own.current
    }
    possible = keeping_up(replication)
    expected = set(_expected(replication))
    needed = definition.min_copies if roster.synchronous else 1
    is_degraded = not expected <= possible or bool(_faults(replication))
    is_waiting = len(possible) < needed or bool(_commit_obstacle(replication))
    degraded = _true_false_or_unknown(is_true=is_degraded, is_false=expected <= confirmed)
    commits_wait = _true_false_or_unknown(is_true=is_waiting, is_false=len(confirmed) >= needed)
    return ServiceReplication(is_synchronous, max_lag, degraded, commits_wait)


def _commit_obstacle(replication: Replication) -> str:
    """Return why clients cannot commit on the primary, whatever the roster says, or ""."""
    primary = replication.instance(replication.primary)
    awaits_absent_replica = not set(primary.awaited) <= set(primary.current)
    if primary.problem and awaits_absent_replica:
        return f"it cannot be told which replicas to wait for ({primary.problem})"
    return primary.refusing


def _faults(replication: Replication) -> list[tuple[str, str]]:
    """Return the nodes and texts of what the instances report as wrong, although they may keep up."""
    faults = []
    for node in replication.nodes:
        instance = replication.instance(node)
        is_expected = node in _expected(replication)
        texts = [instance.problem if is_expected else "", instance.unfit, *instance.alerts]
        faults += [(node, text) for text in dict.fromkeys(texts) if text]
    return faults


def reasons(replication: Replication) -> list[str]:
    """Return why a service with a primary is degraded, or why its clients cannot commit."""
    if assess(replication).degraded is None and not shortage(replication):
        return []
    refusal = _commit_obstacle(replication)
    texts = [refusal and f"clients cannot commit, because {refusal}", shortage(replication)]
    return [*filter(None, texts), *(f"{node}: {text}" for node, text in _faults(replication))]


def shortage(replication: Replication) -> str:
    """Return which copies a service with a primary lacks and whether commits wait for them, or ""."""
    health = assess(replication)
    present = keeping_up(replication)
    needed = replication.definition.min_copies
    missing = [node for node in _expected(replication) if node not in present]
    texts = []
    if health.commits_wait and health.synchronous and len(present) < needed:
        texts.append(f"commits wait, because they need {needed} copies in sync and have {len(present)}")
    if health.degraded and missing:
        texts.append(f"no replica keeps up on {', '.join(missing)}")
    return "; ".join(texts)


def describe_wait(replication: Replication) -> str:
    """Return what a service that no node can run is waiting for."""
    if replication.roster is None:  # It is unknown which copies are in sync, as for a new service or after a restore.
        return "no node can run it"
    if complete := _in_sync(replication):
        return f"it waits for {' or '.join(complete)}, since no other copy is in sync"
    return "no copy is in sync"


def explain_forced_promotion(situation: Situation, replication: Replication) -> Iterator[str]:
    """Name the command that ends an outage at the price of writes, with the most advanced copy that it would accept."""
    roster = replication.roster
    copies = {node: each for node, each in replication.instances.items() if each.data_id and each.origin}
    nodes = [node for node in sorted(copies) if not situation.unfit_host(node, retrying=True)]
    nodes = [node for node in nodes if roster is None or copies[node].origin == roster.origin]
    if not nodes or set(nodes) & set(_in_sync(replication)):
        return
    if len({copies[node].origin for node in nodes}) > 1:
        return  # Different databases cannot be compared, and the unwanted ones should be moved away.
    best = max(nodes, key=lambda node: (copies[node].term, copies[node].position or (0, 0)))
    command = f"covey failover promote {situation.name} --to {best} --accept-data-loss"
    yield f"To run it now and give up the writes that {best} lacks, run `{command}`."


def explain_instances(name: str, replication: Replication) -> Iterator[str]:
    """Yield which copies are missing, what may be lost, and a sentence for each instance."""
    if refusal := _commit_obstacle(replication):
        yield f"Clients of {name} cannot commit, because {refusal}."
    if reason := shortage(replication):
        yield f"{name} lacks copies: {reason}."
    if reason.startswith("commits wait"):
        yield "If the missing copies will not return, apply the service with a lower `copies`."
    if (max_lag := assess(replication).max_lag_bytes) is not None:
        yield f"{describe_loss(name, max_lag)}."
    for node in replication.nodes:
        row = instance_row(replication, node, None, False)
        facts = [f"{node} {ROLE_PHRASES[row.role]}"]
        if row.role != "absent":
            facts.append({True: "in sync", False: "not in sync", None: "not known to be in sync"}[row.in_sync])
        if row.lag_bytes is not None:
            facts.append(f"{row.lag_bytes} bytes behind")
        elif row.role == "replica":
            facts.append("with an unknown lag")
        yield ": ".join(filter(None, [", ".join(facts), row.note])) + "."
        yield from (f"On {node}, {text}." for other, text in _faults(replication) if other == node and text != row.note)
        instance = replication.instance(node)
        roster = replication.roster
        if instance.kept and roster is not None and instance.origin == roster.origin:
            command = f"covey failover promote {name} --to {node} --accept-data-loss"
            yield f"To use the copy on {node} instead, and give up the writes that it lacks, run `{command}`."


def findings(name: str, replication: Replication) -> Iterator[covey.Finding]:
    """Yield the copies that are missing, and the problems of the instances."""
    code = "doctor.failover_replication"
    hint = f"see `covey failover why {name}`"
    if reason := shortage(replication):
        severity: Severity = "error" if assess(replication).commits_wait else "warning"
        yield covey.Finding(code, severity, None, f"the service {name} lacks copies: {reason}", hint)
    if refusal := _commit_obstacle(replication):
        yield covey.Finding(code, "error", None, f"clients of the service {name} cannot commit: {refusal}", hint)
    for node, text in _faults(replication):
        yield covey.Finding(code, "warning", None, f"the instance of the service {name} on {node}: {text}", hint)


def _true_false_or_unknown(*, is_true: bool, is_false: bool) -> bool | None:
    return is_true if is_true or is_false else None


def _is_synchronous(replication: Replication) -> bool | None:
    if replication.state.roster:
        return replication.state.roster.synchronous
    read = [each for each in replication.instances.values() if each.role not in ("unknown", "absent")]
    return read[0].synchronous if read else None


def _in_sync(replication: Replication) -> list[str]:
    """Return the nodes that are recorded as in sync, unless somebody has changed their data since."""
    synced = replication.roster.synced if replication.roster else {}
    return [node for node in sorted(synced) if not replication.is_untrusted(node)]


def keeping_up(replication: Replication) -> set[str]:
    """Return the nodes in sync that the primary does not report as lagging."""
    synced = replication.roster.synced if replication.roster else {}
    lagging = replication.instance(replication.primary).lagging
    return {node for node in _in_sync(replication) if synced[node] not in lagging}


def _expected(replication: Replication) -> list[str]:
    """Return the nodes that should have a copy. Without `nodes`, those that lack the resource need none."""
    nodes = [node for node in replication.nodes if node not in replication.standby]
    if replication.definition.nodes:
        return nodes
    return [node for node in nodes if replication.instance(node).role != "absent"]
