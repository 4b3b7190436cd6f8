"""Every way to write a key leads back to the resource's id."""

from typing import Any

import pytest
from covey.components.resources.rpc.key_lookup import possible_keys
from covey.controllers.schema.classes import Attribute, ClassDescription, resource_id
from covey.controllers.schema.key_notation import key_text, value_text
from hypothesis import given
from hypothesis import strategies as st

PARTS = st.one_of(
    st.tuples(st.just("string"), st.text("K0=,1é ", max_size=5)),
    st.tuples(st.just("int64"), st.integers(-(2**63), 2**63 - 1)),
    st.tuples(st.just("bool"), st.booleans()),
    st.tuples(st.just("duration"), st.floats(0, 1e20)),
)


def class_with_key(*types: Any) -> ClassDescription:
    attributes = tuple(Attribute(name=f"K{index}", type=entry, kind="persistent") for index, entry in enumerate(types))
    key = tuple(entry.name for entry in attributes)
    return ClassDescription(name="Thing", version=1, controller="things", key=key, attributes=attributes)


@pytest.mark.slow
@given(st.lists(PARTS, min_size=1, max_size=3))
def test_both_key_notations_resolve_to_the_resource_id(parts: list[tuple[str, Any]]) -> None:
    description = class_with_key(*(kind for kind, _ in parts))
    key = {name: value for name, (_, value) in zip(description.key, parts, strict=True)}
    for text in (key_text(key), ",".join(f"{name}={value_text(value)}" for name, value in key.items())):
        keys = possible_keys(description, text)
        if keys is None:
            assert len(key) > 1 and any("," in str(value) for value in key.values())
        else:
            assert resource_id(1, key) in {resource_id(1, entry) for entry in keys}


def test_non_numeric_text_matches_no_numeric_key() -> None:
    for text in ("", "x", "null", '"1"', "[" * 100_000, "9" * 100_000):
        assert possible_keys(class_with_key("uint32"), text) == []
