"""`bus.registry.mirror` against a real registry, with the async client."""

import asyncio
import gc
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import covey
import pytest
from covey.components.client.registry import follower
from support.registry.real_nodes import Node, server_and_client
from support.waiting import wait_until


@pytest.fixture
async def server(folder: Path) -> AsyncIterator[Node]:
    async with server_and_client(folder) as (node, _, _):
        await (await node.start()).wait_for("registry.writes")
        yield node


@pytest.fixture
async def bus(server: Node, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[covey.Connection]:
    monkeypatch.setattr(follower, "FIRST_RETRY_SECONDS", 0.002)
    monkeypatch.setattr(follower, "LONGEST_RETRY_SECONDS", 0.002)
    async with covey.connect(server.directory) as connection:
        yield connection


async def test_a_mirror_is_loaded_on_entry_and_follows_until_its_exit(bus: covey.Connection) -> None:
    await bus.registry.put("/app/flags/a", "on")
    await bus.registry.put("/app/other", True)
    async with bus.registry.mirror("/app/flags/", bool) as flags:
        assert flags == {"a": True} and flags.is_current
        names, items = iter(flags), flags.items()
        await bus.registry.put("/app/flags/b", False)
        await bus.registry.delete("/app/flags/a")
        await wait_until(lambda: flags == {"b": False})
        assert (list(names), list(items)) == (["a"], [("a", True)])
        assert ("a" in flags, flags.get("a"), len(flags), list(flags.values())) == (False, None, 1, [False])
    assert flags == {"b": False} and not flags.is_current


@dataclass
class Colour:
    name: str

    def __post_init__(self) -> None:
        self.name = {"red": "red", "green": "green"}[self.name]


@pytest.mark.parametrize("wrong", [5, {"name": "raises KeyError"}])
async def test_a_value_that_does_not_convert_is_logged_and_changes_nothing(
    bus: covey.Connection, caplog: pytest.LogCaptureFixture, wrong: object
) -> None:
    await bus.registry.put("/app/old", Colour("red"))
    await bus.registry.put("/app/new", wrong)
    async with bus.registry.mirror("/app/", Colour) as colours:
        await bus.registry.put("/app/old", wrong)
        await bus.registry.put("/app/last", Colour("green"))
        await wait_until(lambda: "last" in colours)
        assert colours == {"old": Colour("red"), "last": Colour("green")} and colours.is_current
    assert "'/app/old'" in caplog.text and "'/app/new'" in caplog.text


async def test_during_an_outage_a_mirror_keeps_its_values_and_is_not_current(
    server: Node, bus: covey.Connection, caplog: pytest.LogCaptureFixture
) -> None:
    await bus.registry.put("/app/a", 1)
    async with bus.registry.mirror("/app/", int) as numbers:
        await server.stop()
        await wait_until(lambda: not numbers.is_current)
        assert numbers == {"a": 1}
        with pytest.raises(covey.NoService):
            await bus.registry.mirror("/app/", int).__aenter__()
        await server.start()
        await wait_until(lambda: numbers.is_current)  # No key has changed.
    assert caplog.text.count("keeps its last values") == 1


async def test_a_mirror_continues_when_a_withdrawn_grant_returns(server: Node, bus: covey.Connection) -> None:
    async def deny(*_arguments: object, **_keywords: object) -> None:
        raise covey.Denied("withdrawn")

    async with bus.registry.mirror("/app/", int) as numbers:
        bus.call = deny
        await server.bus.call("registry", "put", key="/app/a", value=1)
        await wait_until(lambda: not numbers.is_current)
        await server.bus.call("registry", "put", key="/app/a", value=2)
        del bus.call
        await wait_until(lambda: numbers.is_current)
        assert numbers == {"a": 2}


async def test_a_dropped_mirror_stops_and_so_does_that_of_a_closed_connection(bus: covey.Connection) -> None:
    def count_followers() -> int:
        return sum(task.get_coro().__qualname__ == "Follower._follow" for task in asyncio.all_tasks())

    mirrors = [await bus.registry.mirror("/app/", int | None).__aenter__() for _ in range(2)]
    assert count_followers() == 2
    del mirrors[1]
    gc.collect(0)
    await wait_until(lambda: count_followers() == 1)
    await bus.close()
    assert not mirrors[0].is_current
    await wait_until(lambda: count_followers() == 0)


async def test_a_misused_mirror_raises_instead_of_being_empty(bus: covey.Connection) -> None:
    flags = bus.registry.mirror("/app/")
    assert not flags.is_current
    with pytest.raises(covey.UsageError, match="not loaded"):
        flags.get("a")
    async with flags:
        with pytest.raises(covey.UsageError, match="already open"):
            await flags.__aenter__()
    with pytest.raises(covey.UsageError, match="False is not a type"):
        bus.registry.mirror("/app/", False)
    with pytest.raises(covey.UsageError, match="must be a string"):
        bus.registry.mirror(["/app/"])
    for prefix in ("/app/flags", "/app/flags/*"):
        with pytest.raises(covey.UsageError, match="must end with a slash") as raised:
            bus.registry.mirror(prefix)
        assert raised.value.hint == "pass '/app/flags/'"


async def test_the_numbers_one_and_zero_switch_a_flag_and_no_other_does(bus: covey.Connection) -> None:
    for name, number in {"on": 1, "off": 0, "float": 0.0, "other": 2}.items():
        await bus.registry.put(f"/app/flags/{name}", number)
    async with bus.registry.mirror("/app/flags/", bool) as flags:
        assert {name: repr(flag) for name, flag in flags.items()} == {"on": "True", "off": "False", "float": "False"}
    entry = await bus.registry.get("/app/flags/off")
    assert (repr(entry.value_as(bool)), repr(entry.value_as(int | bool))) == ("False", "0")
