"""Dependency graphs built from declarations (INV-30); cycles are rejected."""

import pytest
from covey.components.dcm import covey_component
from covey.components.dcm.plugins.dependencies import build_graphs, format_dot, format_text, topological_order
from covey.errors import CycleError, NotFound
from covey.plugins.hookspecs import Component


def component(name: str, offers: dict[str, tuple[str, ...]], data: tuple[str, ...] = ()) -> Component:
    return Component(name=name, summary="", main="", offers=offers, data=data)


CORE = [
    component(
        "resources", {"resources": ("dcm.local", "registry.reads", "registry.writes", "groups")}, ("dcm", "registry")
    ),
    component("groups", {"groups": ("liveness", "registry.reads", "registry.log")}, ("dcm", "registry")),
    component("liveness", {"liveness": ("dcm.local", "registry.reads", "registry.log")}, ("dcm", "registry")),
    component(
        "registry", {"registry.log": (), "registry.reads": (), "registry.writes": ("registry.log", "groups")}, ()
    ),
    covey_component(),
]


def test_core_components_start_in_the_documented_order() -> None:
    order = build_graphs(CORE).order
    assert [name for name in order if name != "dcm"] == ["registry", "liveness", "groups", "resources"]
    assert build_graphs(list(reversed(CORE))).order == order


def test_every_function_comes_after_what_it_needs() -> None:
    graphs = build_graphs(CORE)
    order = topological_order(graphs.functions, "functions")
    for function, needs in graphs.functions.items():
        assert all(order.index(needed) < order.index(function) for needed in needs)
    assert graphs.functions_of("registry") == ["registry.log", "registry.reads", "registry.writes"]


def test_a_third_party_component_starts_after_its_dependencies() -> None:
    components = [*CORE, component("backup", {"backup": ("registry.writes",)}, ("registry",)), component("idle", {})]
    order = build_graphs(components).order
    assert order.index("backup") > order.index("groups")
    assert order[-1] == "idle"


def test_a_cycle_of_functions_is_shown_in_the_error() -> None:
    bad = [component("a", {"a.x": ("b.y",)}), component("b", {"b.y": ("c.z",)}), component("c", {"c.z": ("a.x",)})]
    with pytest.raises(CycleError, match=r"a\.x → b\.y → c\.z → a\.x"):
        build_graphs([*bad, *CORE])


def test_a_function_that_needs_itself_is_a_cycle() -> None:
    with pytest.raises(CycleError, match="x → x"):
        build_graphs([component("a", {"x": ("x",)})])


def test_the_error_shows_only_the_cycle_and_not_its_dependants() -> None:
    bad = [component("a", {"a": ("b",)}), component("b", {"b": ("c",)}), component("c", {"c": ("b",)})]
    with pytest.raises(CycleError) as caught:
        build_graphs(bad)
    assert "a →" not in caught.value.message
    assert "b → c → b" in caught.value.message


def test_a_cycle_of_data_dependencies_is_refused() -> None:
    with pytest.raises(CycleError, match="dependencies of data form a cycle: a → b → a"):
        build_graphs([component("a", {}, ("b",)), component("b", {}, ("a",))])


def test_a_missing_dependency_is_named_in_the_error() -> None:
    with pytest.raises(NotFound, match="'grups': no component offers that"):
        build_graphs([*CORE, component("x", {"x": ("grups",)})])
    with pytest.raises(NotFound, match="the data of 'store'"):
        build_graphs([component("x", {}, ("store",))])


def test_a_function_offered_twice_is_refused() -> None:
    with pytest.raises(CycleError, match="'groups' is offered by groups and by mine"):
        build_graphs([*CORE, component("mine", {"groups": ()})])


def test_the_text_format_shows_both_graphs_and_the_start_order() -> None:
    shown = format_text(build_graphs(CORE))
    assert "registry.writes  (registry) ← registry.log, groups" in shown
    assert "liveness   ← dcm, registry" in shown
    assert shown.splitlines()[-1].startswith("start order: dcm, registry, liveness")


def test_the_graphviz_format_shows_both_graphs() -> None:
    shown = format_dot(build_graphs(CORE))
    assert '"registry.writes" -> "groups";' in shown
    assert '"data:liveness" -> "data:registry";' in shown
    assert shown.count("{") == shown.count("}")
