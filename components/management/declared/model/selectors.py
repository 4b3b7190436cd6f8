"""The forms of a declaration that selects its nodes by labels. Pure: no I/O.

- *Written*, in a cluster file and in the history, `nodes` is the selector.
- *Stored*, the selector has a key of its own, and `nodes` has only `NO_NODE`. A rollout matches it with each node's
  labels, so a change of those needs no apply.
- *Bound*, `nodes` has the names of the nodes that match now. A plan checks and previews it like a list of names.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from covey.config.labels import NO_NODE, matches
from msgspec.structs import replace

from .declaration import Declaration

LabelsByNode = Mapping[str, Mapping[str, str]]
"""The labels of each defined node, by its name."""


def encode_selector(entry: dict[str, Any]) -> dict[str, Any]:
    """Return a written entry in its stored form."""
    if not isinstance(entry.get("nodes"), dict):
        return entry
    return entry | {"nodes": [NO_NODE], "selector": entry["nodes"]}


def decode_selector(entry: dict[str, Any]) -> dict[str, Any]:
    """Return a stored entry in its written form."""
    written = dict(entry)
    if "selector" in written:
        written["nodes"] = written.pop("selector")
    return written


def bind_selectors(declarations: Mapping[str, Declaration], labels: LabelsByNode) -> dict[str, Declaration]:
    """Return the declarations in their bound form."""
    bound = dict(declarations)
    for name, declaration in declarations.items():
        if declaration.selector:
            bound[name] = bind_to(declaration, [node for node in labels if matches(declaration.selector, labels[node])])
    return bound


def list_unmatched(
    declarations: Iterable[Declaration], labels: Collection[Mapping[str, str]]
) -> tuple[Declaration, ...]:
    """Return the declarations whose selectors match no node. `labels` has one mapping for each node."""
    selecting = (each for each in declarations if each.selector)
    return tuple(each for each in selecting if not any(matches(each.selector, own) for own in labels))


def bind_to(declaration: Declaration, nodes: Iterable[str]) -> Declaration:
    """Return a declaration that concerns exactly these nodes, even if there are none."""
    return replace(declaration, nodes=tuple(nodes) or (NO_NODE,))
