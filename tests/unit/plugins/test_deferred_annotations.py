"""Annotations may name what only a type checker imports, without the `__future__` import."""

import functools
from typing import TYPE_CHECKING, Protocol

import covey
import pytest
from covey.bus.rpc.services.service import Service
from covey.controllers.runtime.binding import bind
from covey.controllers.runtime.options import options_model
from covey.controllers.runtime.tasks import takes_reporter
from covey.plugins.manager import PluginManager
from pydantic import BaseModel

if TYPE_CHECKING:
    import decimal
    from decimal import Decimal

    from covey import Reporter, Request, Resource

DESCRIPTION = """
covey: 1
controller: pump
classes:
  Pump:
    version: 1
    summary: A pump.
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent, summary: Its name.}
    actions:
      Reset: {summary: Reset it.}
"""

CONTROLLER = """
import covey

class Pump(covey.Controller):
    description = "pump.yaml"
    last: Resource | None = None

    def discover(self) -> Iterator[Found]:
        yield from ()

    @covey.action("Pump", "Reset")
    def reset(self, resource: Resource) -> None: ...
"""

HOOK = """
import covey

@covey.hookimpl
def covey_component() -> Component:
    return covey.Component(name="late", summary="A late one.", main="nowhere:main")
"""


def test_the_request_and_the_result_of_a_handler_are_not_evaluated() -> None:
    def price(request: Request, count: int) -> decimal.Decimal | None: ...

    class Shop:
        def __call__(self, request: Request, count: int) -> list[Decimal]: ...

    @functools.wraps(price)
    def wrapper(*arguments, **keywords): ...

    for handler in (price, wrapper, functools.partial(price), functools.cache(price), Shop(), Shop().__call__):
        arguments = Service("shop", {"price": handler}).verbs["price"].describe()["arguments"]
        assert arguments["properties"] == {"count": {"type": "integer"}}


def test_the_attributes_of_a_class_of_handlers_are_not_evaluated() -> None:
    # A base from a module with the `__future__` import has this entry, so `dir` lists it for each subclass.
    base = type("Base", (), {"__annotations__": {}})

    class Shop(base):
        last: Decimal | None = None

        @covey.verb()
        def count(self) -> int: ...

    assert "count" in Service("shop", Shop()).verbs


def test_an_argument_of_an_undefined_type_is_refused() -> None:
    def pay(amount: Decimal) -> None: ...

    def pay_each(amount: list[Decimal] | None) -> None: ...

    for handler in (pay, pay_each):
        with pytest.raises(covey.UsageError, match=r"`amount` in .*name 'Decimal'.*TYPE_CHECKING"):
            Service("shop", {"pay": handler})


async def test_an_interface_needs_only_the_type_of_the_result() -> None:
    class Prices(Protocol):
        async def count(self, *, below: Decimal) -> int: ...

    class Caller:
        async def call(self, *_, **__) -> int:
            return 3

    assert await covey.Interface("shop", Prices)(Caller()).count(below=1) == 3


def test_a_controller_needs_only_the_type_of_its_options() -> None:
    class Options(BaseModel):
        limit: int = 1

    class Pump(covey.Controller):
        options: Options
        last: Resource

        @covey.task
        def follow(self, reporter: Reporter) -> None: ...

    assert options_model(Pump) is Options
    assert takes_reporter(functools.partial(Pump.follow, None))


def test_an_action_is_bound(install) -> None:
    install("covey-pump", {"late_pump/__init__.py": CONTROLLER, "late_pump/pump.yaml": DESCRIPTION}, {})
    from late_pump import Pump

    assert bind("pump", Pump).actions == {("Pump", "Reset"): "reset"}


def test_a_hook_is_called(install) -> None:
    install("covey-late", {"late/__init__.py": HOOK}, {"covey.components": {"late": "late"}})
    manager = PluginManager()
    manager.load("covey.components")
    assert dict(manager.call("covey_component"))["late"].summary == "A late one."
