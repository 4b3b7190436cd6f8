"""Annotations that only a type checker can evaluate either do not matter, or give a clear error."""

from __future__ import annotations  # noqa: TID251 (this module stands for those of users)

from dataclasses import dataclass
from functools import wraps
from typing import TYPE_CHECKING, Any, Protocol

import covey
import pytest
from covey.bus.annotations import evaluate_annotation
from covey.bus.rpc.services.service import Service
from covey.controllers.runtime.options import options_model
from pydantic import BaseModel

if TYPE_CHECKING:
    from decimal import Decimal

    from covey import Request


@dataclass
class Invoice:
    total: Decimal


class Options(BaseModel):
    limit: int = 1


class Prices(Protocol):
    async def count(self, *, below: Decimal) -> int: ...

    async def lowest(self) -> Decimal: ...


class Caller:
    async def call(self, *_: Any, **__: Any) -> int:
        return 3


def test_the_request_and_the_result_of_a_handler_are_not_evaluated() -> None:
    def price(request: Request, count: int) -> Decimal:
        raise NotImplementedError

    arguments = Service("shop", {"price": price}).verbs["price"].describe()["arguments"]
    assert arguments["properties"] == {"count": {"type": "integer"}}


def test_an_argument_of_an_undefined_type_is_refused() -> None:
    def pay(amount: Decimal) -> None: ...

    def file(invoice: Invoice) -> None: ...

    with pytest.raises(covey.UsageError, match=r"`amount` in .*pay: name 'Decimal'.*TYPE_CHECKING"):
        Service("shop", {"pay": pay})
    with pytest.raises(covey.UsageError, match=r"an argument of 'file': name 'Decimal'"):
        Service("shop", {"file": file})


async def test_an_interface_needs_only_the_type_of_the_result() -> None:
    prices = covey.Interface("shop", Prices)(Caller())
    assert await prices.count(below=1) == 3
    with pytest.raises(covey.UsageError, match=r"`return` in Prices\.lowest"):
        await prices.lowest()


def test_a_controller_needs_only_the_type_of_its_options() -> None:
    class Working(covey.Controller):
        options: Options
        total: Decimal

    class Broken(covey.Controller):
        options: Decimal

    assert options_model(Working) is Options
    with pytest.raises(covey.PluginError, match=r"`options` in .*TYPE_CHECKING"):
        options_model(Broken)


def test_assigned_annotations_apply_through_a_decorator():
    def generated():
        pass

    generated.__annotations__ = {"return": int}
    decorated = wraps(generated)(lambda: None)
    assert evaluate_annotation(decorated, "return") is int
