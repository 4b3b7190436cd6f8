"""What a plan checks about selectors. `model/selectors.py` explains the bound form, which these functions take."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

from .....bus.rpc.client import Client
from .....config.labels import explain_no_match
from .....config.utilities.suggestions import format_some
from ....client.registry.listing import read_prefix
from ....resources.messages import APPLIED_PREFIX
from ....sections.plan import Plan
from ..model.declaration import Declaration
from ..model.selectors import LabelsByNode, bind_to
from ..rollouts.stored import Applied
from .parsing import warning_at

if TYPE_CHECKING:
    from .....config.loading.error_locator import Problem


def warn_of_unmatched(
    declarations: Mapping[str, Declaration], names: Iterable[str], labels: LabelsByNode
) -> Iterator[Problem]:
    """Warn about the named declarations whose selectors match no node, or not one that their `per_node` names.

    Neither is an error, because a node may get the labels later.
    """
    warned: list[dict[str, str]] = []
    for name in names:
        declaration = declarations[name]
        if not declaration.selector:
            continue
        if declaration.named_nodes:
            for node in sorted((declaration.per_node.keys() & labels.keys()) - set(declaration.nodes)):
                yield warning_at((name, "per_node", node), f"{node} lacks the labels in `nodes`, so this has no effect")
        elif declaration.selector not in warned:
            warned.append(declaration.selector)
            yield warning_at((name, "nodes"), "; ".join(explain_no_match(declaration.selector, labels.values())))


async def bind_to_appliers(
    bus: Client,
    plan: Plan,
    before: Mapping[str, Declaration],
    after: Mapping[str, Declaration],
    nodes: Mapping[str, int],
) -> dict[str, Declaration]:
    """Return `before` with each replaced selector bound to only those of its nodes that have applied the declaration.

    A node can match without that, as when it gets its labels during a halt or a hold. A resource with the same key is
    then the host's own, and `--undefine` must not remove it. `nodes` has the numbers by name.
    """
    result = dict(before)
    replaced = [name for name, each in before.items() if each.selector and each != after.get(name)]
    if not replaced:
        return result
    entries = await read_prefix(bus, APPLIED_PREFIX)
    selected = {entry.value["node"]: set(entry.value_as(Applied).selected) for entry in entries}
    spared: dict[str, list[str]] = {}
    for name in replaced:
        appliers = []
        for node in before[name].named_nodes:
            if name in selected.get(nodes[node], ()):
                appliers.append(node)
            elif name not in after or not after[name].concerns(node):
                spared.setdefault(node, []).append(f"resources/{name}")
        result[name] = bind_to(before[name], appliers)
    for node, names in spared.items():
        plan.warnings.append(
            f"{node} is not known to have applied {format_some(names)}, so --undefine does not apply there"
        )
    return result
