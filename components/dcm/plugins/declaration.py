"""What the DCM knows of a plugin component, and whether its dependencies can be met. Pure: no I/O."""

import graphlib
from collections.abc import Iterable, Mapping

import msgspec
from covey.components.interfaces.cluster_file import Contributions
from covey.plugins.hookspecs import Component

COMPONENTS_GROUP = "covey.components"

YIELDING_SECTIONS = {"section.fencing": "failover"}
"""By function, the built-in component that gives up its section if a plugin, which may be older, offers the same."""


class Declaration(msgspec.Struct, frozen=True):
    """A validated `Component` as plain data. `options` names the model, or is empty."""

    name: str
    main: str
    offers: dict[str, tuple[str, ...]] = {}
    data: tuple[str, ...] = ()
    options: str = ""
    opt_in: bool = False
    start_timeout: float | None = None
    stop_timeout: float = 5.0
    on_demand: str = ""
    features: tuple[str, ...] = ()
    findings: dict[str, str] = {}
    in_use: tuple[str, ...] = ()
    public_settings: tuple[str, ...] = ()
    sections: tuple[str, ...] = ()

    @property
    def needs(self) -> set[str]:
        """The functions of other components that this one depends on."""
        return {needed for needs in self.offers.values() for needed in needs} - self.offers.keys()

    @property
    def is_built_in(self) -> bool:
        """Whether the component's code is part of covey."""
        return self.main.startswith("covey.")

    def to_component(self) -> Component:
        """Return the part that the dependency graphs use."""
        return Component(self.name, "", self.main, self.offers, self.data)


class Inspection(msgspec.Struct, frozen=True):
    """The result of loading a plugin. One that only wraps the hook has neither a declaration nor a problem."""

    declaration: Declaration | None = None
    problem: str = ""
    detail: str = ""
    incompatible: bool = False
    invalid_options: bool = False


def contributions_of(component: Component | Declaration) -> Contributions:
    """Return the part of a declaration that other processes need."""
    return msgspec.convert(component, Contributions, from_attributes=True)


def without_yielded_sections(declared: Mapping[str, Declaration]) -> dict[str, Declaration]:
    """Return the declarations without the `YIELDING_SECTIONS` that another component offers."""
    result = dict(declared)
    for function, name in YIELDING_SECTIONS.items():
        offering = [plugin for plugin, declaration in declared.items() if function in declaration.offers]
        for plugin in offering:
            if declared[plugin].name == name and len(offering) > 1:
                offers = {each: needs for each, needs in result[plugin].offers.items() if each != function}
                result[plugin] = msgspec.structs.replace(result[plugin], offers=offers)
    return result


def unmet_dependencies(
    core: Iterable[Component], declared: Mapping[str, Declaration], unavailable: Iterable[Declaration] = ()
) -> dict[str, str]:
    """Return why each plugin in `declared` cannot run; the others form valid graphs with `core`.

    Of two that claim one name or function, the earlier wins. `unavailable` components only improve the messages.
    """
    core_declarations = [
        Declaration(declaration.name, declaration.main, declaration.offers, declaration.data) for declaration in core
    ]
    problems: dict[str, str] = {}
    admitted: dict[str, Declaration] = {}
    for plugin, declaration in declared.items():
        if problem := _find_collision(declaration, [*core_declarations, *admitted.values()]):
            problems[plugin] = problem
        else:
            admitted[plugin] = declaration
    known = [*declared.values(), *unavailable]
    # Rejecting a plugin takes its functions away from the others, so the checks repeat until none is rejected.
    while rejected := _missing_dependencies(core_declarations, admitted, known) or _find_cycle(admitted):
        problems |= rejected
        admitted = {plugin: declaration for plugin, declaration in admitted.items() if plugin not in rejected}
    return problems


def _find_collision(declaration: Declaration, earlier: Iterable[Declaration]) -> str:
    for other in earlier:
        if other.name == declaration.name:
            return f"another plugin declares the component {declaration.name!r}"
        if shared := sorted(declaration.offers.keys() & other.offers.keys()):
            return f"the function {shared[0]!r} is already offered by {other.name}"
    return ""


def _missing_dependencies(
    core_declarations: list[Declaration], admitted: Mapping[str, Declaration], known: list[Declaration]
) -> dict[str, str]:
    present = [*core_declarations, *admitted.values()]
    functions = {function for declaration in present for function in declaration.offers}
    names = {declaration.name for declaration in present}
    problems = {}
    for plugin, declaration in admitted.items():
        if absent := sorted(declaration.needs - functions):
            owner = next((other.name for other in known if absent[0] in other.offers), "")
            detail = f" from {owner}, which is not running" if owner else ", which no available component offers"
            problems[plugin] = f"it needs {absent[0]!r}{detail}"
        elif absent := sorted(set(declaration.data) - names):
            problems[plugin] = f"it reads the data of {absent[0]!r}, which is not an available component"
    return problems


def _find_cycle(admitted: Mapping[str, Declaration]) -> dict[str, str]:
    """Return the plugins on one cycle. Core components depend on no plugin, so they are on none."""
    functions = {
        name: (plugin, needs) for plugin, declaration in admitted.items() for name, needs in declaration.offers.items()
    }
    data = {declaration.name: (plugin, declaration.data) for plugin, declaration in admitted.items()}
    for kind, graph in (("functions", functions), ("data", data)):
        try:
            graphlib.TopologicalSorter({vertex: needs for vertex, (_, needs) in graph.items()}).prepare()
        except graphlib.CycleError as error:
            # graphlib lists each vertex before the one that needs it. Reversed, an arrow reads as "needs".
            cycle = error.args[1][::-1]
            problem = f"the declared dependencies of {kind} form a cycle: {' → '.join(cycle)}"
            return {graph[vertex][0]: problem for vertex in cycle}
    return {}
