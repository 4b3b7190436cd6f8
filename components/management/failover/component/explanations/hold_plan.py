"""What the end of the hold after a restore would do to a service. Pure: no I/O.

During the *hold*, which lasts until `covey cluster resume`, no node takes a service, fences or applies declarations.
"""

from collections.abc import Iterator
from dataclasses import replace

import msgspec
from covey.components.interfaces.hold import ServiceStep
from covey.components.management.failover.model.messages import Status
from covey.components.management.failover.model.placement import Situation
from covey.components.records.label_states import LabelState

from .explain import awaits_fencing, is_owner_lost, summarize_without_candidate, summary


def steps_after_hold(situation: Situation) -> Iterator[ServiceStep]:
    """Yield what the end of the hold would do to a service."""
    situation = replace(_without_failures(situation), held=False)
    name = situation.name
    state = situation.state
    active = situation.active_nodes
    if state.paused or state.blocked:
        fencing = situation.fence_target and f"; {situation.fence_target} may then be fenced"
        yield ServiceStep(name, "none", None, summary(situation).reason + fencing)
        return
    awaits_rollout = not situation.choice
    if awaits_rollout:
        situation = _assume_caught_up(situation)
    chosen = situation.choice if situation.defined else ""
    if state.owner == situation.holder and state.owner in set(active).intersection(situation.ranking):
        chosen = chosen and state.owner  # It has kept its lock through the restore.
    if chosen:
        cause = f"it is to run on {chosen}"
    elif not situation.defined:
        cause = "it is not defined"
    else:
        cause = "an operator stopped it" if state.stopped else summarize_without_candidate(situation).reason
    yield from (ServiceStep(name, "stop", node, cause) for node in active if node != chosen)
    if chosen:
        condition = "on the first matching node that has applied its declarations" if awaits_rollout else ""
        must_wait = situation.has_lost_record and chosen not in active
        wait = f"{situation.describe_lost_record()}, so it starts no earlier" if must_wait else ""
        note = _join(wait, condition, _note_on_start(replace(situation, restore=None), chosen))
        yield ServiceStep(name, "adopt" if chosen in active else "start", chosen, note)
    elif (fencing := _note_on_later_fencing(situation)) or not active:
        yield ServiceStep(name, "none", None, _join(cause, fencing))


def _assume_caught_up(situation: Situation) -> Situation:
    """Return the situation as if each node had applied the declarations that its labels select.

    A node shows that progress by reporting its labels as `caught_up`, so this copies the present labels to that field.
    No node can really catch up until the hold ends.
    """
    labels = {node: LabelState(present=each.present, caught_up=each.present) for node, each in situation.labels.items()}
    return replace(situation, labels=labels)


def _without_failures(situation: Situation) -> Situation:
    """Return the situation once the nodes have forgotten the service's failures, as they do when a hold ends."""
    members = dict(situation.members)
    for node, member in situation.members.items():
        if status := member.services.get(situation.name):
            status = msgspec.structs.replace(status, failed="")
            members[node] = msgspec.structs.replace(member, services={situation.name: status})
    return replace(situation, members=members)


def _note_on_start(situation: Situation, node: str) -> str:
    owner = situation.state.owner
    if awaits_fencing(situation):
        return f"after fencing {owner}; a move to another cluster since the backup may be unknown here"
    if is_owner_lost(situation):
        return situation.obstacle(node)
    status = situation.members[node].services.get(situation.name, Status())
    if node in situation.active_nodes and status.fingerprint != situation.definition.fingerprint:
        return "it is restarted, because its resources differ from the definition"
    return ""


def _note_on_later_fencing(situation: Situation) -> str:
    """Return a note that the service's last node will be fenced before a later start, or "" if it will not.

    This is for a service that no node can run yet. A node may become able to, once it has applied its declarations.
    """
    owner = situation.state.owner
    if not situation.defined or situation.state.stopped:
        return ""
    if awaits_fencing(situation):
        return f"once a node can run it, it starts after fencing {owner}"
    return ""


def _join(*notes: str) -> str:
    return "; ".join(filter(None, notes))
