"""Whether a command is allowed, and whether its outcome has been observed. Pure: no I/O.

A command stores a request, and then polls one of these conditions. The condition returns True only on the evidence of a
report or a confirmed stop, and False while that may still come. Otherwise it raises Failed, and says what is unknown.
"""

from collections.abc import Iterable

import covey
from covey.components.interfaces.failover import StartOutcome
from covey.components.management.failover.component.explanations import explain
from covey.components.management.failover.model.placement import Situation
from covey.components.records.hold import HELD

# --- before a command ---------------------------------------------------------------------------------------------


def check_defined(situation: Situation) -> None:
    if not situation.defined:
        raise covey.Refused(f"{situation.name} is already undefined", _see_why(situation))


def check_managed(situation: Situation) -> None:
    check_defined(situation)
    if situation.state.paused:
        raise covey.Refused(f"{situation.name} is paused", f"run `covey failover resume {situation.name}` first")


def check_enabled(situation: Situation) -> None:
    name = situation.name
    check_managed(situation)
    if situation.state.stopped:
        raise covey.Refused(f"{name} is stopped", f"run `covey failover start {name}` first")
    if situation.state.blocked:
        raise covey.Refused(f"{name} is blocked: {explain.summary(situation).reason}", _see_why(situation))


def check_movable(situation: Situation, node: str) -> None:
    check_enabled(situation)
    if reason := situation.unfit(node):
        raise covey.Refused(f"{node} cannot run {situation.name}: {reason}", _see_why(situation))


def is_active_on(situation: Situation, node: str) -> bool:
    """Return whether a node has the service's lock, or has yet to confirm its stop."""
    return situation.holder == node or situation.state.is_owned_by(node)


def may_be_active_on(situation: Situation, node: str) -> bool:
    """Like `is_active_on`, but also where the node has found the service active, or a restore has lost the record."""
    if is_active_on(situation, node) or node in situation.active_nodes:
        return True
    if node in situation.state.blocked:
        return True
    return situation.has_lost_record and node not in situation.members


# --- after a command ----------------------------------------------------------------------------------------------


def has_started(situation: Situation) -> bool:
    """Return whether the service runs, possibly without an addition that has never started."""
    state, node, _ = explain.summary(situation)
    status = situation.status(node)
    if state == "failing":
        return status is not None and not status.failing
    return state == "running"


def is_being_fenced(situation: Situation) -> bool:
    return bool(situation.fence_target and situation.choice)


def check_not_held(situation: Situation) -> None:
    """Raise Failed if a request that has been stored waits for the end of the hold."""
    if situation.held and not situation.state.paused:
        message = f"the request for {situation.name} is stored, but not carried out yet: {HELD}"
        raise covey.Failed(message, "it takes effect then; use --no-wait if that is all you need")


def check_started(situation: Situation) -> bool:
    """Return whether a service has started. Raises Failed if it will not."""
    check_not_held(situation)
    (state, _, reason) = explain.summary(situation)
    if state in ("blocked", "paused", "stopped") and not is_being_fenced(situation):
        raise covey.Failed(f"{situation.name} is not running: {reason}", _see_why(situation))
    _check_attended(situation)
    return has_started(situation)


def has_resumed(situation: Situation, *, awaits_owner: bool) -> bool:
    """The condition of `resume`. `awaits_owner` allows for a node that has just restarted, and does not report yet."""
    if situation.stop_reason:
        return True  # It is not meant to run.
    if awaits_owner and situation.is_left_unattended and not situation.held:
        return False
    return check_started(situation)


def has_arrived(situation: Situation, node: str) -> bool:
    """The condition of `move`."""
    check_not_held(situation)
    where = explain.summary(situation).node
    if has_started(situation) and where == node:
        return True
    if is_being_fenced(situation):
        return False
    try:
        check_movable(situation, node)
    except covey.Refused as error:
        raise covey.Failed(error.message, _see_why(situation)) from None
    if has_started(situation) and situation.state.target != node:
        raise covey.Failed(f"{situation.name} is running on {where} instead", _see_why(situation))
    _check_attended(situation)
    return False


def has_stopped(situation: Situation) -> bool:
    """The condition of `stop`."""
    name = situation.name
    state, _, reason = explain.summary(situation)
    if state in ("blocked", "paused"):
        raise covey.Failed(f"{name} is not stopped: {reason}", _see_why(situation))
    if not situation.state.stopped:
        raise covey.Failed(f"{name} is not stopped: an operator started it again", _see_why(situation))
    if situation.active_nodes:
        check_not_held(situation)
    _check_confirmable(situation, f"{name} will not be started again")
    return state == "stopped" and all(map(situation.has_probed, _staying_nodes(situation)))


def has_left(situation: Situation, node: str) -> bool:
    """The condition of `standby`: the service is not active on the node, and is not on its way to another."""
    name = situation.name
    state, where, reason = explain.summary(situation)
    if node not in situation.standby:
        raise covey.Failed(f"an operator has ended the standby of {node} meanwhile", _see_why(situation))
    if is_being_fenced(situation):
        return False
    if node in situation.active_nodes:
        check_not_held(situation)
    if not may_be_active_on(situation, node):
        return situation.held or state not in ("waiting", "starting", "stopping")
    is_stuck = state in ("blocked", "paused") or (state == "unknown" and where == node)
    if is_stuck:
        raise covey.Failed(f"{node} is in standby, but {name} may still be active there: {reason}", _see_why(situation))
    awaits_takeover = bool(situation.choice) and not (situation.held or situation.is_left_unattended)
    if not awaits_takeover:
        _check_confirmable(situation, f"{node} is in standby")
    return False


def has_pause_settled(situation: Situation) -> bool:
    """Return whether no guard is left that has yet to learn of the pause, or the pause has been called off."""
    return not situation.state.paused or not situation.holder or bool(situation.state.blocked)


def is_left_running(situation: Situation) -> bool:
    """The condition of `pause`: the service's node, if it has one, would leave it running."""
    state = situation.state
    if not has_pause_settled(situation):
        return False
    if state.paused and (nodes := explain.unrecorded_nodes(situation)):
        message = f"{situation.name} is paused, but {explain.describe_unrecorded_run(nodes[0])}"
        raise covey.Failed(message, f"resume it, and pause it again once {nodes[0]} has adopted it")
    has_missed_pause = state.paused and state.active and not (state.unguarded or state.blocked)
    if has_missed_pause and not situation.is_owner_heard:
        message = f"{situation.name} is paused, but {state.owner} has not learned that before its lease expired"
        hint = f"`covey failover resume {situation.name}` lets another node take over"
        raise covey.Failed(f"{message}, so the service has probably stopped", hint)
    return True


def _check_attended(situation: Situation) -> None:
    """Raise Failed if no lease or fencing will let the service start."""
    if situation.is_left_unattended:
        _check_confirmable(situation, f"{situation.name} is not started")


def _check_confirmable(situation: Situation, known: str) -> None:
    """Raise Failed if the owner has stayed silent for its whole lease. Until then, it may only be rejoining."""
    name = situation.name
    owner = situation.state.owner
    has_lease = bool(situation.holder) or situation.has_lost_record
    if situation.state.active and not (situation.is_owner_heard or has_lease):
        raise covey.Failed(
            f"{known}, and it is unknown whether {name} has stopped on {owner}, which does not report",
            f"bring {owner} back, or make sure that it is off and run `covey failover clear {name} --force`",
        )


def _staying_nodes(situation: Situation) -> list[str]:
    return [node for node, member in situation.members.items() if not member.leaving]


def _see_why(situation: Situation) -> str:
    return f"see `covey failover why {situation.name}`"


# --- after an apply -----------------------------------------------------------------------------------------------


def assess_start(situation: Situation, formers: Iterable[Situation] = ()) -> StartOutcome:
    """Return how far a service has got with its definition. `formers` are the situations of `situation.formers`."""
    name = situation.name
    state, node, reason = explain.summary(situation)
    place = f" on {node}" if node else ""
    cause = f": {reason}" if reason else ""
    detail = f"the service {name} is {state}{place}{cause}"
    awaits_operator = situation.held or situation.stop_reason or state in ("blocked", "paused", "unknown")
    if awaits_operator:
        return StartOutcome(name, "other", detail)
    if state in explain.RUNNING_STATES and _is_changing_over(situation, node):
        return StartOutcome(name, "starting", f"the service {name} on {node} has yet to follow its new definition")
    if state == "failing" and has_started(situation):  # It runs without an addition.
        return StartOutcome(name, "failed", detail)
    if state in explain.RUNNING_STATES:
        return StartOutcome(name, "running" if state == "running" else "other", detail)
    if failures := _failures_of_all_candidates(situation):
        return StartOutcome(name, "failed", f"the service {name} has failed on every node that can run it: {failures}")
    if state == "stopped":
        return StartOutcome(name, "unplaced", detail)
    is_instance_starting = situation.replication and situation.replication.starting
    if not (situation.holder or situation.choice or is_instance_starting):
        return StartOutcome(name, "unreported", detail)
    awaits_stuck_service = any(explain.summary(former).state in ("blocked", "paused", "unknown") for former in formers)
    is_held_up = awaits_stuck_service or explain.is_owner_lost(situation)
    return StartOutcome(name, "other" if is_held_up else "starting", detail)


def _is_changing_over(situation: Situation, node: str) -> bool:
    """Return whether the node that runs the service has yet to change its resources, or to hand it over."""
    has_old_resources = situation.current_report(node).fingerprint != situation.definition.fingerprint
    return has_old_resources or not situation.allows(node) or bool(situation.successor(node))


def _failures_of_all_candidates(situation: Situation) -> str:
    """Return why the service has failed on each node that is otherwise fit to run it, or "" if one has yet to try."""
    failures = []
    for node in situation.allowed_nodes(sorted(situation.members)):
        status = situation.status(node)
        if status is None or situation.exclusion(node):
            continue
        if (status.failed and not status.fence_problem) or status.retry:
            failures.append(f"{node}: {status.failed or status.problem}")
        elif not situation.unfit(node):
            return ""
    return "; ".join(failures)
