"""Values whose plain form neither msgspec nor pydantic would read back by itself."""

import re
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Any

import pytest
from covey.bus import codec
from covey.components.client.handler_signature import BodyDecoder
from covey.errors import BadArguments
from pydantic import create_model

pytestmark = pytest.mark.slow


class Size(Enum):
    SMALL = (640, 480)
    LARGE = (1280, (720, 1))
    OWN = Path("/sizes")


@dataclass
class Counter:
    step: int
    count: int = field(init=False, default=0)


def send(annotation: Any, value: Any) -> Any:
    return BodyDecoder(annotation).decode(codec.encode_item(value), "the test")


def assert_arrives(value: Any) -> None:
    """Check a value alone, and as a model's field."""
    model = create_model("Holder", __config__={"arbitrary_types_allowed": True}, item=type(value))
    assert repr(send(type(value), value)) == repr(value)
    assert repr(send(model, model(item=value)).item) == repr(value)


@pytest.mark.parametrize("member", Size)
def test_an_enum_may_have_any_values(member: Size) -> None:
    assert_arrives(member)


def test_a_field_that_is_no_parameter_keeps_its_value() -> None:
    counter = Counter(1)
    counter.count = 5
    assert_arrives(counter)


def test_a_numpy_scalar_is_converted_without_loss() -> None:
    import numpy as np

    for value in (np.float32(0.1), np.float64(0.1), np.uint64(2**63 + 1), np.bool(True)):
        assert_arrives(value)
    for wrong in (256, 0.5, "1", [1]):
        with pytest.raises(BadArguments, match="to uint8 without loss"):
            send(np.uint8, wrong)


@pytest.mark.parametrize(
    "pattern", [re.compile("a", re.IGNORECASE), re.compile("(?s)a # b", re.VERBOSE), re.compile(b"a", re.MULTILINE)]
)
def test_a_regular_expression_keeps_its_flags(pattern: re.Pattern[Any]) -> None:
    arrived = send(re.Pattern, pattern)
    assert arrived.flags == pattern.flags
    assert send(re.Pattern, arrived) == arrived
