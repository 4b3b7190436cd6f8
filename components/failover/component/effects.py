"""Predicts what a new definition does to a service, by asking the code that will decide it. Pure: no I/O."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

from msgspec.structs import replace

from ..model.messages import Definition, Member, ResourceRef, Status, common_prefix
from ..model.placement import Situation
from .machine import ServiceMachine


class Prediction(NamedTuple):
    """The arguments of `SectionDraft.effect`."""

    node: str | None
    action: Literal["stop", "restart", "move", "start"]
    certain: bool
    note: str = ""
    to: str | None = None


def predict(before: Definition, situation: Situation) -> Iterator[Prediction]:
    """Yield the effects on a service that was defined as `before`. The situation has its new definition."""
    state = situation.state
    if state.active and not situation.defined:
        yield Prediction(state.owner, "stop", state.owner in situation.members, "it is removed")
    elif not situation.defined or state.paused or state.stopped or state.blocked:
        return
    elif state.active:
        yield from _predict_for_owner(before, situation)
    else:
        yield Prediction(situation.choice or None, "start", False, "it is probed on all nodes first")


def _predict_for_owner(before: Definition, situation: Situation) -> Iterator[Prediction]:
    state, definition, owner = situation.state, situation.definition, situation.state.owner
    machine = ServiceMachine(owner)
    machine.guard_version = situation.members.get(owner, Member(version=machine.guard_version)).version
    reports = owner in situation.members
    probed = _after_probes(situation)
    if machine.decide(0.0, situation, None, state.token).mode == "stop":
        yield _predict_hand_over(probed, reports)
        return
    if successor := probed.successor(owner):
        is_probed = before.fingerprint == definition.fingerprint and before.requires == definition.requires
        yield Prediction(owner, "move", reports and is_probed, "it returns to the preferred node", successor)
    elif added := [ref for ref in definition.requires if ref not in before.requires]:
        yield Prediction(owner, "move", False, f"if the new requirement on {_names(added)} is not met")
    active = state.resources or before.resources
    kept = len(common_prefix(active, definition.resources))
    stopping, starting = active[kept:], definition.resources[kept:]
    if stopping and starting:
        yield Prediction(owner, "restart", reports, f"stops {_names(stopping[::-1])}; starts {_names(starting)}")
    elif stopping:
        yield Prediction(owner, "stop", reports, f"only {_names(stopping[::-1])}")
    elif starting:
        yield Prediction(owner, "start", reports, f"only {_names(starting)}")


def _predict_hand_over(situation: Situation, reports: bool) -> Prediction:
    owner, successor = situation.state.owner, situation.choice
    if successor == owner:
        return Prediction(owner, "restart", reports, "its resources cannot be changed while it runs")
    if not successor:
        return Prediction(owner, "stop", reports, "no node can run it now")
    return Prediction(owner, "move", reports, situation.unfit(owner), successor)


def _after_probes(situation: Situation) -> Situation:
    """Return the situation once the nodes have probed the new resources, if they find nothing that is new."""

    def probed(member: Member) -> Member:
        status = member.services.get(situation.name, Status("stopped", epoch=situation.state.epoch))
        return replace(member, services={situation.name: replace(status, fingerprint=situation.definition.fingerprint)})

    return dataclasses.replace(situation, members={node: probed(each) for node, each in situation.members.items()})


def _names(refs: Sequence[ResourceRef]) -> str:
    return ", ".join(map(str, refs))
