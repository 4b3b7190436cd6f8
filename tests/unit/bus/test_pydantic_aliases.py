"""A model that is sent and received with the same class keeps its values, whatever aliases it has."""

from dataclasses import dataclass
from typing import Any

import pytest
from covey.bus import codec
from covey.bus.values import models
from pydantic import AliasChoices, AliasGenerator, BaseModel, Field
from pydantic.alias_generators import to_camel


class Written(BaseModel):
    cents: int = Field(0, serialization_alias="amountCents")


class Read(BaseModel, defer_build=True):
    cents: int = Field(0, validation_alias="amountCents")


@dataclass
class Limit:
    max_rows: int = 0


class Camel(BaseModel, populate_by_name=True, alias_generator=AliasGenerator(serialization_alias=to_camel)):
    dry_run: bool = False
    limits: list[Limit] = []


class ByName(BaseModel, validate_by_alias=False, validate_by_name=True):
    cents: int = Field(0, alias="amountCents")


class BothWays(BaseModel):
    cents: int = Field(0, serialization_alias="amountCents", validation_alias=AliasChoices("cents", "amountCents"))


class Nested(BaseModel):
    prices: dict[str, list[Written]] = {}
    plain: dict[str, int] = {}


def send(value: Any) -> Any:
    return codec.decode_body(codec.encode_item(value))


@pytest.mark.parametrize(
    "model",
    [
        Written(cents=5),
        Read(amountCents=5),
        Camel(dry_run=True, limits=[Limit(5)]),
        ByName(cents=5),
        Nested(prices={"a": [Written(cents=5)]}),
    ],
    ids=lambda model: type(model).__name__,
)
def test_a_field_reads_the_key_under_which_it_is_sent(model: BaseModel) -> None:
    for annotation in (type(model), type(model) | int):
        assert models.convert(send(model), annotation, "the body") == model


def test_a_field_still_reads_its_own_key() -> None:
    assert models.convert({"cents": 1}, Written, "the body").cents == 1
    assert models.convert({"amountCents": 2}, Read, "the body").cents == 2
    for model in (BothWays(cents=3), Nested(plain={"amountCents": 4})):
        assert models.convert(send(model), type(model), "the body") == model


def test_unset_fields_stay_unset_only_if_the_sender_leaves_them_out() -> None:
    assert models.convert(send(BothWays()), BothWays, "the body").model_fields_set == {"cents"}
    partial_update = BothWays().model_dump(exclude_unset=True, by_alias=True)
    assert models.convert(send(partial_update), BothWays, "the body").model_fields_set == set()
