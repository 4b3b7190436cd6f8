"""Values that keep the text of the file, because they become arguments or environment variables.

YAML reads `1.10`, `010`, `1e3` and `True` as numbers and booleans, which print differently. Where a model has the type
`Verbatim`, or a check yields a `VerbatimAt`, the loader takes the characters that were written instead.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Annotated, Any, NamedTuple

from pydantic import WithJsonSchema

from .model_fields import annotations_below, marks_of
from .yaml_tree import Scalar, Section, Sequence, Tree, replace_subtree, subtree

Path = tuple[str | int, ...]


@dataclass(frozen=True)
class KeepText:
    """Annotation metadata: all scalars in the value, or in its part `below`, keep their text."""

    below: Path = ()


Verbatim = Annotated[
    str, KeepText(), WithJsonSchema({"anyOf": [{"type": "string"}, {"type": "number"}, {"type": "boolean"}]})
]
"""A string that need not be quoted when it looks like a number, a boolean or null."""


class VerbatimAt(NamedTuple):
    """Yielded by a check: all scalars at or below `path` keep their text."""

    path: Path


def keep_marked(root: Tree, model: Any, path: Path = ()) -> None:
    """Turn scalars into their text wherever `model`, which describes the subtree at `path`, asks for it."""
    node = subtree(root, path)
    for marked in list(_marked_paths(node, [model], path)) if node is not None else ():
        keep_text(root, marked)


def keep_text(root: Tree, path: Path) -> None:
    """Turn all scalars at or below a path into their text. A value that was left out stays null."""
    node = subtree(root, path)
    for step, _ in _children(node):
        keep_text(root, (*path, step))
    if isinstance(node, Scalar) and node.written and not isinstance(node.value, str):
        replace_subtree(root, path, replace(node, value=node.written))


def _marked_paths(tree: Tree, annotations: list[Any], path: Path) -> Iterator[Path]:
    for annotation in annotations:
        yield from ((*path, *mark.below) for mark in marks_of(annotation) if isinstance(mark, KeepText))
    for step, child in _children(tree):
        if not _has_only_text(child):  # This is much faster than looking at the annotations.
            below = annotations_below(annotations, step)
            yield from _marked_paths(child, below, (*path, step)) if below else ()


def _has_only_text(tree: Tree) -> bool:
    if isinstance(tree, Scalar):
        return isinstance(tree.value, str)
    return all(_has_only_text(child) for _, child in _children(tree))


def _children(tree: Tree | None) -> Iterable[tuple[str | int, Tree]]:
    if isinstance(tree, Section):
        return tree.items.items()
    return enumerate(tree.items) if isinstance(tree, Sequence) else ()
