"""Checks and explains moves to nodes that have yet to apply a service's declarations. Pure: no I/O.

Those unapplied declarations are a node's *backlog*, which is None while it is unknown. The `holder` is the node that
has the service's lock. The cluster is `held` after a restore, until `covey cluster resume`.
"""

import dataclasses
from collections.abc import Iterator

import covey
from covey.components.management.failover.model.placement import Situation
from msgspec.structs import replace


def exempting(situation: Situation, node: str) -> Situation:
    """Return the situation as it would be during a move to `node` that ignores the node's backlog."""
    return dataclasses.replace(situation, state=replace(situation.state, target=node, exempt=node))


def move_obstacle(situation: Situation, node: str) -> str:
    """Return why `node` may lack declarations that the service's present node has applied, or "".

    The result is also "" if no move would happen: the cluster is held, no other node has the service, or `node` cannot
    run it anyway.
    """
    if situation.held or situation.holder in ("", node) or situation.unfit(node):
        return ""
    if situation.backlog(node) is None or situation.backlog(situation.holder) is None:
        # The two backlogs cannot be compared, so the move is safe only if that of `node` is known to be empty.
        return _describe_backlog(situation, node)
    return describe_loss(situation, node)


def check_move(situation: Situation, node: str) -> None:
    """Raise Refused if a move needs `force`."""
    name = situation.name
    hint = f"correct that first; if {node} can serve as it is, an admin can add --force"
    if _lacks_only_declarations(situation, node):
        raise covey.Refused(f"{node} cannot run {name}: {situation.unfit(node)}", hint)
    if obstacle := move_obstacle(situation, node):
        raise covey.Refused(f"{name} is not moved, because {obstacle} (see `covey cluster drift`)", hint)


def describe_loss(situation: Situation, node: str) -> str:
    """Name a declaration that the owner has and this node lacks, or return ""."""
    lost = situation.lost_by_move(node)
    return f"{node} has yet to apply resources/{lost[0]}" if lost else ""


def explain_backlog(situation: Situation, node: str) -> Iterator[str]:
    """Yield a sentence if other nodes are preferred to this one because of its backlog."""
    if situation.is_behind(node):
        yield f"{_describe_backlog(situation, node)}, so other nodes are preferred; see `covey cluster drift`."


def explain_forced_start(situation: Situation) -> Iterator[str]:
    """Yield advice on forcing a start, if no node may run the service but one lacks only its declarations."""
    nodes = [node for node in situation.allowed_nodes() if _lacks_only_declarations(situation, node)]
    if nodes and not situation.ranking:  # The ranking lists the nodes that can run the service.
        command = f"covey failover move {situation.name} --to {nodes[0]} --force"
        yield f"If {nodes[0]} can serve as it is, an admin can start it there with `{command}`."


def _lacks_only_declarations(situation: Situation, node: str) -> bool:
    """Return whether unapplied declarations are the only reason why a node cannot run the service."""
    if not situation.is_catching_up(node):
        return False
    other_reason = exempting(situation, node).unfit(node)
    return not other_reason


def _describe_backlog(situation: Situation, node: str) -> str:
    """Name the first declaration in a node's backlog, or say that the backlog is unknown. Return "" if it is empty."""
    backlog = situation.backlog(node)
    if backlog is None:
        return f"{node} has yet to compare its declared resources"
    return f"{node} has yet to apply resources/{backlog[0]}" if backlog else ""
