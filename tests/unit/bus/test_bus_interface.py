"""Typed calls, and the comparison of an interface with its handlers."""

import re
from typing import Annotated, Any, Protocol

import covey
import msgspec
import pytest
from covey.bus.rpc.calls import large_results
from covey.bus.rpc.typed.results import Maybe, Number, Result, one_of
from covey.cli.core.output import format_cell, to_plain
from covey.testing import check_interface
from msgspec import UNSET


class Order(Result):
    price: Number
    state: Annotated[str, one_of("open", "sent")]
    origin: Maybe[str | None] = msgspec.field(default=UNSET, name="from")


class Shop(Protocol):
    async def order(self, item: str, *, count: int = ..., node: int = ...) -> Order: ...
    async def class_(self) -> list[str]: ...
    async def close(self) -> None: ...


call_shop = covey.Interface("shop", Shop)


class Recorder:
    def __init__(self, result: Any) -> None:
        self.result, self.calls = result, []

    async def call(self, *positional: Any, **keywords: Any) -> Any:
        self.calls.append((*positional, keywords))
        return self.result


async def test_a_call_sends_only_the_given_arguments_and_options() -> None:
    bus = Recorder({"price": 5, "state": "open"})
    assert await call_shop(bus).order("tea") == Order(5, "open")
    await call_shop(bus, service="shop.b", node="n2", timeout=None).order(item="tea", count=2)
    assert bus.calls == [
        ("shop", "order", {"item": "tea"}),
        ("shop.b", "order", {"node": "n2", "timeout": None, "item": "tea", "count": 2}),
    ]


async def test_an_argument_may_have_the_name_of_an_option() -> None:
    bus = Recorder({"price": 5, "state": "open"})
    await call_shop(bus, node=2).order("tea", node=3)
    assert bus.calls == [("shop", "order", {"item": "tea", "node": 3}, {"node": 2})]


async def test_results_of_other_releases_decode() -> None:
    order = await call_shop(Recorder({"price": 5, "state": "lost", "colour": "red"})).order("tea")
    assert to_plain(order) == {"price": 5, "state": "lost"}
    assert (bool(order.origin), format_cell(order.origin)) == (False, "-")
    assert await call_shop(Recorder({"closed": True})).close() is None


async def test_a_result_is_printed_as_it_was_sent() -> None:
    sent = {"price": 5, "state": "open", "from": None}
    order = await call_shop(Recorder(sent)).order("tea")
    assert repr(to_plain(order)) == repr(sent)
    assert msgspec.msgpack.encode(order) == msgspec.msgpack.encode(sent)
    assert format_cell(order) == format_cell(sent)


def test_defaults_that_are_not_sent_are_not_printed() -> None:
    class Entry(Result, omit_defaults=True):
        key: str
        lease: str = ""
        tags: list[str] = []

    for entry in (Entry(""), Entry("a", "7", ["b"])):
        assert to_plain(entry) == msgspec.to_builtins(entry)


async def test_a_result_of_another_type_is_malformed() -> None:
    with pytest.raises(covey.Malformed, match=r"the result of 'shop\.class'"):
        await call_shop(Recorder([1])).class_()


async def test_a_large_result_is_fetched_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_results, "MAX_DIRECT_BYTES", 10)
    monkeypatch.setattr(large_results, "PART_BYTES", 10)
    results, names = large_results.LargeResults(), ["tea"] * 20

    class Bus:
        async def call(self, service: str, verb: str, *, node: int, **arguments: Any) -> Any:
            assert node == 2
            return results.part(**arguments) if verb == "part" else results.return_or_store(names)

    assert await call_shop(Bus(), node=2).class_() == names


class Handlers:
    @covey.verb()
    def order(self, request: covey.Request, *, item: str, count: int = 1, node: int = 0, gift: bool = False) -> Order:
        raise NotImplementedError

    @covey.verb()
    async def class_(self) -> list[str]:
        raise NotImplementedError

    @covey.verb()
    def close(self) -> None:
        raise NotImplementedError


class Wrong(Protocol):
    async def order(self, *, item: str = ..., count: str, colour: str) -> int: ...
    async def cancel(self) -> None: ...


def test_each_difference_from_the_handlers_is_reported() -> None:
    check_interface(call_shop, Handlers)
    with pytest.raises(AssertionError) as caught:
        check_interface(covey.Interface("shop", Wrong), Handlers)
    assert re.sub(r"<class '(?:\w+\.)*(\w+)'>", r"\1", str(caught.value)).splitlines() == [
        "shop.cancel: it has no handler",
        "shop.order: the handler takes `count` as int, not str",
        "shop.order: the handler has no argument `colour`",
        "shop.order: the handler requires `item`",
        "shop.order: the handler returns Order, not int",
    ]
