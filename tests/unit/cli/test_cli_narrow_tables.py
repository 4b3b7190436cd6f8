"""At 80 columns, a table keeps what users look for, and wraps nothing for the sake of an optional column."""

from importlib.resources import files

import pytest
import yaml
from covey.cli.core.output import Table, fit_table
from covey.cli.resource.column_priority import MAIN_ATTRIBUTES, sort_by_priority


@pytest.mark.parametrize(("width", "hidden"), [(80, ["id"]), (82, [])])
def test_an_optional_column_is_hidden_unless_it_fits_without_wrapping(width: int, hidden: list[str]) -> None:
    row = (1, "n1", "online", "127.1.0.1/16, 127.2.0.1/16", "f" * 32)
    table = Table(("number", "name", "state", "addresses", "id"), [row], fit=[4])
    assert fit_table(table, width)[1] == hidden


@pytest.mark.parametrize(
    ("cls", "first"),
    [("FileSystem", "PercentUsed"), ("Host", "Load1"), ("Adapter", "Up"), ("App", "State"), ("Plugin", "State")],
)
def test_the_main_attributes_of_a_built_in_class_are_hidden_last(cls: str, first: str) -> None:
    description = files(f"covey.controllers.builtin.{cls.lower()}") / f"{cls.lower()}.yaml"
    names = list(yaml.safe_load(description.read_text())["classes"][cls]["attributes"])
    by_priority = sort_by_priority(cls, names, lambda name: False)
    assert by_priority[0] == first
    assert sorted(by_priority) == sorted(names)
    assert set(MAIN_ATTRIBUTES[cls]) <= set(names)
