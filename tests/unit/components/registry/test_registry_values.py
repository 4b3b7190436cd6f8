"""A typed read converts a text that spells a value of its type."""

from typing import Any

import pytest
from covey.components.interfaces.registry import RegistryEntry
from covey.errors import Malformed


@pytest.mark.parametrize(
    ("text", "annotation", "expected"),
    [
        ("false", bool, False),
        ("True\n", bool, True),
        ("off", bool | None, False),
        ("1", bool, True),
        ("1", int | bool, 1),
        ("8", float, 8.0),
        ("null", int | None, None),
        ('{"a": [1]}', dict[str, list[int]], {"a": [1]}),
        ("false", str, "false"),
        ("false", bool | str, "false"),
        ("8", Any, "8"),
    ],
)
def test_a_text_is_converted_only_if_it_does_not_fit(text: str, annotation: Any, expected: Any) -> None:
    assert repr(RegistryEntry("/app/a", text, 1).value_as(annotation)) == repr(expected)


@pytest.mark.parametrize(("value", "annotation"), [("maybe", bool), ("2", bool), ("1.5", int), ("on", int), (2, bool)])
def test_any_other_value_is_refused(value: Any, annotation: Any) -> None:
    with pytest.raises(Malformed, match="the value of '/app/a' does not have the expected type"):
        RegistryEntry("/app/a", value, 1).value_as(annotation)


def test_the_error_for_a_text_of_json_names_the_place() -> None:
    with pytest.raises(Malformed, match=r"Expected `float`, got `str` - at `\$\[1\]`"):
        RegistryEntry("/app/a", '[1, "x"]', 1).value_as(list[float])
