"""The order in which a node applies declarations: by `after`, and by the `depends` of their classes. Pure: no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from typing import Literal, NamedTuple

from .declaration import Declaration

Depends = Mapping[str, Iterable[str]]
"""The `depends` of each class whose description is known."""


class _Vertex(NamedTuple):
    """A declaration, or a class, which stands for all its declarations so that the graph stays small."""

    kind: Literal["declaration", "class"]
    name: str


def stages(declarations: Mapping[str, Declaration], depends: Depends) -> list[list[str]]:
    """Group the names so that each comes in a later stage than its predecessors.

    A predecessor that is not among `declarations` is ignored. Those in or after a cycle form the last stage.
    """
    sorter = TopologicalSorter(_graph(declarations, depends))
    with suppress(CycleError):  # The sorter still yields what precedes the cycle.
        sorter.prepare()
    result = []
    unsorted = set(declarations)
    while ready := sorter.get_ready():
        if stage := sorted(vertex.name for vertex in ready if vertex.kind == "declaration"):
            result.append(stage)
            unsorted.difference_update(stage)
        sorter.done(*ready)
    if unsorted:
        result.append(sorted(unsorted))
    return result


def find_cycle(declarations: Mapping[str, Declaration], depends: Depends) -> list[str]:
    """Return declarations of which each waits for the next, and the last for the first, or [] if there are none."""
    try:
        TopologicalSorter(_graph(declarations, depends)).prepare()
    except CycleError as error:
        # The error lists each vertex before the one that waits for it, and repeats the first at the end.
        cycle = error.args[1][1:]
        return [vertex.name for vertex in reversed(cycle) if vertex.kind == "declaration"]
    return []


def _graph(declarations: Mapping[str, Declaration], depends: Depends) -> dict[_Vertex, list[_Vertex]]:
    """Return the predecessors of each vertex.

    A declaration follows those in its `after`, and the classes on which its class depends. A class follows all its
    declarations. `group` is a declaration's class, except that removals have a group of their own.
    """
    graph: dict[_Vertex, list[_Vertex]] = {}
    for name, declaration in declarations.items():
        vertex = _Vertex("declaration", name)
        graph[vertex] = [_Vertex("declaration", other) for other in declaration.after if other in declarations]
        graph[vertex] += [_Vertex("class", cls) for cls in depends.get(declaration.group, ())]
        graph.setdefault(_Vertex("class", declaration.group), []).append(vertex)
    return graph
