"""Taps hide pydantic's secret types, and the receivers still get the values."""

from collections.abc import AsyncIterator
from pathlib import Path

import covey
import msgspec
import pytest
from covey.bus import codec
from covey.bus.capture.redaction import Redaction
from covey.bus.values import secret_values
from pydantic import BaseModel, SecretBytes, SecretStr
from support.bus.brokers import cluster


class Login(BaseModel):
    user: str
    password: SecretStr


async def read_tap(bus: covey.Connection, last: float = 60.0) -> str:
    tap = await bus.call("bus", "tap_attach", payload=True, last=last)
    records = (await bus.call("bus", "tap_detach", tap=tap["tap"]))["records"]
    return repr((records, await bus.call("bus", "tap_state")))


async def test_a_senders_secrets_are_hidden_on_every_node(folder: Path) -> None:
    def echo(login: dict[str, str]) -> list[object]:
        return [login["user"], SecretBytes(login["password"].encode())]

    async def keys() -> AsyncIterator[SecretStr]:
        yield SecretStr("hunter2")

    login = Login(user="ann", password=SecretStr("hunter2"))
    async with (
        cluster(folder, 2) as (first, second),
        second.serve("vault", {"echo": echo, "keys": keys}),
        second.subscribe("login", node=1) as events,
    ):
        assert await first.call("vault", "echo", login=login, node=2) == ["ann", b"hunter2"]
        await first.send("vault", "echo", login=login, node=2)
        async with first.stream("vault", "keys", node=2) as stream:
            assert [item async for item in stream] == ["hunter2"]
        for padding in ("", "", "compressible" * 10_000):
            await first.publish("login", [login, padding])
        for _ in range(3):
            assert (await events.get(10)).body[0] == {"user": "ann", "password": "hunter2"}
        for bus in (first, second):
            shown = await read_tap(bus)
            assert "ann" in shown and "<redacted>" in shown and "hunter2" not in shown


async def test_describe_omits_the_plain_default_of_a_secret_field(folder: Path) -> None:
    class Settings(BaseModel):
        user: str = "ann"
        password: SecretStr | None = "hunter2"

    def update(settings: Settings, token: SecretStr = "hunter3") -> Settings:
        return settings

    async with cluster(folder, 1) as (bus,), bus.serve("vault", {"update": update}):
        described = repr(await bus.call("vault", "describe"))
    assert "'ann'" in described and "hunter" not in described


async def test_plain_text_in_a_secret_field_is_hidden(folder: Path) -> None:
    class Token(msgspec.Struct):
        text: SecretStr

    login = Login(user="ann", password=SecretStr(""))
    login.password = "hunter2"
    sent = {"user": "ann", "password": "hunter2"}

    def get(token: Token) -> Login:
        assert token.text == SecretStr("hunter3")
        return login

    async def each() -> AsyncIterator[Login]:
        yield login

    async with (
        cluster(folder, 1) as (bus,),
        bus.serve("vault", {"get": get, "each": each}),
        bus.subscribe("login") as events,
    ):
        assert await bus.call("vault", "get", token=Token("hunter3")) == sent
        async with bus.stream("vault", "each") as stream:
            assert [item async for item in stream] == [sent]
        for body in ("first", "second", login, Token("hunter3")):  # The later events join a batch.
            await bus.publish("login", body)
        assert [(await events.get(10)).body for _ in range(4)] == ["first", "second", sent, {"text": "hunter3"}]
        shown = await read_tap(bus)
        assert "ann" in shown and "hunter" not in shown


@pytest.mark.parametrize("kind", [ValueError, covey.CoveyError])
async def test_a_secret_that_a_calls_error_quotes_is_redacted(folder: Path, kind: type[Exception]) -> None:
    def enter(password: str) -> None:
        raise kind(f"wrong password {password}")

    async with cluster(folder, 1) as (bus,), bus.serve("vault", {"enter": enter}):
        with pytest.raises(covey.CoveyError, match="wrong password <redacted>"):
            await bus.call("vault", "enter", password=SecretStr("open-sesame"))
        assert "open-sesame" not in await read_tap(bus)


@pytest.mark.parametrize("kind", [ValueError, covey.CoveyError])
async def test_plain_text_for_a_secret_is_redacted_from_the_error_and_the_log(
    folder: Path, kind: type[Exception], caplog: pytest.LogCaptureFixture
) -> None:
    def enter(password: SecretStr | None, others: list[Login]) -> None:
        raise kind(f"{password.get_secret_value()} for {others[0].user}, {others[0].password.get_secret_value()}")

    arguments = {"password": "hunter2", "others": [{"user": "anna", "password": "hunter3"}]}
    async with cluster(folder, 1) as (bus,), bus.serve("vault", {"enter": enter}):
        await bus.send("vault", "enter", arguments)
        with pytest.raises(covey.CoveyError, match="<redacted> for anna, <redacted>"):
            await bus.call("vault", "enter", arguments)
    assert "<redacted> for anna, <redacted>" in caplog.text and "hunter" not in caplog.text
    assert kind is covey.CoveyError or "Traceback" in caplog.text


async def test_a_services_secret_arguments_are_hidden_even_after_it_has_gone(folder: Path) -> None:
    def enter(user: str, password: SecretStr | None, others: list[Login]) -> str:
        assert password is not None
        return password.get_secret_value().upper()

    arguments = {"user": "ann", "password": "hunter2", "others": [{"user": "bob", "password": "hunter3"}]}
    async with cluster(folder, 1) as (bus,):
        async with bus.serve("vault", {"enter": enter}):
            await bus.send("vault", "enter", arguments, about="label")
            assert await bus.call("vault", "enter", arguments) == "HUNTER2"
        shown = await read_tap(bus)
        assert "ann" in shown and "hunter" not in shown


def test_data_that_only_contains_the_bytes_of_a_mark_is_shown() -> None:
    item = codec.encode([b"\xdb\x00\x00\x00\x01x", 0xDB0000, "x" * 70_000])
    assert Redaction()(item, False) == (item, False)


def test_an_item_with_too_many_values_to_search_is_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(secret_values, "MAX_SCANNED_VALUES", 3)
    item, _ = Redaction()(codec.encode_with_secrets([1, 2, 3, SecretStr("hunter2")]), False)
    assert msgspec.msgpack.decode(item) == "<redacted>"


def test_a_secret_that_cannot_be_marked_is_not_sent() -> None:
    with pytest.raises(TypeError, match="at most"):
        codec.encode_with_secrets(SecretBytes(bytes(secret_values.MAX_SECRET_BYTES + 1)))
    assert b"hunter2" not in codec.encode_error(covey.Refused("no", password=SecretStr("hunter2")))


@pytest.mark.parametrize("offset", range(3))
def test_a_job_with_the_secret_header_is_hidden_also_as_it_is_stored(offset: int) -> None:
    job = {"id": "x" * offset, "body": "hunter2", "headers": {secret_values.SECRET_HEADER: "1"}}
    packed = codec.encode(job)
    item = codec.encode([job, packed, msgspec.json.encode(packed).decode(), {"body": "plain", "headers": {}}])
    shown = msgspec.msgpack.decode(Redaction()(item, False)[0])
    assert shown == [job | {"body": "<redacted>"}, b"<redacted>", "<redacted>", {"body": "plain", "headers": {}}]
