"""The order in which a node applies declarations: by `after`, and by the `depends` of their classes. Pure: no I/O."""

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from typing import Literal

from .declaration import Declaration

Depends = Mapping[str, Iterable[str]]
"""The `depends` of each class whose description is known."""


_Vertex = tuple[Literal["declaration", "class"], str]
"""A declaration, or a class, which stands for all its declarations so that the graph stays small."""


def sort_declarations(declarations: Mapping[str, Declaration], depends: Depends) -> list[str]:
    """Return the names so that each comes after its predecessors.

    A predecessor that is not among `declarations` is ignored. Those in or after a cycle come last.
    """
    sorter = TopologicalSorter(_graph(declarations, depends))
    with suppress(CycleError):  # The sorter still yields what precedes the cycle.
        sorter.prepare()
    names: list[str] = []
    while ready := sorter.get_ready():
        names += sorted(name for kind, name in ready if kind == "declaration")
        sorter.done(*ready)
    return names + sorted(declarations.keys() - names)


def find_cycle(declarations: Mapping[str, Declaration], depends: Depends) -> list[str]:
    """Return declarations of which each waits for the next, and the last for the first, or [] if there are none."""
    try:
        TopologicalSorter(_graph(declarations, depends)).prepare()
    except CycleError as error:
        # The error lists each vertex before the one that waits for it, and repeats the first at the end.
        cycle = error.args[1][1:]
        return [name for kind, name in reversed(cycle) if kind == "declaration"]
    return []


def list_successors(predecessors: Mapping[str, Collection[str]], names: Iterable[str]) -> set[str]:
    """Return some names together with all that follow them, directly or not, given the `predecessors` of each."""
    found = set(names)
    while new := {name for name, earlier in predecessors.items() if name not in found and found.intersection(earlier)}:
        found |= new
    return found


def with_dependants(declarations: Mapping[str, Declaration], names: Iterable[str]) -> set[str]:
    """Return some names together with the declarations that refer to them, directly or not."""
    return list_successors({name: each.sources for name, each in declarations.items() if each.sources}, names)


def _graph(declarations: Mapping[str, Declaration], depends: Depends) -> dict[_Vertex, list[_Vertex]]:
    """Return the predecessors of each vertex.

    A declaration follows those in its `after`, and the classes on which its class depends. A class follows all its
    declarations. `group` is a declaration's class, except that removals have a group of their own.
    """
    graph: dict[_Vertex, list[_Vertex]] = {}
    for name, declaration in declarations.items():
        vertex: _Vertex = ("declaration", name)
        graph[vertex] = [("declaration", other) for other in declaration.after if other in declarations]
        graph[vertex] += [("class", cls) for cls in depends.get(declaration.group, ())]
        graph.setdefault(("class", declaration.group), []).append(vertex)
    return graph
