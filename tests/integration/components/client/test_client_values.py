"""How values travel between clients, and how annotations turn them back into their types."""

from collections import OrderedDict, namedtuple
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import StrEnum
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, Protocol

import covey
import pytest
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.components.records.registry_keys import pack_value
from pydantic import BaseModel

pytestmark = pytest.mark.slow

NOON = datetime(2026, 1, 31, 12, tzinfo=UTC)
NAIVE_NOON = NOON.replace(tzinfo=None)


@dataclass
class Upload:
    path: Path
    day: date


class Sample(BaseModel):
    value: Any


def next_address(address: IPv4Address) -> IPv4Address:
    return address + 1


@pytest.fixture
async def bus(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[covey.Connection]:
    monkeypatch.setattr("covey.bus.values.registered_types.conversions", {})
    handlers = {"echo": lambda value: value, "next": next_address}
    async with run_broker(BrokerSettings(f"{folder}/run")), covey.connect(folder) as bus, bus.serve("v", handlers):
        yield bus


async def test_each_value_arrives_in_its_documented_form_and_call_as_restores_it(bus: covey.Connection) -> None:
    for sent, received in [
        (NOON, NOON),
        (NAIVE_NOON, "2026-01-31T12:00:00"),
        (timedelta(seconds=90), "PT90S"),
        (Decimal("1.10"), "1.10"),
        (b"\xff", b"\xff"),
        ((1, 2), [1, 2]),
        (Path("/a/b"), "/a/b"),
        (Upload(Path("a"), NOON.date()), {"path": "a", "day": "2026-01-31"}),
    ]:
        assert await bus.call("v", "echo", value=sent) == received
        assert await bus.call_as(type(sent), "v", "echo", value=sent) == sent
    with pytest.raises(covey.Malformed, match=r"the result of 'v\.echo'"):
        await bus.call_as(Upload, "v", "echo", value={"path": 1, "day": "2026-01-31"})


async def test_a_registered_type_travels_in_both_directions(bus: covey.Connection) -> None:
    covey.register_type(IPv4Address, str, IPv4Address)
    assert await bus.call_as(IPv4Address, "v", "next", address=IPv4Address("10.0.0.1")) == IPv4Address("10.0.0.2")
    with pytest.raises(covey.BadArguments, match="invalid IPv4Address"):
        await bus.call("v", "next", address="ten")
    with pytest.raises(covey.UsageError, match="fixed form"):
        covey.register_type(Decimal, float)


def subclass_instance(base: type, *arguments: Any) -> Any:
    """Return an instance of a subclass whose conversions mislead."""
    return type("Subclass", (base,), {"__str__": lambda self: "wrong", "__int__": lambda self: -1})(*arguments)


async def test_a_subclass_of_a_plain_type_is_sent_as_that_type(bus: covey.Connection) -> None:
    for base, *arguments in [
        (str, "a"),
        (int, 2**40),
        (float, 0.5),
        (bytes, b"a"),
        (bytearray, b"a"),
        (Decimal, "1.10"),
        (datetime, 2026, 1, 31, 12, 0, 0, 1, UTC),
        (date, 2026, 1, 31),
        (timedelta, 1, 2, 3),
    ]:
        value = subclass_instance(base, *arguments)
        assert await bus.call_as(base, "v", "echo", value=value) == base(*arguments)
    text = subclass_instance(str, "a")
    nested = [OrderedDict({text: text}), namedtuple("Pair", "left right")(1, 2), Sample(value=text)]
    assert await bus.call("v", "echo", value=nested) == [{"a": "a"}, [1, 2], {"value": "a"}]
    assert pack_value("/app/a", [text]) == pack_value("/app/a", ["a"])


async def test_an_enum_or_a_registered_subclass_keeps_its_own_form(bus: covey.Connection) -> None:
    text = subclass_instance(str, "a")
    covey.register_type(type(text), lambda _: "registered")
    assert await bus.call("v", "echo", value=[text, StrEnum("Colour", {"RED": "r"}).RED]) == ["registered", "r"]


class Caller(Protocol):
    uid: int


async def test_a_parameter_named_request_is_an_argument_if_it_has_another_type(bus: covey.Connection) -> None:
    def make_handler(annotation: str) -> Any:
        def handler(request):
            return type(request).__name__

        handler.__annotations__["request"] = annotation
        return handler

    for annotation in ("Sample", "Sample | None"):
        async with bus.serve("r", {"name": make_handler(annotation)}):
            assert await bus.call("r", "name", request={"value": 1}) == "Sample"
    for annotation in ("covey.Request", "covey.Request | None", "Any", "object", "Caller", "NotImported"):
        async with bus.serve("r", {"name": make_handler(annotation)}):
            assert await bus.call("r", "name") == "Request"
