"""Numbers from database drivers and numpy are accepted when their value fits the declared type."""

from decimal import Decimal
from fractions import Fraction
from typing import Any

import pytest
from covey.controllers.schema.classes import Field
from covey.controllers.schema.values import normalize


def normalized(value: Any, type_name: str) -> tuple[type, Any]:
    result = normalize(value, Field(name="Value", type=type_name), reported=True)
    return type(result), result


def test_a_decimal_that_fits_is_converted() -> None:
    assert normalized(Decimal("18446744073709551615.00"), "uint64") == (int, 2**64 - 1)
    assert normalized(Decimal("1.5"), "float64") == (float, 1.5)
    assert normalized(Decimal(90), "duration") == (float, 90.0)


@pytest.mark.parametrize(
    ("text", "type_name"),
    [("1.5", "int64"), ("-1", "uint32"), ("1e999999999", "int64"), ("sNaN", "float64"), ("1", "bool"), ("1", "string")],
)
def test_a_decimal_that_does_not_fit_is_refused(text: str, type_name: str) -> None:
    with pytest.raises(ValueError, match=f"not a valid {type_name}"):
        normalized(Decimal(text), type_name)


@pytest.mark.parametrize(
    ("declared", "reported"),
    [(0.995, 0.9950000047683716), (0.123456789, 0.12345679104328156), (3.4028235e38, 3.4028234663852886e38)],
)
def test_a_float32_equals_what_a_backend_reports_for_it(declared: float, reported: float) -> None:
    assert normalized(declared, "float32") == normalized(reported, "float32")
    assert normalized(declared, "float64") != normalized(reported, "float64")


def test_a_float32_at_its_limit_is_in_range() -> None:
    field = Field(name="Ratio", type="float32", min=0.7, max=0.995)
    assert normalize(0.9950000047683716, field, reported=True) == 0.995
    assert normalize(0.699999988079071, field, reported=True) == 0.7
    with pytest.raises(ValueError, match=r"0\.9950001 is out of range"):
        normalize(0.9950001, field)


@pytest.mark.slow
def test_numpy_scalars_are_converted_within_their_kind() -> None:
    numpy = pytest.importorskip("numpy")
    assert normalized(numpy.int64(3), "uint32") == (int, 3)
    assert normalized(numpy.float32(0.5), "float32") == (float, 0.5)
    assert normalized(numpy.bool_(True), "bool") == (bool, True)
    for value in (numpy.bool_(True), numpy.float32(1), numpy.timedelta64(1, "s"), numpy.array([1])):
        with pytest.raises(ValueError, match="not a valid int32"):
            normalized(value, "int32")


class Count:
    def __index__(self) -> int:
        return 7


class Reading:
    def __float__(self) -> float:
        return 0.25


def test_numbers_are_accepted_by_protocol() -> None:
    assert normalized(Fraction(1, 4), "float64") == normalized(Reading(), "float64") == (float, 0.25)
    assert normalized(Fraction(2**64 - 1), "uint64") == (int, 2**64 - 1)
    assert normalized(Count(), "int32") == (int, 7)
    assert normalized(Count(), "duration") == (float, 7.0)


@pytest.mark.parametrize(
    ("value", "type_name"),
    [
        (Fraction(1, 2), "int64"),
        (Fraction(10**400, 3), "float64"),
        (Reading(), "int64"),
        (Count(), "bool"),
        (1j, "float64"),
    ],
)
def test_a_number_that_does_not_fit_is_refused(value: Any, type_name: str) -> None:
    with pytest.raises(ValueError, match=f"not a valid {type_name}"):
        normalized(value, type_name)
