"""Tells `covey cluster offline` what is left of a service. Pure: no I/O."""

from collections.abc import Iterator

from covey.components.interfaces.shutdown import Remainder
from covey.components.management.failover.model.messages import Status
from covey.components.management.failover.model.placement import Situation


def find_remainders(situation: Situation) -> Iterator[Remainder]:
    """Yield the nodes on which a service may still be active."""
    name = situation.name
    state = situation.state
    if state.blocked:
        for node, problem in state.blocked.items():
            message = f"the stop of {name} failed on {node} ({problem}), so it stays blocked"
            yield Remainder(name, node, "blocked", message)
    elif state.paused:
        yield from _find_paused(situation)
    elif state.active and state.owner != situation.holder and not situation.is_owner_heard:
        message = f"{state.owner} does not report, and has not confirmed the stop of {name}"
        if situation.can_fence(state.owner):
            message += ", so it may be fenced when the cluster returns"
        yield Remainder(name, state.owner, "silent", message)
    else:
        yield from _find_unfinished(situation)


def _find_paused(situation: Situation) -> Iterator[Remainder]:
    name = situation.name
    state = situation.state
    if state.active and situation.holder == state.owner:  # Its guard still stops the service when the lease ends.
        yield Remainder(name, state.owner, "pending", f"the pause of {name} has not reached {state.owner}")
    elif state.active:
        yield Remainder(name, state.owner, "paused", f"{name} is paused, so it keeps running on {state.owner}")
    for node, member in situation.members.items():
        if member.services.get(name, Status()).has_replica:
            yield Remainder(name, node, "paused", f"{name} is paused, so its replica keeps running on {node}")


def _find_unfinished(situation: Situation) -> Iterator[Remainder]:
    name = situation.name
    active_nodes = situation.active_nodes
    for node in sorted({*situation.members, situation.state.owner} - {""}):
        status = situation.status(node) or Status()
        is_halting_replica = status.instance is not None and bool(status.instance.activity)
        has_claim = situation.holder == node or situation.state.is_owned_by(node)
        if status.phase == "stopping" or is_halting_replica:
            yield Remainder(name, node, "stopping", f"{name} is still stopping on {node}")
        elif has_claim or node in active_nodes or status.has_replica:
            yield Remainder(name, node, "pending", f"{node} has not confirmed the stop of {name}")
