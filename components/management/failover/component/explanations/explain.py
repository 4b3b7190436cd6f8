"""Describes services for `covey failover ls`, `why` and `covey doctor`. Pure: no I/O."""

import math
from collections.abc import Collection, Iterator, Sequence
from datetime import UTC, datetime
from typing import NamedTuple

import covey
import msgspec
from covey.components.interfaces.failover import Service, ServiceResource
from covey.components.interfaces.health import Severity
from covey.components.management.failover.model.messages import Hazard, SlowStart, Status, Wait
from covey.components.management.failover.model.placement import ACTIVITY, Situation
from covey.components.management.failover.model.resources import needs_fencing
from covey.components.management.failover.model.settings import compare_settings
from covey.components.records.hold import HELD
from covey.components.records.shutdown import SHUTDOWN
from covey.config.labels import explain_no_match, format_labels

from . import backlogs, copies

WITNESS_HINT = (
    "use three registry servers: a small third host will do as a witness (list it in `cluster.servers`, or run "
    "`covey node define` and `covey registry define-server`), left out of `nodes`"
)

RETRY_NOTE = "a class or resource that was only just defined takes a few seconds to be found"

NO_SUCCESSOR = "no other node can run the service"

RUNNING_STATES = ("running", "failing")

UNFENCED = Hazard(
    "unprotected",
    "there is no fence device and no watchdog, so a node that freezes can keep it active after another has taken over",
    "set up one of them, give the service a `fence` command, or accept that with `fence: none`",
)


class Summary(NamedTuple):
    """A service's state, its node or "", and the reason for any state but *running*."""

    state: str
    node: str = ""
    reason: str = ""


def is_owner_lost(situation: Situation) -> bool:
    """Return whether the service's node has vanished, and a takeover needs more than the expiry of its lease.

    That node is `state.owner`. It has vanished if it no longer reports, and has not confirmed the service's stop.
    The expiry is not enough in two cases:

    - The service is or was paused, so the node may keep it running without a lease (`unguarded`).
    - The node can be fenced, and so must be fenced first.
    """
    state = situation.state
    is_gone = state.active and not situation.is_owner_heard
    return is_gone and (state.unguarded or situation.can_fence(state.owner))


def awaits_fencing(situation: Situation) -> bool:
    """Return whether the service's node has vanished, and its fencing will let another take over."""
    return is_owner_lost(situation) and situation.can_fence(situation.state.owner) and not situation.escapes_fencing


def unrecorded_nodes(situation: Situation) -> list[str]:
    """Return the nodes on which the service is active, although the restored state does not name them."""
    return [node for node in situation.active_nodes if situation.is_unrecorded(node)]


def describe_unrecorded_run(node: str) -> str:
    return f"the restored data does not record that it is active on {node}, so the pause does not keep it running there"


def old_terms(situation: Situation) -> str:
    """Return a note if the owner's lock predates the defined lease or stop time, or ""."""
    state = situation.state
    if not state.active or not situation.holder:
        return ""
    if state.terms is None or state.terms == situation.definition.terms:
        return ""
    lease, stop = state.terms
    return f"{situation.name} keeps its lease of {lease:g} s and its stop time of {stop:g} s until it moves"


def describe_no_match(situation: Situation) -> str:
    """Return a note with a suggestion if the service has a selector that matches no node, or ""."""
    selector = situation.definition.selector
    if not selector or situation.allowed_nodes():
        return ""
    return "; ".join(explain_no_match(selector, [each.present for each in situation.labels.values()]))


def _lacks_fencing(situation: Situation, node: str) -> bool:
    """Return whether a service needs fencing, and a node that reports has neither that nor a watchdog."""
    if node not in situation.members or situation.members[node].has_watchdog or situation.can_fence(node):
        return False
    roster = situation.state.roster  # Without one, no instance has been promoted yet.
    return needs_fencing(situation.definition, is_synchronous=roster is None or roster.synchronous)


def lease_left(situation: Situation, seconds: float) -> str:
    return (
        f"The lease of {situation.holder} expires in {math.ceil(seconds)} s, unless it is renewed. "
        "It begins again after a restore, and when the registry's primary changes."
    )


def majority_hint(absent_servers: Sequence[str]) -> str:
    """Return how to make the registry survive the loss of a node."""
    return f"bring back the registry server on {' and '.join(absent_servers)}" if absent_servers else WITNESS_HINT


def new_terms_hint(name: str) -> str:
    """Return how to apply a changed lease or stop time."""
    return f"to apply the new settings without a stop, run `covey failover pause {name}` and then `resume {name}`"


def restart_hint(name: str) -> str:
    """Return how to apply changed settings of a service's resources."""
    return f"to apply the new ones, run `covey failover restart {name}`, or move it"


def summary(situation: Situation) -> Summary:
    """Return what a service is doing."""
    state = situation.state
    if state.blocked:
        node = min(state.blocked)
        return Summary("blocked", node, f"a stop failed on {node}: {state.blocked[node]}")
    if state.paused_for and situation.restart_overdue and is_owner_lost(situation):
        reason = f"it was paused for a restart of {state.paused_for}, and {state.owner} has not returned"
        return Summary("unknown", state.owner, reason)
    if state.paused and (nodes := unrecorded_nodes(situation)):
        return Summary("paused", nodes[0], describe_unrecorded_run(nodes[0]))
    if state.paused:
        reason = f"it resumes when {state.paused_for} has restarted" if state.paused_for else "an operator paused it"
        return Summary("paused", state.owner if state.active else "", reason)
    if situation.held and not situation.shutting_down:
        return _summarize_held(situation)
    if not situation.defined and state.active:
        return _summarize_unconfirmed_stop(situation, "it was undefined")
    if situation.holder:
        return _summarize_holder(situation)
    if situation.stop_reason:
        return _summarize_stopped(situation)
    if not situation.defined:
        return Summary("stopped", reason="it was undefined")
    if choice := situation.choice:
        return Summary("waiting", reason=situation.obstacle(choice) or _describe_next_step(situation, choice))
    if situation.replication and (starting := situation.replication.starting):
        return Summary("waiting", reason=f"the instance on {min(starting)} is starting")
    return summarize_without_candidate(situation)


def _summarize_held(situation: Situation) -> Summary:
    if active := situation.active_nodes:
        return Summary("waiting", active[0], f"it is left active on {', '.join(active)}, because {HELD}")
    may_be_active = situation.state.active or situation.holder or situation.has_lost_record
    if situation.state.stopped and not may_be_active:
        return Summary("stopped", reason="an operator stopped it")
    return Summary("waiting", reason=HELD)


def _describe_next_step(situation: Situation, node: str) -> str:
    if awaits_fencing(situation):
        return _with_fence_problem(situation, f"{node} must fence {situation.state.owner} first")
    return f"{node} is about to start it"


def _with_fence_problem(situation: Situation, reason: str) -> str:
    """Append why a node's recent attempt to fence has failed, if one has."""
    for node in sorted(situation.members):
        if (status := situation.status(node)) and status.fence_problem:
            return f"{reason}; on {node}, {status.fence_problem}"
    return reason


def _summarize_unconfirmed_stop(situation: Situation, cause: str) -> Summary:
    owner = situation.state.owner
    state = "stopping" if situation.is_owner_heard else "unknown"
    return Summary(state, owner, f"{cause}, and {owner} has not confirmed the stop")


def summarize_without_candidate(situation: Situation) -> Summary:
    """Summarize a service that no node can run now: "waiting" if reports are still due, and otherwise "stopped".

    `situation.members` has the nodes' reports. `situation.awaited` has all online nodes, or is empty if the caller
    does not wait for missing reports.
    """
    if note := describe_no_match(situation):
        return Summary("stopped", reason=note)
    definition = situation.definition
    reasons = [f"{node}: {situation.unfit(node)}" for node in situation.allowed_nodes(situation.members)][:5]
    candidates = set(filter(situation.allows, situation.awaited))
    silent = sorted(candidates - situation.members.keys() - situation.standby)
    # A node starts its failover component only once a service is defined, so its report on a new service may be late.
    # The fingerprints differ until a node has taken the service with its present list of resources.
    if silent and situation.state.fingerprint != definition.fingerprint:
        return Summary("waiting", reason="; ".join([f"it has not been probed on {', '.join(silent)} yet", *reasons]))
    # A restore of the registry begins a new `generation`. Replication ignores the reports of any other generation.
    outdated = sorted(node for node, each in situation.members.items() if each.generation != situation.generation)
    if outdated and situation.replication:
        return Summary("waiting", reason=f"there is no current report from {', '.join(outdated)} yet")
    cause = copies.describe_wait(situation.replication) if situation.replication else "no node can run it"
    return Summary("stopped", reason="; ".join([cause, *reasons]))


def _summarize_holder(situation: Situation) -> Summary:
    state = situation.state
    holder = situation.holder
    status = situation.status(holder)
    if status is None:
        reason = f"{holder} holds its lock but does not report; it moves when the lease expires"
        return Summary("unknown", holder, reason)
    if not situation.is_holder_heard:
        taker = f"an earlier node named {holder}, or by {holder} before a reboot"
        return Summary("unknown", holder, f"its lock was taken by {taker}; it waits until the lease expires")
    if state.active and state.owner != holder:
        if situation.can_fence(state.owner):
            reason = f"{holder} is fencing {state.owner}"
            if state.owner in situation.awaited:
                reason += f", unless {state.owner}, which is online, reports in time"
            return Summary("waiting", reason=_with_fence_problem(situation, reason))
        return Summary("starting", holder)
    if status.phase == "running" and status.failing:
        return Summary("failing", holder, status.failing)
    if status.phase == "running" and status.unstarted:
        return Summary("failing", holder, f"it runs without an addition that has never worked ({status.unstarted})")
    if status.phase == "running" and state.active:
        return Summary("running", holder)
    if status.phase == "stopping" or situation.stop_reason:
        reason = f"it is being killed, because {status.killed}" if status.killed else status.stalled
        return Summary("stopping", holder, reason)
    return Summary("starting", holder, "; ".join(_start_details(holder, status)))


def _start_details(node: str, status: Status) -> Iterator[str]:
    if status.stalled:
        yield status.stalled
    if status.instance and status.instance.problem:
        yield status.instance.problem
    if status.failures:
        yield f"it is being restarted after {status.problem}"
    if status.slow_start:
        yield _describe_start(status.slow_start)
    if status.waiting:
        yield f"{node} {_describe_wait(status.waiting)}"


def _is_stalled(situation: Situation) -> bool:
    """Whether a service counts as down although it is only starting or stopping, or its node is online."""
    state, node, _ = summary(situation)
    status = situation.status(node)
    if state == "unknown" and status is not None:
        return status.disowns_lock
    if state not in ("starting", "stopping") or status is None:
        return False
    if status.stalled:
        return True
    # Each node times only its own start, so a service that fails to start on one after another would never be slow.
    reports = filter(None, map(situation.status, situation.members))
    return state == "starting" and any(each.failed or each.retry for each in reports)


def _describe_start(start: SlowStart) -> str:
    text = f"it has been waiting for the start of {start.resource} since {_format_time(start.since)}"
    if start.timeout is None:
        return f"{text}, whose deadline is unknown"
    return f"{text}, which times out after {start.timeout:g} s, at {_format_time(start.since + start.timeout)}"


def _describe_wait(wait: Wait) -> str:
    return f"cannot probe it yet: it waits for {wait.subject}, at most until {_format_time(wait.until)}"


def _format_time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def _summarize_stopped(situation: Situation) -> Summary:
    """The service must not run, but it is *stopped* only when the nodes have confirmed that."""
    cause = situation.stop_reason
    if situation.state.active:
        return _summarize_unconfirmed_stop(situation, cause)
    for node in sorted(situation.members):
        if (status := situation.status(node)) and status.is_active:
            return Summary("stopping", node, f"{cause}, and {node} {ACTIVITY[status.phase]}")
    if cause == SHUTDOWN:
        return Summary("waiting", reason=f"{cause}; it starts a few seconds after the quorum has returned")
    if situation.has_lost_record:
        return Summary("unknown", reason=f"{cause}, but {situation.describe_lost_record()}")
    return Summary("stopped", reason=cause)


def row(situation: Situation, essential: Collection[str] | None = None, absent_servers: Sequence[str] = ()) -> Service:
    """Return a service's entry in the listing. See `sentences` for `essential`."""
    definition = situation.definition
    (state, node, reason) = summary(situation)
    status = situation.status(node)
    pending_fencing = _describe_pending_fencing(situation)
    recovery = situation.recent_recovery
    service = Service(
        name=situation.name,
        state=state,
        node=node or None,
        reason="; ".join(filter(None, [reason, pending_fencing])),
        paused=situation.state.paused,
        paused_for=situation.state.paused_for or None,
        failures=status.failures if status else 0,
        token=situation.state.token if situation.state.active else None,
        nodes=situation.allowed_nodes(),
        selector=definition.selector or msgspec.UNSET,
        resources=[ServiceResource(ref.cls, ref.key) for ref in definition.resources],
        lease_s=definition.ttl,
        stop_timeout_s=definition.stop_timeout,
        enabled=not situation.stop_reason,
        pending_restart=list(status.outdated) if status else [],
        stalled=_is_stalled(situation),
        moved=situation.recent_move,
        moved_at=covey.format_time(situation.state.moved_at) if situation.recent_move else None,
        recovered=f"on {recovery.node}, {recovery.detail}" if recovery else "",
        recovered_at=covey.format_time(recovery.at) if recovery else None,
        pending_fencing=pending_fencing,
        unprotected=_exposure(situation, node, essential or (), absent_servers) if state in RUNNING_STATES else "",
    )
    if (replication := situation.replication) is None:
        return service
    is_healthy = status is not None and status.phase == "running" and not status.failing
    runs = state == "paused" or is_healthy
    return msgspec.structs.replace(
        service,
        reason="; ".join(filter(None, [service.reason, *copies.reasons(replication)])),
        instances=[
            copies.instance_row(replication, each, _can_take_over(situation, each, essential), runs)
            for each in replication.nodes
        ],
        replication=copies.assess(replication),
    )


def outdated_row(situation: Situation, me: str, own: Status | None) -> Service:
    """Return the entry of a service on the node `me`, which has no quorum. `own` is the present status of its guard."""
    service = row(situation)
    owner = situation.state.owner
    if own and own.phase in ("starting", "running", "stopping"):
        state = str(own.phase)
        node = me
        reason = "it stops unless the quorum returns"
    elif service.paused or not service.enabled or service.state == "blocked":
        state = service.state
        node = service.node or ""
        reason = service.reason
    elif own and own.phase == "stopped" and owner in ("", me):
        state = "stopped"
        node = ""
        reason = "it has stopped here, and cannot start without a quorum"
    else:
        state = "unknown"
        node = owner
        reason = f"it has stopped on {owner}, unless that node has a quorum"
    service = msgspec.structs.replace(service, state=state, node=node or None, reason=reason, outdated=True)
    return msgspec.structs.replace(service, instances=msgspec.UNSET, unprotected=msgspec.UNSET)


def _exposure(situation: Situation, owner: str, essential: Collection[str], absent_servers: Sequence[str]) -> str:
    """Return why no other node could safely take a service over, or "". A standby and its outage are planned."""
    hosts = [node for node in situation.addresses if not (situation.status(node) or Status()).missing]
    others = [node for node in situation.allowed_nodes(hosts) if node != owner and node not in situation.standby]
    if not others:
        return ""
    is_planned = bool(absent_servers) and situation.standby.issuperset(absent_servers)
    if owner in essential and not is_planned:
        return f"the registry would lose its majority without {owner}; {majority_hint(absent_servers)}"
    relies_on_devices = any(map(situation.allows, situation.fenceable))
    if relies_on_devices and _lacks_fencing(situation, owner):
        return f"{owner}: {UNFENCED.message}; {UNFENCED.hint}"
    if _takeover_candidates(situation, owner):
        return ""
    reasons = {node: situation.unfit(node) or _takeover_hazards(situation, node, owner)[0].message for node in others}
    return "; ".join(f"{node}: {reason}" for node, reason in reasons.items())


def _can_take_over(situation: Situation, node: str, essential: Collection[str] | None) -> bool | None:
    """Whether a node's instance would be fit for promotion if the primary were lost, or None if that is unknown."""
    state = situation.state
    status = situation.status(node)
    owner = state.owner if state.active else ""
    if state.paused or state.blocked:
        return False
    if node == owner or owner in (essential or ()):
        return False
    if status is None or situation.unfit_host(node):
        return False
    if status.instance is None or status.instance.role == "unknown":
        return None
    if situation.unfit(node):
        return False
    return None if essential is None or _takeover_hazards(situation, node, owner) else True


def sentences(
    situation: Situation, nodes: Sequence[str], essential: Collection[str] | None, absent_servers: Sequence[str] = ()
) -> Iterator[str]:
    """Explain a service's placement, and the position of each of the cluster's `nodes`.

    Without one of the `essential` nodes, the registry has no majority. None means that this is unknown.
    """
    name = situation.name
    (state, node, reason) = summary(situation)
    if state == "blocked":
        yield f"{name} is blocked, because {reason}."
        yield from _explain_block(situation, node)
    elif state == "paused":
        yield from _explain_pause(situation, node)
    elif situation.held and state == "waiting":
        yield f"{name} is neither started nor stopped: {reason}. See `covey cluster resume --plan`."
        return
    elif not situation.defined:
        yield f"{name} may still be active: {reason}. No other service can use its resources meanwhile."
        yield f"If {node} will not return and you are sure that it is not running there, run `{_force_clear(name)}`."
    elif state == "failing":
        yield f"{name} was started on {node}, but is not known to work: {reason}."
    elif state in ("running", "starting", "stopping"):
        yield from _explain_activity(situation, state, node, reason)
    elif state == "stopped" and situation.state.stopped:
        yield f"{name} was stopped by an operator. No node starts it until you run `covey failover start {name}`."
    else:
        yield from _explain_outage(situation, state, reason)
    if situation.replication:
        yield from copies.explain_instances(name, situation.replication)
    if situation.defined:
        for finding in _warnings(situation, node):
            yield f"Warning: {'; '.join(filter(None, [finding.message, finding.hint]))}."
        yield from _explain_candidates(situation, node, nodes, essential)
        if not situation.state.blocked:
            yield from _explain_loss(situation, node, essential, absent_servers)


def _explain_pause(situation: Situation, node: str) -> Iterator[str]:
    name = situation.name
    paused_for = situation.state.paused_for
    if not node:
        yield f"{name} is paused and was not running."
    elif situation.is_unrecorded(node):
        yield f"{name} is paused, but {describe_unrecorded_run(node)}."
    elif situation.state.unguarded:
        yield f"{name} is paused and was left running on {node}."
    else:
        yield f"{name} is paused, but {node} has not learned that, and stops it when its lease ends."
    restart = f"{paused_for} has restarted or " if paused_for else ""
    yield f"It is not monitored, stopped or moved until {restart}you run `covey failover resume {name}`."


def _explain_activity(situation: Situation, state: str, node: str, reason: str) -> Iterator[str]:
    placement = "" if state == "stopping" else _placement_reason(situation, node)
    yield f"{situation.name} is {state} on {node}{placement}."
    if situation.recent_move:
        yield f"It has recently moved {situation.recent_move}."
    if recovery := situation.recent_recovery:
        yield f"It has recently recovered: on {recovery.node}, {recovery.detail}."
    if reason.startswith(("it ", "its ", "an ")):  # Any other reason begins with the name of a node.
        yield f"{reason[0].upper()}{reason[1:]}."
    elif reason:
        yield f"{reason}."


def _explain_outage(situation: Situation, state: str, reason: str) -> Iterator[str]:
    name = situation.name
    is_unknown = state == "unknown"
    full_stop = "" if reason.endswith("?") else "."
    if is_unknown:
        yield f"{name} is in an unknown state: {reason}{full_stop}"
    elif situation.is_left_unattended or situation.has_lost_record:
        yield f"{name} is not started: {reason}{full_stop}"
    else:
        yield f"{name} is not running: {reason}{full_stop}"
    if situation.replication and state == "stopped":
        yield from copies.explain_forced_promotion(situation, situation.replication)
    yield from backlogs.explain_forced_start(situation)
    for former in situation.formers:
        yield f"See `covey failover why {former}`."
    if situation.state.paused:
        resume = f"covey failover resume {name} --force"
        yield f"If you are sure that {situation.state.owner} is down, run `{_force_clear(name)}` and then `{resume}`."
    elif not is_unknown and is_owner_lost(situation):
        yield f"If you are sure that it is not running on {situation.state.owner}, run `{_force_clear(name)}`."


def _fencer(situation: Situation, node: str) -> str:
    """Return the node that fences this one for its failed stop now, or ""."""
    if not situation.fence_target:
        return ""
    return situation.choice if situation.holder in ("", node) else situation.holder


def _describe_pending_fencing(situation: Situation) -> str:
    """Return what delays the fencing of a node for its failed stop, or "" if none is to come."""
    state = situation.state
    is_wanted = state.escalate and not state.stopped
    is_cascade = bool(state.fenced) or len(state.blocked) > 1
    if is_cascade or not (is_wanted and state.blocked):
        return ""
    (node,) = state.blocked
    if not situation.can_fence(node) or _fencer(situation, node):
        return ""
    return f"{node} will be fenced, but not while {situation.fence_obstacle or NO_SUCCESSOR}"


def _explain_block(situation: Situation, node: str) -> Iterator[str]:
    if fencer := _fencer(situation, node):
        yield f"{fencer} is fencing {node}."
        return
    if situation.can_fence(node):
        yield f"{node} is not fenced, because {situation.fence_obstacle or NO_SUCCESSOR}."
        if _describe_pending_fencing(situation):
            yield f"It is fenced as soon as that changes, unless you run `covey failover pause {situation.name}`."
    yield f"No node starts it. Stop its resources on {node}, then run `covey failover clear {situation.name}`."
    if (status := situation.status(node)) and status.misconfigured:
        yield "If a command in its settings is wrong, it is enough to correct that."


def _takeover_hazards(situation: Situation, node: str, owner: str) -> list[Hazard]:
    """Return why a node that is fit to run a service might still fail to take it over from `owner`."""
    status = situation.status(node)
    owner_status = situation.status(owner)
    hazards = [hazard for hazard in (status.hazards if status else ()) if hazard.kind == "takeover"]
    if situation.replication and (handicap := situation.replication.handicap(node)):
        hazards.append(Hazard("takeover", handicap))
    if status is None or owner_status is None or node == owner:
        return hazards
    if situation.members[owner].uid == 0 and situation.members[node].uid and not hazards:
        hazards.append(Hazard("takeover", f"covey runs as root on {owner}, but not there", "use the same user"))
    return hazards + _differing_settings(situation, node, owner, optional=False)


def _differing_settings(situation: Situation, node: str, owner: str, *, optional: bool) -> list[Hazard]:
    """Compare a node's settings with the owner's, except for those that wait for a restart."""
    status = situation.status(node)
    owner_status = situation.status(owner)
    if status is None or owner_status is None:
        return []
    current = {
        resource: each for resource, each in owner_status.digests.items() if resource not in owner_status.outdated
    }
    return list(compare_settings(status.digests, current, owner, optional=optional))


def _explain_candidates(
    situation: Situation, node: str, nodes: Sequence[str], essential: Collection[str] | None
) -> Iterator[str]:
    """Explain which nodes could take a service over from `node`."""
    name = situation.name
    definition = situation.definition
    survivable = essential is not None and node not in essential
    hosts = situation.allowed_nodes()
    if definition.selector:
        yield f"Its nodes are those with {format_labels(definition.selector)}: {', '.join(hosts) or 'none'}."
    for other in dict.fromkeys([*hosts, *nodes]):
        status = situation.status(other)
        if reason := situation.unfit(other):
            retry = "" if situation.unfit(other, retrying=True) else " It tries again if no other node can."
            yield f"{other} cannot run it: {reason}.{retry}"
        elif other != node and status is not None:
            yield f"{other} {_describe_candidate(situation, other, status, node, survivable)}."
            if seconds := situation.hold_down(other):
                yield f"{other} has lost a requirement, so a failback waits until it has met them for {seconds:g} s."
            yield from backlogs.explain_backlog(situation, other)
            differences = _differing_settings(situation, other, node, optional=True)
            yield from (f"On {other}, {difference.message}; {difference.hint}." for difference in differences)
        if status is not None and 0 < status.failures <= definition.restarts and not status.failed:
            allowed = f"{status.failures} of {definition.restarts} restarts"
            yield f"It has used {allowed} on {other}; the last failure was: {status.problem}."
    if note := old_terms(situation):
        yield f"{note}; {new_terms_hint(name)}."


def _describe_candidate(situation: Situation, node: str, status: Status, owner: str, survivable: bool) -> str:
    """Say what a fit node could do. `survivable` means that the registry would outlast the loss of `owner`."""
    if status.waiting:
        return _describe_wait(status.waiting)
    if status.phase != "stopped":
        return ACTIVITY[status.phase]
    if hazards := _takeover_hazards(situation, node, owner):
        return f"may be unable to take it over: {'; '.join(hazard.message for hazard in hazards)}"
    if situation.state.blocked:
        return "can run it once it is no longer blocked"
    if situation.state.paused:
        return "can run it once it is no longer paused"
    if survivable:
        return "can take it over"
    if situation.lost_by_move(node):
        return "can run it after a planned move, once it has caught up"
    return "can run it after a planned move"


def _explain_loss(
    situation: Situation, node: str, essential: Collection[str] | None, absent_servers: Sequence[str]
) -> Iterator[str]:
    """Explain what happens if the service's `node` is lost."""
    definition = situation.definition
    if situation.state.paused_for and node in situation.fenceable:
        yield f"If {node} is lost during the pause, another takes over only when a fence device reports it as off."
    elif situation.state.paused:
        yield "No node takes over during the pause."
    elif essential is None:
        yield "The state of the registry servers is unknown, and so is whether the loss of a node can be survived."
    elif node in essential:
        hint = majority_hint(absent_servers)
        yield f"If {node} is lost, no node takes over, because the registry loses its majority; {hint}."
    elif node and not _takeover_candidates(situation, node):
        yield f"If {node} is lost, no other node is known to be able to take over."
    elif node in situation.fenceable:
        yield "If its node is lost, another takes over when a fence device has turned it off."
    elif node and not old_terms(situation):
        fenced = " and the fence command has succeeded" if definition.fence else ""
        yield f"If its node is lost, another takes over when the lease of {definition.ttl:g} s has expired{fenced}."


def _takeover_candidates(situation: Situation, owner: str) -> list[str]:
    return [node for node in situation.ranking if node != owner and not _takeover_hazards(situation, node, owner)]


def _placement_reason(situation: Situation, node: str) -> str:
    ranking = situation.ranking
    has_list = situation.definition.nodes and not situation.definition.selector
    if successor := situation.successor(node):
        return f", and is about to move to {successor}"
    if node == situation.state.target:
        return ", because an operator moved it there"
    if held_down := [other for other in ranking if situation.hold_down(other)]:
        return f", while {held_down[0]} is held down"
    if situation.definition.failback and (behind := list(filter(situation.is_behind, ranking))):
        return f", while {behind[0]} is behind with its declarations"
    if ranking[:1] in ([node], []):
        return f", the first node {'in its list' if has_list else 'by name'} that can run it"
    return f", where it stays although {ranking[0]} comes first, because `failback` is off"


def _force_clear(name: str) -> str:
    return f"covey failover clear {name} --force"


def _safety_hazards(situation: Situation, node: str) -> list[Hazard]:
    """Return what is unsafe on a node. A lack of protection matters only where the service can run."""
    status = situation.status(node)
    hazards = list(status.hazards) if status else []
    if _lacks_fencing(situation, node):
        hazards.append(UNFENCED)
    can_run = situation.allows(node) and status is not None and not status.missing
    ignored = {"takeover"} if can_run else {"takeover", "unprotected"}
    return [hazard for hazard in hazards if hazard.kind not in ignored]


def _warnings(situation: Situation, owner: str) -> Iterator[covey.Finding]:
    """Yield what is unsafe about a service that may be working well, once for all nodes that agree."""
    name = situation.name
    nodes_by_hazard: dict[Hazard, list[str]] = {}
    for node in sorted(situation.members):
        for hazard in _safety_hazards(situation, node):
            nodes_by_hazard.setdefault(hazard, []).append(node)
    for hazard, nodes in nodes_by_hazard.items():
        code = "doctor.failover_unprotected" if hazard.kind == "unprotected" else "doctor.failover_unsafe"
        severity: Severity = "error" if hazard.kind == "invalid" else "warning"
        yield covey.Finding(
            code, severity, None, f"the service {name} on {', '.join(nodes)}: {hazard.message}", hazard.hint
        )
    if (status := situation.status(owner)) and status.outdated:
        message = f"the service {name} runs on {owner} with earlier settings of {', '.join(status.outdated)}"
        yield covey.Finding("doctor.failover_pending_restart", "warning", None, message, restart_hint(name))


def findings(
    situation: Situation, essential: Collection[str] | None, absent_servers: Sequence[str] = ()
) -> Iterator[covey.Finding]:
    """Yield the problems of a service."""
    name = situation.name
    (state, node, reason) = summary(situation)
    see_why = f"see `covey failover why {name}`"
    if state == "blocked":
        hint = f"stop its resources on {node}, then run `covey failover clear {name}`"
        message = "; ".join(
            filter(None, [f"the service {name} is blocked: {reason}", _describe_pending_fencing(situation)])
        )
        yield covey.Finding("doctor.failover_blocked", "error", None, message, hint)
    elif state == "paused":
        message = f"the service {name} is paused, so nothing monitors or moves it"
        yield covey.Finding("doctor.failover_paused", "warning", None, message, f"run `covey failover resume {name}`")
    elif situation.held and state == "waiting":
        message = f"the service {name} waits: {reason}"
        yield covey.Finding("doctor.failover_down", "warning", None, message, "see `covey cluster resume --plan`")
    elif not situation.defined or (situation.state.stopped and state == "unknown"):
        yield covey.Finding(
            "doctor.failover_degraded", "warning", None, f"the service {name} may still be active: {reason}", see_why
        )
    elif situation.state.stopped:
        message = f"the service {name} was stopped by an operator"
        yield covey.Finding("doctor.failover_stopped", "warning", None, message, f"run `covey failover start {name}`")
    elif state in ("stopped", "waiting", "unknown", "failing") or _is_stalled(situation):
        yield _down_finding(situation, state, reason)
    else:
        yield from _takeover_findings(situation, node, essential or (), absent_servers)
    if note := old_terms(situation):
        yield covey.Finding("doctor.failover_degraded", "warning", None, f"the service {note}", new_terms_hint(name))
    if situation.defined:
        yield from _warnings(situation, node)
    if situation.replication:
        yield from copies.findings(name, situation.replication)
    for other in sorted(situation.members):
        if status := situation.status(other):
            yield from _node_findings(situation, other, status, report_failures=state != "stopped")


def _down_finding(situation: Situation, state: str, reason: str) -> covey.Finding:
    is_down = state in ("stopped", "starting", "stopping") or is_owner_lost(situation)
    severity: Severity = "error" if is_down else "warning"
    hint = f"see `covey failover why {situation.name}`"
    if any(status.missing for status in map(situation.status, situation.members) if status):
        hint += f"; {RETRY_NOTE}"
    message = f"the service {situation.name} may not be running: {reason}"
    return covey.Finding("doctor.failover_down", severity, None, message, hint)


def _node_findings(
    situation: Situation, node: str, status: Status, *, report_failures: bool
) -> Iterator[covey.Finding]:
    name = situation.name
    definition = situation.definition
    failed = "" if status.fence_problem else status.failed
    if report_failures and (failed or status.failures):
        message = f"the service {name} failed on {node}: {failed or status.problem}"
        hint = f"fix it, then run `covey failover clear {name}`"
        yield covey.Finding("doctor.failover_degraded", "warning", None, message, hint)
    if status.stop_seconds > definition.stop_timeout:
        took = f"took {status.stop_seconds:g} s to stop on {node}"
        message = f"the service {name} {took}, but its stop_timeout is {definition.stop_timeout:g} s"
        outcome = "is killed in a partition" if definition.kill else "may outlive its lease"
        hint = f"raise stop_timeout, or it {outcome}"
        yield covey.Finding("doctor.failover_slow_stop", "warning", None, message, hint)


def _takeover_findings(
    situation: Situation, owner: str, essential: Collection[str], absent_servers: Sequence[str]
) -> Iterator[covey.Finding]:
    name = situation.name
    code = "doctor.failover_degraded"
    if len(situation.allowed_nodes(situation.members)) < 2:
        return
    if owner in essential:
        message = f"no node can take over the service {name} if {owner} is lost, since the registry needs {owner}"
        yield covey.Finding(code, "warning", None, message, majority_hint(absent_servers))
    if not set(situation.ranking) - {owner}:
        yield covey.Finding(
            code, "warning", None, f"no other node can take over the service {name}", f"see `covey failover why {name}`"
        )
    for node in situation.ranking:
        for hazard in _takeover_hazards(situation, node, owner):
            message = f"{node} may be unable to take over the service {name}: {hazard.message}"
            yield covey.Finding(code, "warning", None, message, hazard.hint)
