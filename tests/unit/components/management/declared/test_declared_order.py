"""The order of declarations."""

from covey.components.management.declared.model.declaration import Declaration
from covey.components.management.declared.model.order import find_cycle, sort_declarations


def declare(cls: str, *after: str) -> Declaration:
    return Declaration(cls=cls, values={}, after=after)


def test_a_declaration_follows_its_after_and_the_classes_that_its_class_depends_on():
    declarations = {"grant": declare("Grant", "db"), "db": declare("Db"), "b": declare("Role"), "a": declare("Role")}
    assert sort_declarations(declarations, {"Db": ["Role", "Host"]}) == ["a", "b", "db", "grant"]
    assert find_cycle(declarations, {"Db": ["Role"]}) == []


def test_a_predecessor_that_is_not_given_is_ignored():
    assert sort_declarations({"a": declare("Note", "elsewhere")}, {}) == ["a"]


def test_a_cycle_through_a_class_is_found_and_comes_last():
    declarations = {"role": declare("Role", "db"), "db": declare("Db"), "note": declare("Note")}
    assert sorted(find_cycle(declarations, {"Db": ["Role"]})) == ["db", "role"]
    assert sort_declarations(declarations, {"Db": ["Role"]}) == ["note", "db", "role"]


def test_each_member_of_a_cycle_waits_for_the_next():
    cycle = find_cycle({"a": declare("Note", "b"), "b": declare("Note", "c"), "c": declare("Note", "a")}, {})
    assert "".join(cycle) in "abcab"
    assert len(cycle) == 3
