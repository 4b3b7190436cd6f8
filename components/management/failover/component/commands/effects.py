"""Predicts what a command does to a service, by asking the code that will decide it. Pure: no I/O."""

import dataclasses
from collections.abc import Collection, Iterator, Sequence
from typing import Literal, NamedTuple

from covey.components.management.failover.component.explanations.backlogs import describe_loss
from covey.components.management.failover.component.explanations.copies import keeping_up
from covey.components.management.failover.component.running.machine import ServiceMachine
from covey.components.management.failover.model.messages import Member, Status, common_prefix
from covey.components.management.failover.model.placement import Situation
from covey.components.records.failover import Definition, ResourceRef
from covey.components.records.label_states import LabelState
from msgspec.structs import replace

from .planned_stops import unfit_reason


class Prediction(NamedTuple):
    """The arguments of `SectionDraft.effect`."""

    node: str | None
    action: Literal["stop", "restart", "move", "start", "block_commits"]
    certain: bool
    note: str = ""
    to: str | None = None
    is_hazard: bool = False


def predict(before: Situation, situation: Situation) -> Iterator[Prediction]:
    """Yield the effects of a change from one situation to another, such as a new definition or a node in standby."""
    state = situation.state
    awaits_operator = state.paused or situation.stop_reason or state.blocked
    if state.active and not situation.defined:
        yield Prediction(state.owner, "stop", state.owner in situation.members, "it is removed")
    elif not situation.defined or awaits_operator:
        return
    elif situation.held and (hazards := list(_predict_during_hold(_after_probes(before), _after_probes(situation)))):
        yield from hazards
    elif state.active:
        effects = list(_predict_for_owner(before.definition, situation))
        yield from effects
        if not any(effect.is_hazard for effect in effects):
            yield from _predict_commits(before, _after_probes(situation))
    elif before.definition != situation.definition:
        yield Prediction(situation.choice or None, "start", False, "it is probed on all nodes first")


def predict_relabelling(before: Situation, node: str, labels: dict[str, str]) -> Iterator[Prediction]:
    """Yield the effects of a node's new labels, once it has caught up with them."""
    caught_up = LabelState(labels, labels, backlog=before.labels.get(node, LabelState()).backlog)
    after = dataclasses.replace(before, labels=before.labels | {node: caught_up})
    if before.allows(node) == after.allows(node):
        return
    if effects := list(predict(before, after)):
        yield from effects
    elif before.choice and not after.choice:  # It is paused, blocked or between two nodes.
        yield Prediction(node, "stop", False, "no node could run it when it is resumed or started", is_hazard=True)


def without_nodes(situation: Situation, absent: Collection[str], standby: Collection[str]) -> Situation:
    """Return the situation once some nodes have begun to leave, and others are in standby."""
    leaving = {node: replace(each, leaving=True) for node, each in situation.members.items() if node in absent}
    return dataclasses.replace(situation, members=situation.members | leaving, standby=situation.standby.union(standby))


def with_unmet(situation: Situation, nodes: Collection[str], ref: ResourceRef) -> Situation:
    """Return the situation once some nodes have found that they do not meet a requirement."""
    members = dict(situation.members)
    for node in members.keys() & nodes:
        status = replace(situation.status(node) or Status(), unmet=str(ref))
        members[node] = replace(members[node], services={situation.name: status})
    return dataclasses.replace(situation, members=members)


def _predict_during_hold(before: Situation, after: Situation) -> Iterator[Prediction]:
    """Go by what the nodes report, because the restored state may be wrong about the owner."""
    for node in before.active_nodes:
        if after.members[node].leaving:
            yield Prediction(node, "stop", True, "no node starts it while the cluster is held", is_hazard=True)
        elif node in after.standby - before.standby:
            yield Prediction(node, "stop", False, "it stays there while the cluster is held", is_hazard=True)
        elif before.choice and not after.choice:
            yield Prediction(node, "stop", False, "no node could run it when the hold ends", is_hazard=True)


def _predict_commits(before: Situation, after: Situation) -> Iterator[Prediction]:
    """A replica outlives its daemon, and one in standby runs while it is needed. But its host is about to go down."""
    if before.replication is None or not (before.replication.roster and before.replication.roster.synchronous):
        return
    present = keeping_up(before.replication)
    owner = before.state.owner
    leaving = {node for node, member in after.members.items() if member.leaving}
    remaining = present.intersection(after.definition.nodes or present) - leaving
    needed = after.definition.min_copies
    if len(remaining) < needed and len(present) >= before.definition.min_copies:
        note = f"they need {needed} copies in sync, and only {len(remaining)} would be left"
        yield Prediction(owner, "block_commits", owner in leaving, note, is_hazard=True)
        return
    awaited = sorted(leaving.intersection(before.replication.roster.members))
    unfit = unfit_reason(before, owner)
    if awaited and unfit and owner not in leaving:
        note = f"the primary would go on waiting for {', '.join(awaited)}: {unfit}"
        yield Prediction(owner, "block_commits", False, note, is_hazard=True)


def _predict_for_owner(before: Definition, situation: Situation) -> Iterator[Prediction]:
    state = situation.state
    definition = situation.definition
    owner = situation.state.owner
    machine = ServiceMachine(owner)
    reports = owner in situation.members
    probed = _after_probes(situation)
    status = probed.status(owner) or Status()
    must_leave = reports and (situation.members[owner].leaving or status.unmet)
    if must_leave or machine.decide(0.0, situation, None, state.token).mode == "stop":
        yield _predict_hand_over(probed, reports)
        return
    if successor := probed.successor(owner):
        is_probed = before.fingerprint == definition.fingerprint and before.requires == definition.requires
        yield Prediction(owner, "move", reports and is_probed, "it returns to the preferred node", successor)
    elif added := [ref for ref in definition.requires if ref not in before.requires]:
        action: Literal["move", "stop"] = "move" if set(probed.ranking) - {owner} else "stop"
        yield Prediction(owner, action, False, f"if the new requirement on {_names(added)} is not met")
    active = state.resources or before.resources
    kept = len(common_prefix(active, definition.resources))
    stopping = active[kept:]
    starting = definition.resources[kept:]
    if stopping and starting:
        yield Prediction(owner, "restart", reports, f"stops {_names(stopping[::-1])}; starts {_names(starting)}")
    elif stopping:
        yield Prediction(owner, "stop", reports, f"only {_names(stopping[::-1])}")
    elif starting:
        yield Prediction(owner, "start", reports, f"only {_names(starting)}")


def _predict_hand_over(situation: Situation, reports: bool) -> Prediction:
    owner = situation.state.owner
    successor = situation.choice
    if successor == owner:
        return Prediction(owner, "restart", reports, "its resources cannot be changed while it runs")
    if not successor:
        return Prediction(owner, "stop", reports, "no node can run it now", is_hazard=True)
    if unfit := unfit_reason(situation, successor):
        note = f"{successor} may fail to take over: {unfit}"
        return Prediction(owner, "move", reports, note, successor, is_hazard=True)
    if loss := describe_loss(situation, successor):
        return Prediction(owner, "move", reports, loss, successor, is_hazard=True)
    return Prediction(owner, "move", reports, situation.unfit(owner), successor)


def _after_probes(situation: Situation) -> Situation:
    """Return the situation once the nodes have probed the new resources, if they find nothing that is new."""

    def probed(member: Member) -> Member:
        status = member.services.get(situation.name, Status("stopped", epoch=situation.state.epoch))
        return replace(member, services={situation.name: replace(status, fingerprint=situation.definition.fingerprint)})

    return dataclasses.replace(situation, members={node: probed(each) for node, each in situation.members.items()})


def _names(refs: Sequence[ResourceRef]) -> str:
    return ", ".join(map(str, refs))
