"""Dependency graphs of the components, and the start order derived from them. Pure: no I/O.

One graph links functions, so registry reads and writes can become ready separately; the other links components to the
data they read. Cycles are rejected. A component starts at the position of its first function.
"""

from collections.abc import Iterable, Mapping

import msgspec
from covey.errors import CycleError, NotFound
from covey.plugins.hookspecs import Component


class DependencyGraphs(msgspec.Struct, frozen=True):
    """`functions` maps each function to its dependencies; `data` maps each component to those whose data it reads."""

    functions: dict[str, tuple[str, ...]]
    data: dict[str, tuple[str, ...]]
    offered_by: dict[str, str]
    order: tuple[str, ...]

    def functions_of(self, component: str) -> list[str]:
        return [function for function, owner in self.offered_by.items() if owner == component]


def build_graphs(components: Iterable[Component]) -> DependencyGraphs:
    """Build and validate the graphs. Raises CycleError or NotFound."""
    by_name = {component.name: component for component in sorted(components, key=lambda component: component.name)}
    offered_by: dict[str, str] = {}
    functions: dict[str, tuple[str, ...]] = {}
    for name, component in by_name.items():
        for function, needs in component.offers.items():
            if function in offered_by:
                raise CycleError(
                    f"the function {function!r} is offered by {offered_by[function]} and by {name}",
                    "uninstall one of the two packages",
                )
            offered_by[function] = name
            functions[function] = tuple(needs)
    for function, needs in functions.items():
        for needed in needs:
            if needed not in functions:
                raise NotFound(
                    f"{offered_by[function]} offers {function!r}, which needs {needed!r}: no component offers that",
                    "available: " + ", ".join(sorted(functions)),
                )
    data = {name: tuple(sorted(component.data)) for name, component in by_name.items()}
    for name, owners in data.items():
        for owner in owners:
            if owner not in by_name:
                raise NotFound(
                    f"{name} reads the data of {owner!r}, and there is no such component",
                    "available: " + ", ".join(sorted(by_name)),
                )
    # This call only rejects a cycle; the start order follows from the functions.
    topological_order(data, "data")
    order: list[str] = []
    for function in topological_order(functions, "functions"):
        if offered_by[function] not in order:
            order.append(offered_by[function])
    # A component that offers no function has no position yet, and nothing waits for it.
    order += [name for name in by_name if name not in order]
    return DependencyGraphs(functions, data, offered_by, tuple(order))


def topological_order(graph: Mapping[str, tuple[str, ...]], kind: str) -> list[str]:
    """Sort the vertices topologically, breaking ties by name. Raises CycleError showing one cycle."""
    remaining = {vertex: set(needs) for vertex, needs in graph.items()}
    ordered: list[str] = []
    while remaining:
        ready = sorted(vertex for vertex, needs in remaining.items() if not needs)
        if not ready:
            cycle = " → ".join(_find_cycle(remaining))
            raise CycleError(
                f"the declared dependencies of {kind} form a cycle: {cycle}", "remove one of these dependencies"
            )
        for vertex in ready:
            del remaining[vertex]
        for needs in remaining.values():
            needs.difference_update(ready)
        ordered += ready
    return ordered


def _find_cycle(remaining: Mapping[str, set[str]]) -> list[str]:
    """Return a cycle among vertices that all have a dependency. It ends with its first vertex."""
    path = [min(remaining)]
    while True:
        successor = min(remaining[path[-1]] & remaining.keys())
        if successor in path:
            return [*path[path.index(successor) :], successor]
        path.append(successor)


def format_text(graphs: DependencyGraphs) -> str:
    """Format both graphs for a terminal."""
    lines = ["functions, and what each needs:"]
    width = max((len(function) for function in graphs.functions), default=0)
    for function in topological_order(graphs.functions, "functions"):
        needs = ", ".join(graphs.functions[function]) or "nothing"
        lines.append(f"  {function:<{width}}  ({graphs.offered_by[function]}) ← {needs}")
    lines.append("components, and whose data each reads:")
    width = max((len(name) for name in graphs.data), default=0)
    for name in topological_order(graphs.data, "data"):
        lines.append(f"  {name:<{width}}  ← {', '.join(graphs.data[name]) or 'nobody'}")
    lines.append("start order: " + ", ".join(graphs.order))
    return "\n".join(lines)


def format_dot(graphs: DependencyGraphs) -> str:
    """Return both graphs in Graphviz format, with edges pointing at dependencies."""
    lines = ["digraph covey {", "  rankdir=BT;", "  subgraph cluster_functions {", '    label="functions";']
    for function in topological_order(graphs.functions, "functions"):
        lines.append(f'    "{function}" [tooltip="{graphs.offered_by[function]}"];')
        lines += [f'    "{function}" -> "{needed}";' for needed in graphs.functions[function]]
    lines += ["  }", "  subgraph cluster_data {", '    label="data";']
    for name in topological_order(graphs.data, "data"):
        lines.append(f'    "data:{name}" [label="{name}", shape=box];')
        lines += [f'    "data:{name}" -> "data:{owner}";' for owner in graphs.data[name]]
    lines += ["  }", "}"]
    return "\n".join(lines)
