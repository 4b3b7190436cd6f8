"""A union's value arrives as the member that was sent, or the union is refused when it is declared."""

from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Literal, TypedDict

import covey
import msgspec
import pytest
from covey.bus import codec
from covey.bus.rpc.services.service import Service
from covey.bus.values import models
from pydantic import BaseModel, Field, PositiveInt, create_model, field_validator


@dataclass
class Home:
    axis: str


@dataclass
class Move:
    axis: str
    distance: float = 1.0


@dataclass
class Stop:
    axis: str


class HomeKeys(TypedDict):
    axis: str


class MoveKeys(TypedDict):
    axis: str
    distance: float


@dataclass
class Start:
    axis: str
    kind: Literal["start"] = "start"


@dataclass
class Halt:
    axis: str
    kind: Literal["halt"] = "halt"


@dataclass
class Steps:
    amount: int


@dataclass
class Metres:
    amount: float


class Program(BaseModel):
    commands: list[Move | Home] = []
    price: int | Decimal = 0


type Plan = Home | Move | list[Plan]


def transfer(value: Any, annotation: Any) -> Any:
    return models.convert(codec.decode_body(codec.encode_item(value)), annotation, "the value")


@pytest.mark.parametrize(
    ("first", "second", "values"),
    [
        (Home, Move, [Home("x"), Move("x", 2.0), Move("x")]),
        (HomeKeys, MoveKeys, [{"axis": "x"}, {"axis": "x", "distance": 2.0}]),
        (list[Home], list[Move], [[Move("x", 2.0)]]),
        (Start, Halt, [Start("x"), Halt("x")]),
        (Steps, Metres, [Steps(2), Metres(2.0)]),
        (Path, str, ["a"]),
    ],
)
def test_the_order_of_the_members_does_not_matter(first: Any, second: Any, values: list[Any]) -> None:
    for union in (first | second, second | first):
        assert [repr(transfer(value, union)) for value in values] == list(map(repr, values))
        assert repr(transfer(values, list[union])) == repr(values)


def test_unions_in_a_model_in_an_alias_and_with_a_discriminator() -> None:
    program = Program(commands=[Home("x"), Move("y")], price=Decimal(5))
    assert repr(transfer(program, Program)) == repr(program)
    assert transfer([Home("x"), [Move("y")]], Plan) == [Home("x"), [Move("y")]]
    assert transfer(Halt("x"), Annotated[Start | Halt, Field(discriminator="kind")]) == Halt("x")


def test_a_member_of_an_enum_can_be_a_tag() -> None:
    kinds = Enum("Kind", {"CAT": "cat", "DOG": "dog"})
    cat, dog = (create_model(kind.name, kind=(Literal[kind], kind)) for kind in kinds)
    owner = create_model("Owner", pet=(cat | dog, Field(discriminator="kind")))
    assert transfer(dog(), cat | dog) == dog()
    assert transfer(owner(pet=dog()), owner) == owner(pet=dog())


def test_other_data_gets_the_best_match_and_an_invalid_field_is_not_ignored() -> None:
    assert transfer({"axis": "x", "distance": 2, "new": 1}, Home | Move) == Move("x", 2.0)
    for distance in ("2.0", None):
        with pytest.raises(covey.Malformed, match="distance"):
            transfer({"axis": "x", "distance": distance}, Home | Move)


def test_a_tie_goes_to_the_first_member_whatever_was_declared_earlier() -> None:
    assert transfer([1], list[int] | set[int]) == [1]
    assert transfer([1], set[int] | list[int]) == [1]  # An exact match is no tie.
    assert transfer([1], set[int] | frozenset[int]).__class__ is set
    assert transfer([1], frozenset[int] | set[int]).__class__ is frozenset


def declare(annotation: Any) -> Service:
    def run(command): ...

    run.__annotations__["command"] = annotation
    return Service("stage", {"run": run})


@pytest.mark.parametrize(
    "annotation",
    [
        Home | Stop,
        list[Home | HomeKeys | None],
        list[Home] | tuple[Stop, ...],
        create_model("Nested", command=Home | Stop),
        create_model("Cat", kind=(str, "cat")) | create_model("Dog", kind=(str, "dog")),
        msgspec.defstruct("On", []) | msgspec.defstruct("Off", []),
        Enum("Fruit", {"ORANGE": "orange"}) | Enum("Colour", {"ORANGE": "orange"}),
    ],
)
def test_members_that_cannot_be_told_apart_are_refused_when_declared(annotation: Any) -> None:
    with pytest.raises(covey.UsageError, match="cannot be told apart"):
        declare(annotation)


def test_a_constraint_or_a_validator_may_tell_members_apart() -> None:
    class Plain(BaseModel):
        amount: int

    class Even(Plain):
        @field_validator("amount")
        @classmethod
        def check(cls, amount: int) -> int:
            assert amount % 2 == 0
            return amount

    assert transfer(Plain(amount=1), Even | Plain) == Plain(amount=1)
    assert transfer(Plain(amount=0), create_model("Positive", amount=PositiveInt) | Plain) == Plain(amount=0)
