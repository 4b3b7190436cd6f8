"""A model's `model_fields_set` travels in marks that leave its plain form unchanged."""

from dataclasses import dataclass
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID, uuid4

import msgspec
import pytest
from covey.bus import codec
from covey.components.client.handler_signature import BodyDecoder
from pydantic import (
    AfterValidator,
    BaseModel,
    Field,
    RootModel,
    field_serializer,
    field_validator,
    model_serializer,
    model_validator,
)


class Patch(BaseModel):
    kind: Literal["patch"] = "patch"
    id: UUID = Field(default_factory=uuid4)
    note: str | None = None
    count: int = Field(default=1, alias="Count")
    data: bytes = b""
    inner: Patch | None = None


class Other(BaseModel):
    kind: Literal["other"] = "other"


class Order(BaseModel):
    lines: dict[UUID, tuple[Patch, ...]]


@dataclass
class Change:
    patch: Patch


class Renamed(msgspec.Struct, rename="upper"):
    patch: Patch


class Pair(NamedTuple):
    number: int
    patch: Patch


class Options(TypedDict):
    patch: Patch


KEY = uuid4()

CONTAINERS = [
    # An annotation, how to put a model into such a value, and how to get it back.
    (Patch, lambda patch: patch, lambda value: value),
    (Annotated[Patch | Other, Field(discriminator="kind")], lambda patch: patch, lambda value: value),
    (list[Patch | None], lambda patch: [None, Patch(data=b"x"), patch], lambda value: value[2]),
    (Patch, lambda patch: Patch(note="outer", inner=patch), lambda value: value.inner),
    (Order, lambda patch: Order(lines={KEY: (patch,)}), lambda value: value.lines[KEY][0]),
    (RootModel[list[Patch]], lambda patch: RootModel[list[Patch]]([patch]), lambda value: value.root[0]),
    (Change, Change, lambda value: value.patch),
    (Renamed, Renamed, lambda value: value.patch),
    (Pair, lambda patch: Pair(1, patch), lambda value: value.patch),
    (Options, lambda patch: {"unknown": 1, "patch": patch}, lambda value: value["patch"]),
]


def transfer(value: Any, annotation: Any) -> Any:
    return BodyDecoder(annotation).decode(codec.encode_item(value), "the test")


@pytest.mark.parametrize(("annotation", "wrap", "unwrap"), CONTAINERS)
def test_a_model_arrives_with_the_same_values_and_the_same_fields_set(annotation: Any, wrap: Any, unwrap: Any) -> None:
    marked_bytes = codec.encode_item(Patch())
    for patch in (Patch(), Patch(note=None), Patch(Count=1, id=KEY), Patch(note="a" * 300, data=marked_bytes)):
        received = unwrap(transfer(wrap(patch), annotation))
        assert received.model_dump() == patch.model_dump()
        assert received.model_fields_set == patch.model_fields_set


def test_a_receiver_without_the_model_gets_every_field_in_order() -> None:
    patch = Patch(note="a")
    received = codec.decode_body(codec.encode_item(patch))
    expected = {"kind": "patch", "id": str(patch.id), "note": "a", "Count": 1, "data": b"", "inner": None}
    assert repr(received) == repr(expected)


def test_the_keys_of_a_plain_mapping_are_all_set() -> None:
    assert transfer({"note": None, "data": b"\xda\x00\x04note"}, Patch).model_fields_set == {"note", "data"}


class NotNullable(BaseModel):
    name: str = Field(default=None)
    age: int = 0
    role: str = "user"


class Stripped(NotNullable):
    name: str | None = None

    @field_validator("name")
    @classmethod
    def strip(cls, name: str) -> str:
        return name.strip()


class Shouted(Stripped):
    name: Annotated[str, AfterValidator(str.upper)] = "nobody"


class Exclusive(NotNullable):
    name: str | None = None

    @model_validator(mode="after")
    def check(self) -> Exclusive:
        assert not {"name", "age"} <= self.model_fields_set
        return self


@pytest.mark.parametrize("cls", [NotNullable, Stripped, Shouted, Exclusive])
def test_only_a_default_that_validation_would_refuse_or_change_is_left_out(cls: Any) -> None:
    assert transfer(cls(age=3), Any) == {"age": 3, "role": "user"}
    for patch in (cls(age=3), cls(name="A")):
        [received] = transfer([patch], list[cls])
        assert received == patch
        assert received.model_dump(exclude_unset=True) == patch.model_dump(exclude_unset=True)


def test_a_serializer_may_change_the_shape_of_a_model() -> None:
    class Counted(BaseModel):
        patches: list[Patch]

        @field_serializer("patches")
        def count(self, patches: list[Patch]) -> list[int]:
            return [len(patches), 0]

    class Text(BaseModel):
        text: str = "a"

        @model_serializer
        def split(self) -> list[str]:
            return [self.text]

    assert transfer([Counted(patches=[Patch()]), Text()], Any) == [{"patches": [1, 0]}, ["a"]]
