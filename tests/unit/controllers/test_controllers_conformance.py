"""Validation of single values, controllers' reports and callers' input against a class."""

import json
import math
from datetime import UTC, datetime, timedelta, timezone
from enum import IntEnum, StrEnum
from typing import Any

import pytest
from covey.controllers.schema.classes import TYPES, Action, Attribute, ClassDescription, Field
from covey.controllers.schema.conformance import (
    REDACTED,
    check_key,
    check_reported,
    check_result,
    checked_arguments,
    checked_changes,
    checked_definition,
    checked_key,
    redact_attributes,
)
from covey.controllers.schema.values import format_value, from_text, normalize
from covey.errors import BadAttribute
from hypothesis import given
from hypothesis import strategies as st

RESET = Action(
    name="Reset",
    arguments=(
        Field(name="Hard", type="bool", default=False, has_default=True),
        Field(name="Wait", type="duration"),
    ),
    result=(Field(name="Took", type="duration"),),
)
GPU = ClassDescription(
    name="Gpu",
    version=1,
    controller="gpu",
    key=("Bus", "Index"),
    attributes=(
        Attribute(name="Bus", type="string", kind="persistent"),
        Attribute(name="Index", type="uint32", kind="persistent"),
        Attribute(name="TempCelsius", type="float64", kind="dynamic", unit="Cel"),
        Attribute(name="PowerLimit", type="float64", kind="persistent", writable=True),
        Attribute(name="Clocks", type="uint32", many=True, kind="dynamic"),
        Attribute(name="Pin", type="string", kind="persistent", sensitive=True, writable=True),
    ),
    actions=(RESET,),
)


class Colour(IntEnum):
    RED = 3


class Word(StrEnum):
    RED = "red"


@pytest.mark.parametrize(
    ("type_name", "value", "expected"),
    [
        ("bool", True, True),
        ("int32", -(2**31), -(2**31)),
        ("uint64", 2**64 - 1, 2**64 - 1),
        ("int64", Colour.RED, 3),
        ("float64", 3, 3.0),
        ("float64", 0.1, 0.1),
        ("string", "", ""),
        ("string", Word.RED, "red"),
        ("binary", b"\x00hello", "AGhlbGxv"),
        ("binary", "AGhlbGxv", "AGhlbGxv"),
        ("timestamp", datetime(2026, 1, 31, 12, tzinfo=UTC), "2026-01-31T12:00:00Z"),
        ("timestamp", datetime(2026, 1, 31, 12, 0, 0, 5, timezone(timedelta(hours=2))), "2026-01-31T10:00:00.000005Z"),
        ("timestamp", "2026-01-31T12:00:00+01:00", "2026-01-31T11:00:00Z"),
        ("duration", timedelta(minutes=1), 60.0),
        ("duration", 3, 3.0),
        ("duration", "250ms", 0.25),
    ],
)
def test_valid_values_are_normalized(type_name: Any, value: Any, expected: Any) -> None:
    normalized = normalize(value, Field(name="x", type=type_name))
    assert normalized == expected
    assert type(normalized) is type(expected)


@pytest.mark.parametrize(
    ("type_name", "value", "text"),
    [
        ("bool", 1, "1 is not a valid bool"),
        ("bool", "true", "'true' is not a valid bool"),
        ("int32", True, "True is not a valid int32"),
        ("int32", 2**31, "it must be from -2147483648 to 2147483647"),
        ("uint32", -1, "it must be from 0 to"),
        ("uint64", 3.0, "3.0 is not a valid uint64"),
        ("int64", None, "null is not a valid int64"),
        ("float64", "3", "'3' is not a valid float64"),
        ("float64", True, "True is not a valid float64"),
        ("float64", math.nan, "must be finite; use null"),
        ("float64", 10**400, "must be finite"),
        ("float32", 1e39, "must be finite"),
        ("string", 3, "3 is not a valid string"),
        ("string", b"x", "a value of type bytes is not a valid string"),
        ("string", "\udcff", "invalid UTF-8"),
        ("string", "x" * 500, ""),
        ("binary", "not base64!", "must be base64"),
        ("binary", 3, "3 is not a valid binary"),
        ("timestamp", datetime(2026, 1, 31), "it has no time zone"),  # noqa: DTZ001 - a naive time is the error under test
        ("timestamp", "2026-01-31T12:00:00", "it has no time zone"),
        ("timestamp", "0001-01-01T00:00:00+14:00", "year must be 1 to 9999"),
        ("timestamp", "yesterday", "write it like 2026-01-31T12:00:00Z"),
        ("timestamp", 1700000000, "use a datetime with a time zone"),
        ("duration", "5 moments", "is not a duration"),
        ("duration", math.inf, "must be finite"),
    ],
)
def test_invalid_values_report_the_expected_type(type_name: Any, value: Any, text: str) -> None:
    if not text:
        assert normalize(value, Field(name="x", type=type_name)) == value
        return
    with pytest.raises(ValueError, match=r".") as caught:
        normalize(value, Field(name="x", type=type_name))
    assert text in str(caught.value)


def test_list_items_are_validated() -> None:
    field = Field(name="x", type="uint32", many=True)
    assert normalize((1, 2), field) == [1, 2]
    for value, text in (
        ([1, -2], "item 2: -2 is not a valid uint32"),
        ("12", "'12' is not a valid list of uint32"),
        ({1}, "type set"),
    ):
        with pytest.raises(ValueError, match=text):
            normalize(value, field)


@pytest.mark.slow
@given(
    st.sampled_from(TYPES),
    st.booleans(),
    st.recursive(
        st.none()
        | st.booleans()
        | st.integers()
        | st.floats()
        | st.text()
        | st.binary()
        | st.datetimes()
        | st.datetimes(timezones=st.timezones())
        | st.timedeltas(),
        st.lists,
        max_leaves=5,
    ),
)
def test_normalized_values_are_json_and_normalize_to_themselves(type_name: Any, many: bool, value: Any) -> None:
    """A value either raises ValueError, or its normalized form is unchanged by JSON and by normalizing again."""
    field = Field(name="x", type=type_name, many=many)
    try:
        first = normalize(value, field)
    except ValueError:
        return
    assert normalize(json.loads(json.dumps(first)), field) == first


def test_format_value_truncates_long_values() -> None:
    assert format_value(object()) == "a value of type object"
    assert format_value(["adm", 4, None, {"Password": "x"}]) == "['adm', 4, null, a value of type dict]"
    assert len(format_value("x" * 1000)) == 80


def test_report_keeps_valid_values_and_lists_violations() -> None:
    valid, violations = check_reported(GPU, {"TempCelsius": 41, "TempC": 40, "Clocks": [1, "x"], "PowerLimit": None})
    assert valid == {"TempCelsius": 41.0, "PowerLimit": None}
    assert [(violation.code, violation.attribute) for violation in violations] == [
        ("plugin.undeclared_attribute", "TempC"),
        ("plugin.bad_value", "Clocks"),
    ]
    assert violations[0].message == "Gpu reports 'TempC', which its description does not declare"
    assert violations[0].hint.startswith("did you mean 'TempCelsius'? declared: Bus, Clocks")
    assert violations[1].message == "Gpu.Clocks: item 2: 'x' is not a valid uint32"


def test_report_that_is_not_a_mapping_is_a_violation() -> None:
    valid, (violation,) = check_reported(GPU, [("TempCelsius", 3)])
    assert valid == {}
    assert "not a mapping" in violation.message


@pytest.mark.parametrize(
    ("key", "text"),
    [
        ({"Bus": "a"}, "the key is Bus"),
        ({}, "the key is nothing"),
        ({"Bus": "a", "Index": 1, "PowerLimit": 3.0}, "the key is Bus, Index, PowerLimit"),
        ({"Bus": "a", "Index": None}, "null is not a valid uint32"),
        ({"Bus": "a", "Indx": 1}, "'Indx', which its description does not declare"),
        ("a", "not a mapping"),
    ],
)
def test_key_must_have_exactly_the_declared_attributes(key: Any, text: str) -> None:
    valid, violations = check_key(GPU, key)
    assert valid is None
    assert text in violations[0].message
    with pytest.raises(BadAttribute, match=text.replace("(", ".")):
        checked_key(GPU, key)


def test_valid_key_is_accepted() -> None:
    assert check_key(GPU, {"Index": 1, "Bus": "a"}) == ({"Index": 1, "Bus": "a"}, [])
    assert checked_key(GPU, {"Index": 1, "Bus": "a"}) == {"Index": 1, "Bus": "a"}


def test_sensitive_values_are_never_revealed() -> None:
    assert redact_attributes(GPU, {"Pin": "1234", "Bus": "a"}) == {"Pin": REDACTED, "Bus": "a"}
    assert redact_attributes(GPU, {"Pin": None}) == {"Pin": None}
    _, (violation,) = check_reported(GPU, {"Pin": 1234})
    assert "1234" not in violation.message
    assert check_reported(GPU, {"Pin": REDACTED}) == ({"Pin": REDACTED}, [])
    with pytest.raises(BadAttribute) as caught:
        checked_changes(GPU, {"Pin": 1234})
    assert "1234" not in str(caught.value)


def test_set_with_an_invalid_value_is_rejected_entirely() -> None:
    assert checked_changes(GPU, {"PowerLimit": 200}) == {"PowerLimit": 200.0}
    with pytest.raises(BadAttribute) as caught:
        checked_changes(GPU, {"PowerLimit": "x", "TempCelsius": 3.0, "PowerLimt": 3})
    for text in (
        "PowerLimit: 'x' is not a valid float64",
        "TempCelsius cannot be set",
        "did you mean 'PowerLimit'?",
        "nothing was set",
    ):
        assert text in str(caught.value)
    with pytest.raises(BadAttribute, match="no attributes given"):
        checked_changes(GPU, {})


@pytest.mark.parametrize(
    ("field", "text", "value"),
    [
        (Field(name="x", type="bool"), "true", True),
        (Field(name="x", type="string"), "a,b", "a,b"),
        (Field(name="x", type="string", many=True), "a, b", ["a", "b"]),
        (Field(name="x", type="string", many=True), '["a,b"]', ["a,b"]),
        (Field(name="x", type="uint32", many=True), "", []),
        (Field(name="x", type="int64"), "-3", -3),
        (Field(name="x", type="uint64", unit="By"), "10GiB", 10 * 2**30),
        (Field(name="x", type="uint64", unit="By"), "1.5kB", 1500),
        (Field(name="x", type="float64", unit="W"), "180W", 180.0),
        (Field(name="x", type="float64", unit="%"), "80.5 %", 80.5),
        (Field(name="x", type="float64", unit="ms"), "2s", 2000.0),
        (Field(name="x", type="duration"), "2m", 120.0),
        (Field(name="x", type="timestamp"), "2026-01-31T13:00:00+01:00", "2026-01-31T12:00:00Z"),
    ],
)
def test_command_line_text_is_parsed_by_type(field: Field, text: str, value: Any) -> None:
    assert normalize(from_text(text, field), field) == value


@pytest.mark.parametrize(
    ("field", "text", "message"),
    [
        (Field(name="x", type="bool"), "maybe", "write true or false"),
        (Field(name="x", type="uint32"), "25O", "has an incompatible unit: expected none"),
        (Field(name="x", type="uint32"), "1.5", "is not a valid uint32"),
        (Field(name="x", type="uint64", unit="By"), "5s", "units: B, kB"),
        (Field(name="x", type="uint64", unit="By"), "much", "units: B, kB"),
        (Field(name="x", type="duration"), "5", "write 5s or 5ms"),
        (Field(name="x", type="uint32", many=True), "1,x", "'x' is not a valid uint32"),
        (Field(name="x", type="uint32", many=True), "[1", "write a,b or JSON"),
        (Field(name="x", type="uint32", sensitive=True), "hunter2", "the value is not a valid uint32"),
    ],
)
def test_invalid_command_line_text_is_reported(field: Field, text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        normalize(from_text(text, field), field)


@pytest.mark.slow
@given(st.sampled_from(TYPES), st.booleans(), st.text(max_size=20))
def test_arbitrary_text_is_parsed_or_rejected(type_name: Any, many: bool, text: str) -> None:
    field = Field(name="x", type=type_name, many=many)
    try:
        value = normalize(from_text(text, field), field)
    except ValueError:
        return
    assert normalize(value, field) == value


def test_definition_needs_key_and_required_values_and_gets_defaults() -> None:
    lamp = ClassDescription(
        name="Lamp",
        version=1,
        controller="lamps",
        key=("Name",),
        attributes=(
            Attribute(name="Name", type="string", kind="persistent"),
            Attribute(name="Watts", type="float64", kind="persistent", unit="W", required=True),
            Attribute(name="Colour", type="string", kind="persistent", writable=True, default="red", has_default=True),
            Attribute(name="Hours", type="float64", kind="dynamic"),
        ),
    )
    given = {"Name": "desk", "Watts": "40W"}
    assert checked_definition(lamp, given, as_text=True) == ({"Name": "desk"}, {"Watts": 40.0, "Colour": "red"})
    with pytest.raises(BadAttribute) as caught:
        checked_definition(lamp, {"Wats": 3, "Hours": 1, "Colour": 5})
    for expected_text in ("did you mean 'Watts'?", "Hours is set by the controller", "Colour: 5 is not a valid string"):
        assert expected_text in caught.value.message
    assert caught.value.message.endswith("; Name (string) is missing")
    with pytest.raises(BadAttribute) as caught:
        checked_definition(lamp, {"Name": "desk", "watts": 3})
    assert caught.value.message.endswith(": there is no attribute 'watts' (did you mean 'Watts'?)")


def test_action_arguments_are_validated() -> None:
    assert checked_arguments(GPU, RESET, {"Wait": "30s"}) == {"Wait": 30.0, "Hard": False}
    with pytest.raises(BadAttribute) as caught:
        checked_arguments(GPU, RESET, {"Hrad": True, "Hard": 1})
    for text in (
        "did you mean 'Hard'?",
        "Hard: 1 is not a valid bool",
        "argument Wait (duration) is missing",
        "nothing was run",
    ):
        assert text in str(caught.value)


def test_action_result_is_validated() -> None:
    assert [violation.message for violation in check_result(GPU, RESET, None)[1]] == [
        "Gpu.Reset: did not return 'Took', which it declares"
    ]
    valid, violations = check_result(GPU, RESET, {"Took": timedelta(seconds=2), "Tok": 1})
    assert valid == {"Took": 2.0}
    undeclared, no_mapping = violations[0].message, check_result(GPU, RESET, 3)[1][0].message
    assert undeclared.startswith("Gpu.Reset: returned 'Tok', which its description does not declare; ")
    assert no_mapping.startswith("Gpu.Reset: returned 3, not a mapping; ")
    assert "`result: {" in undeclared and "`result: {" in no_mapping
    assert check_result(GPU, RESET, {"Took": "soon"})[1][0].code == "plugin.bad_value"
