"""A difference between structures names the entries that go, change and come."""

from typing import Any

import pytest
from covey.controllers.schema.value_changes import describe_change, format_visible, is_abridged

KEY = "-----BEGIN PRIVATE KEY-----\nhunter2\n-----END PRIVATE KEY-----"


@pytest.mark.parametrize(
    ("actual", "wanted", "text"),
    [
        ({"cost": 42}, {"team": "data"}, "Tags loses cost: 42; Tags gains team: 'data'"),
        ({"a": 1, "b": 2, "z": None}, {"a": 1, "b": 3}, "Tags loses z: null; Tags.b is 2, not 3"),
        ({"a b": {"c": [1, 2]}}, {"a b": {"c": [2]}}, "Tags.'a b'.c loses 1"),
        (["a", "a", "b"], ["b", "a", "c"], "Tags loses 'a'; Tags gains 'c'"),
        ([1, 2], [2, 1], "Tags is [1, 2], not [2, 1]"),
        ([{"Port": 1}], [], "Tags loses {Port: 1}"),
        ({"cost": 42}, None, "Tags is {cost: 42}, not null"),
        ({"a\x1b": "b\n"}, {}, r"Tags loses 'a\x1b': 'b\n'"),
    ],
)
def test_each_entry_that_differs_is_named(actual: Any, wanted: Any, text: str) -> None:
    assert describe_change("Tags", actual, wanted) == text


def test_losses_come_first_and_the_rest_is_counted() -> None:
    wanted = dict.fromkeys("abcdefghijkl", 1)
    text = describe_change("Tags", {"z": 1}, wanted)
    assert text.startswith("Tags loses z: 1; ")
    assert text.endswith("Tags differs in 3 more")
    assert is_abridged({"z": 1}, wanted)


def test_a_private_key_is_hidden_at_any_depth() -> None:
    value = {"a": [KEY], "b": {"c": KEY}}
    for text in (format_visible(value), describe_change("Tags", value, {"b": {"c": KEY.replace("2", "3")}})):
        assert "<private key" in text
        assert "hunter" not in text
