"""A program's own error classes cross the bus as themselves."""

from dataclasses import dataclass
from typing import Any

import msgspec
import pytest
from covey import errors
from covey.bus import codec
from covey.bus.rpc.timing.retry_delay import OUTAGES


class OutOfStock(errors.CoveyError):
    def __init__(self, item: Any, *, count: int) -> None:
        super().__init__(f"{count} missing", "wait")
        self.item = item


class CardDeclined(errors.CoveyError):
    pass


class NoOrder(errors.KeyNotFound):
    pass


class Impostor(errors.CoveyError):
    code = errors.Timeout.code


@dataclass
class Late(errors.CoveyError, TimeoutError):
    days: int


def transfer(error: errors.CoveyError) -> Any:
    return codec.decode_error(codec.encode_error(error))


def receive(code: str, **fields: Any) -> errors.CoveyError:
    return codec.decode_error(msgspec.msgpack.encode({"code": code, "message": "no", **fields}))


@pytest.mark.parametrize(
    "error",
    [OutOfStock("tea", count=2), CardDeclined("no"), NoOrder("no"), Impostor("no"), Late(3), errors.KeyNotFound("no")],
    ids=lambda error: type(error).__name__,
)
def test_an_error_arrives_as_itself(error: errors.CoveyError) -> None:
    received = transfer(error)
    assert (type(received), received.code, received.hint) == (type(error), error.code, error.hint)
    assert errors.custom_attributes(received) == errors.custom_attributes(error)


@pytest.mark.parametrize("cls", [errors.CoveyError, errors.KeyNotFound, errors.Timeout])
def test_a_subclass_does_not_replace_a_built_in_error(cls: type[errors.CoveyError]) -> None:
    assert type(receive(cls.code)) is cls


def test_each_built_in_error_has_a_code_of_its_own() -> None:
    classes = {each for each in vars(errors).values() if isinstance(each, type) and issubclass(each, errors.CoveyError)}
    assert {errors.by_code[cls.code] for cls in classes} == classes


def test_values_without_a_plain_form_arrive_as_text() -> None:
    error = OutOfStock(1j, count=1)
    error.details = {"count": 1, "unit": 2j}
    received = transfer(error)
    assert (received.item, received.details) == ("1j", {"count": 1, "unit": "2j"})


def test_an_unknown_class_arrives_as_its_nearest_base_and_can_be_passed_on() -> None:
    names = ["other:Expired", *CardDeclined.class_names]
    received = receive("core.error", classes=names, attributes={"year": 2020, "add_note": 1, "code": "x"})
    assert (type(received), received.code, callable(received.add_note)) == (CardDeclined, "core.error", True)
    assert (transfer(received).class_names, transfer(received).year) == (tuple(names), 2020)


def test_a_namesake_matches_only_if_one_side_is_a_script() -> None:
    assert type(receive(NoOrder.code, classes=["__main__:NoOrder"])) is NoOrder
    assert type(receive(NoOrder.code, classes=["other:NoOrder"])) is errors.KeyNotFound


def test_a_declared_code_identifies_the_error_of_a_released_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(errors, "by_code", dict(errors.by_code))

    class Closed(OutOfStock):
        code = "shop.closed"

    class ClosedToday(Closed):
        pass

    assert type(receive("shop.closed")) is Closed
    assert type(transfer(ClosedToday("tea", count=1))) is ClosedToday


def test_every_outage_is_transient_and_a_callers_mistake_is_not() -> None:
    assert all(cls("no").is_transient for cls in (*OUTAGES, errors.NoDaemon, errors.UnknownNode))
    assert not any(cls("no").is_transient for cls in (errors.KeyNotFound, errors.Denied, errors.UpstreamError))


def test_a_custom_error_keeps_its_own_is_transient() -> None:
    error = CardDeclined("no")
    error.is_transient = True
    assert transfer(error).is_transient


@pytest.mark.parametrize("base", [errors.CoveyError, errors.Refused, errors.KeyNotFound, errors.Overloaded])
def test_an_unknown_class_with_its_own_code_arrives_as_its_built_in_base(base: type[errors.CoveyError]) -> None:
    with pytest.MonkeyPatch.context() as provider:
        provider.setattr(errors, "by_code", dict(errors.by_code))
        provider.setattr(errors, "_by_name", {})
        sold_out = type("SoldOut", (base,), {"code": "stock.out", "is_transient": not base.is_transient})
        data = codec.encode_error(sold_out("no"))
    received = codec.decode_error(data)
    for error in (received, transfer(received)):
        assert (type(error), error.code, error.is_transient) == (base, "stock.out", not base.is_transient)
