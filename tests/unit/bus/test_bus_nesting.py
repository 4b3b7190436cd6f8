"""A value that is too deep for this interpreter fails alone, and depth is measured alike on every interpreter."""

import re

import msgspec
import pytest
from covey.bus import codec
from covey.bus.rpc.services.service import Service
from covey.bus.values import nesting
from covey.errors import CoveyError, Malformed

LENGTHS = (0, 1, 2, 3, 4, 8, 15, 16, 31, 32, 256, 65_536)


def nested(depth: int) -> bytes:
    return b"\x91" * depth + b"\0"


@pytest.mark.parametrize("earlier_values", [0, nesting.MAX_SKIPPED_VALUES - 3, nesting.MAX_SKIPPED_VALUES])
def test_a_head_is_found_after_a_large_value_but_not_within_it(earlier_values: int) -> None:
    head = re.compile(b"\xda\x00")
    values = [head.pattern * nesting.MAX_SEARCHED_BYTES, *[0] * earlier_values]
    assert not nesting.may_have_head(codec.encode(values), head)
    marked = codec.encode([*values, msgspec.Raw(head.pattern + b"\x01k")])
    assert nesting.may_have_head(marked, head)
    assert nesting.may_have_head(msgspec.Raw(marked), head)


def test_values_of_each_format_are_split_where_they_end() -> None:
    values = [None, True, False, 1.5, msgspec.Raw(b"\xca\0\0\0\0")]
    values += [sign * 2**bits for sign in (1, -1) for bits in (0, 7, 15, 31, 63)]
    for length in LENGTHS:
        data = b"\x91" * length
        values += ["x" * length, data, msgspec.msgpack.Ext(1, data), [0] * length, dict.fromkeys(range(length))]
    assert nesting.split_array(codec.encode(values)) == [codec.encode(value) for value in values]


@pytest.mark.parametrize(("value", "depth"), [(1, 0), ([1], 1), ([[1], [2]], 2), ({"a": [{"b": 1}], "c": 2}, 3)])
def test_the_depth_is_that_of_the_innermost_value(value: object, depth: int) -> None:
    assert nesting.measure(codec.encode(value)).depth == depth


def test_a_truncated_or_extended_array_is_malformed() -> None:
    data = codec.encode([{"a": [1.5] * 16}, "x" * 300])
    for damaged in [data + b"\0", *(data[:length] for length in range(len(data)))]:
        with pytest.raises(Malformed):
            nesting.split_array(damaged)


def test_the_portable_depth_can_be_decoded_and_encoded() -> None:
    data = nested(nesting.PORTABLE_DEPTH)
    assert codec.encode_item(codec.decode_body(data)) == data


def test_a_request_that_is_too_deep_fails_alone() -> None:
    verb = Service("shop", {"put": lambda value: None}).verbs["put"]
    items = [codec.encode({"value": value}) for value in (1, msgspec.Raw(nested(120_000)), 3)]
    first, second, third = verb.decode_arguments(codec.join_items(items), 3)
    assert (first, third) == ({"value": 1}, {"value": 3})
    assert isinstance(second, CoveyError)
