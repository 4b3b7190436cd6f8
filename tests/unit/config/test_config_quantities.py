"""Durations and sizes."""

from typing import Annotated, Any

import pytest
from covey.config.fields.quantities import (
    Duration,
    Size,
    between,
    format_bytes,
    format_seconds,
    validate_duration,
    validate_size,
)
from covey.config.loading.loader import read_bytes
from pydantic import BaseModel


class Example(BaseModel):
    time: Duration = 0.0
    bounded: Annotated[Duration, between("100ms", "60s")] = 1.0
    size: Annotated[Size, between("1KiB", "1GB")] = 1024


def finding(text: str) -> tuple[str, str, str]:
    model, findings = read_bytes(text.encode(), Example, file="f.yaml", env={})
    assert model is None
    assert len(findings) == 1
    return findings[0].code, findings[0].message, findings[0].hint


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("250ms", 0.25),
        ("3s", 3.0),
        ("1.5s", 1.5),
        ("5m", 300.0),
        ("2h", 7200.0),
        ("1d", 86400.0),
        ("10 Seconds", 10),
        ("2 weeks", 1209600),
        ("1h 5min", 3900),
    ],
)
def test_durations_are_parsed(text: str, value: float) -> None:
    assert validate_duration(text) == value


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("0B", 0),
        ("7B", 7),
        ("64 bytes", 64),
        ("10mb", 10**7),
        ("2kB", 2000),
        ("1MB", 10**6),
        ("1GB", 10**9),
        ("1KiB", 1024),
        ("1.5MiB", 1572864),
        ("1GiB", 2**30),
    ],
)
def test_sizes_are_parsed(text: str, value: int) -> None:
    assert validate_size(text) == value


@pytest.mark.parametrize(
    ("written", "hint"),
    [
        ("5M", "M could mean months"),
        ("1 hour, 30 seconds", "units:"),
        ("half an hour", "units:"),
        ("-5s", "units:"),
        ("1e3s", "units:"),
        ("5 fortnights", "units:"),
        ("''", "units:"),
        ("9999999999999999999999999999999s", "units:"),
    ],
)
def test_invalid_durations_get_a_hint(written: str, hint: str) -> None:
    code, _, actual_hint = finding(f"time: {written}")
    assert code == "config.bad_duration"
    assert actual_hint.startswith(hint)


@pytest.mark.parametrize(
    ("written", "hint"), [("3", "write 3s or 3m"), ("0.5", "write 0.5s or 0.5m"), ("-3", "units:"), (".inf", "units:")]
)
def test_duration_without_a_unit_is_rejected(written: str, hint: str) -> None:
    code, message, actual_hint = finding(f"time: {written}")
    assert (code, message) == ("config.needs_unit", "a duration needs a unit")
    assert actual_hint.startswith(hint)


@pytest.mark.parametrize(
    ("written", "code", "hint"),
    [
        ("4096", "config.needs_unit", "write 4096KiB or 4096MiB"),
        ("10M", "config.bad_size", "write 10MiB or 10MB"),
        ("1.00001KiB", "config.bad_size", "write a smaller unit"),
        ("big", "config.bad_size", "units: B"),
        ("512B", "config.out_of_range", "write 1KiB or more"),
        ("2GB", "config.out_of_range", "write 1GB or less"),
        ("[]", "config.wrong_type", "for example 10MiB"),
        ("true", "config.wrong_type", "for example 10MiB"),
    ],
)
def test_invalid_sizes_get_a_hint(written: str, code: str, hint: str) -> None:
    result = finding(f"size: {written}")
    assert result[0] == code
    assert result[2].startswith(hint)


@pytest.mark.parametrize(("written", "valid"), [("99ms", False), ("100ms", True), ("60s", True), ("61s", False)])
def test_bounds_are_inclusive(written: str, valid: bool) -> None:
    if valid:
        assert read_bytes(f"bounded: {written}".encode(), Example, file="f", env={})[1] == []
    else:
        assert finding(f"bounded: {written}")[0] == "config.out_of_range"


@pytest.mark.parametrize(
    ("value", "text"), [(0.25, "250ms"), (90.0, "90s"), (300.0, "5m"), (86400.0, "1d"), (0.0, "0s"), (1.5, "1500ms")]
)
def test_durations_are_shown_as_they_are_written(value: float, text: str) -> None:
    assert format_seconds(value) == text
    assert validate_duration(text) == value


@pytest.mark.parametrize(("value", "text"), [(0, "0B"), (1000, "1000B"), (1024, "1KiB"), (3 * 2**30, "3GiB")])
def test_sizes_are_shown_as_they_are_written(value: int, text: str) -> None:
    assert format_bytes(value) == text
    assert validate_size(text) == value


def test_quantities_are_strings_in_the_json_schema() -> None:
    schema: dict[str, Any] = Example.model_json_schema()
    assert schema["properties"]["time"]["type"] == "string"
    assert schema["properties"]["size"]["type"] == "string"
