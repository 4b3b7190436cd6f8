"""What a plan checks about selectors. `model/selectors.py` explains the bound form, which these functions take."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

from .....config.labels import explain_no_match
from .....config.utilities.suggestions import format_some
from ....client.registry.listing import read_prefix
from ....resources.messages import APPLIED_PREFIX
from ..model.declaration import Declaration
from ..model.selectors import LabelsByNode, bind_to
from ..rollouts.stored import Applied
from .context import Apply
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


async def bind_to_appliers(apply: Apply) -> None:
    """Bind each replaced selector in `apply.before` to only those of its nodes that have applied the declaration.

    A node can match without that, as when it gets its labels during a halt or a hold. A resource with the same key is
    then the host's own, and `--undefine` must not remove it.
    """
    replaced = {name: each for name, each in apply.before.items() if each.selector and each != apply.after.get(name)}
    if not replaced:
        return
    entries = await read_prefix(apply.bus, APPLIED_PREFIX)
    selected = {entry.value["node"]: set(entry.value_as(Applied).selected) for entry in entries}
    spared: dict[str, list[str]] = {}
    for name, declaration in replaced.items():
        appliers = []
        for node in declaration.named_nodes:
            if name in selected.get(apply.nodes[node], ()):
                appliers.append(node)
            elif name not in apply.after or not apply.after[name].concerns(node):
                spared.setdefault(node, []).append(f"resources/{name}")
        apply.before[name] = bind_to(declaration, appliers)
    for node, names in spared.items():
        apply.plan.warnings.append(
            f"{node} is not known to have applied {format_some(names)}, so --undefine does not apply there"
        )
