"""Refuses commands that would stop an instance of a replicated service which the rest cannot do without. Pure: no I/O.

An instance is *unfit* if its controller says that it could not be restarted or reconfigured, as after a mistake in its
files. It goes on working until something needs either.
"""

import covey
from covey.components.management.failover.model.placement import Situation


def check_move(situation: Situation, target: str) -> None:
    """Raise Refused unless the target can serve at once, and will have the copies that its commits need."""
    replication = situation.replication
    owner = situation.holder
    if replication is None or owner in ("", target):
        return
    _check_successor(situation, target)
    roster = replication.roster
    unfit = unfit_reason(situation, owner)
    if roster is None or not roster.synchronous:
        return
    needs_every_copy = len(roster.synced) <= situation.definition.min_copies
    if unfit and needs_every_copy:
        raise _refusal(situation, f"commits would wait for {owner}, which would not start as a replica: {unfit}")


def check_restart(situation: Situation) -> None:
    """Raise Refused if the primary would not start again."""
    if unfit := unfit_reason(situation, situation.holder):
        raise _refusal(situation, f"{situation.name} would not start again on {situation.holder}: {unfit}")


def check_standby(situation: Situation, node: str) -> None:
    """Raise Refused if the service would seem able to do without a node, but could not."""
    replication = situation.replication
    owner = situation.holder
    if replication is None or replication.roster is None or not owner:
        return
    is_awaited = replication.roster.synchronous and node in replication.roster.members
    if node == owner and (spares := situation.spares(node)):
        _check_successor(situation, spares[0])
    elif node != owner and is_awaited and (unfit := unfit_reason(situation, owner)):
        raise _refusal(situation, f"the primary of {situation.name} would go on waiting for {node}: {unfit}")


def check_resume(situation: Situation) -> None:
    """Raise Refused if the end of a pause would stop a copy that was promoted by hand, and use an older one."""
    replication = situation.replication
    name = situation.name
    if replication is None or not situation.state.paused:
        return
    for node in filter(replication.has_foreign_writes, replication.nodes):
        if replication.instances[node].role == "primary":
            raise covey.Refused(
                f"{name} stays paused, because its instance on {node} was promoted by hand",
                f"to go on with that copy, first run `covey failover promote {name} --to {node} --accept-data-loss`; "
                "with --force, another copy is used and that one is kept",
            )


def _check_successor(situation: Situation, node: str) -> None:
    if situation.replication and (handicap := situation.replication.handicap(node)):
        raise _refusal(situation, f"{node} cannot take over {situation.name} now: {handicap}")


def unfit_reason(situation: Situation, node: str) -> str:
    """Return why a node's instance is unfit, or ""."""
    return situation.replication.instance(node).unfit if situation.replication else ""


def _refusal(situation: Situation, message: str) -> covey.Refused:
    return covey.Refused(message, f"correct that first; see `covey failover why {situation.name}`")
