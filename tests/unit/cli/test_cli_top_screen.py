"""The layout of `covey top`."""

import asyncio
import html
import re
from collections.abc import Sequence
from typing import Any

import pytest
from covey.components.interfaces.queue import QueueStats
from support.queue_samples import queue_stats
from support.waiting import wait_until

pytestmark = pytest.mark.slow

SERVICE = {"rate": 12345.6, "p50_ms": 110.592, "p99_ms": 1987.65, "errors": 4321, "unanswered": 77}
BLOCKED = {"name": "db", "state": "blocked", "node": "n17", "reason": "word " * 15 + "[end]", "outdated": False}
LONG = "long" * 20


def adapter(name: str, *changed: str) -> dict[str, Any]:
    attributes = {"Name": name, "Mtu": 1500, "BytesIn": 77000, "Addresses": ["192.0.2.2/24"] * 9, "Up": True}
    return {"class": "Adapter", "key": {"Name": name}, "attributes": attributes, "changed": list(changed)}


def quiet_sample() -> dict[str, Any]:
    return {
        "at": "2026-12-20T10:00:00.000Z",
        "cluster": LONG,
        "state": "online",
        "registry": "writes",
        "nodes": [{"number": 1, "name": "n1", "state": "online"}],
        "services": [],
        "resources": [adapter("eth0", "BytesIn"), adapter("eth1")],
    }


def crowded_sample() -> dict[str, Any]:
    nodes = [{"number": number, "name": f"rack-7-host-{number}", "state": "online"} for number in range(1, 129)]
    nodes[99]["state"] = "offline"
    return quiet_sample() | {
        "nodes": nodes,
        "services": [{"topic": f"app{number}\n.{LONG}.get", **SERVICE} for number in range(30)],
        "failover": [BLOCKED] * 9,
        "queues": [QueueStats(**queue_stats(f"mail{'語' * 40}{number}", ready=98765)) for number in range(30)],
        "resources": [adapter(f"eth{number}", "BytesIn") for number in range(40)],
    }


def read_screen(app: Any) -> str:
    texts = re.findall(r">([^<]*)</text>", app.export_screenshot())
    return html.unescape(" ".join(texts)).replace("\xa0", " ")


async def show(samples: list[dict[str, Any]], size: tuple[int, int], *keys: str, until: Sequence[str] = ()) -> str:
    """Return the text on the screen after the samples and the keys, once it has each string of `until`.

    On a busy host, the pilot's pause can end before the tables are drawn.
    """
    from covey.cli.top.screen import Top  # Imported late, since every test worker would otherwise load textual.

    waiting = asyncio.Event()

    async def take_sample() -> Any:
        if not samples:
            waiting.set()
            await asyncio.Future()
        return samples.pop(0)

    app = Top(take_sample, 0.0)
    async with app.run_test(size=size) as pilot:
        await wait_until(waiting.is_set, "the last sample")
        await pilot.press(*keys)
        await pilot.pause()
        await wait_until(lambda: all(map(read_screen(app).__contains__, until)), f"{until} on the screen")
        return read_screen(app)


@pytest.mark.parametrize("size", [(80, 24), (100, 30), (120, 40), (200, 60)])
async def test_every_table_has_its_figures_on_a_crowded_screen(size: tuple[int, int]) -> None:
    expected = [
        *("registry writes", "paused"),
        *("offline", "rack-7-host-100", "127"),
        *("blocked", "n17", "[end]"),
        *("oldest", "98765", "1m30s"),
        *("app2\\n.long", ".get", "111 ms", "2.0 s", "4321", "unanswered"),
        *("eth0", "BytesIn=77000"),
    ]
    text = await show([crowded_sample()], size, "p", until=expected)
    assert [each for each in expected if each not in text] == []


async def test_a_table_that_is_drawn_right_after_it_was_filled_has_whole_cells() -> None:
    from covey.cli.top.screen import Top

    async def take_sample() -> Any:
        return crowded_sample()

    app = Top(take_sample, 600.0)
    async with app.run_test(size=(200, 60)):
        await wait_until(lambda: "rack-7-host-100" in read_screen(app), "the first sample")
        app.action_pause()
        assert "rack-7-host-100" in read_screen(app)


async def test_only_the_last_changes_of_resources_take_space() -> None:
    unchanged = quiet_sample() | {"resources": [adapter("eth0"), adapter("eth1")]}
    text = await show([quiet_sample(), unchanged], (80, 24), until=["BytesIn=77000"])
    assert "Mtu" not in text
    assert "eth1" not in text


async def test_a_removed_resource_leaves_the_screen() -> None:
    assert "eth0" not in await show([quiet_sample(), quiet_sample() | {"resources": []}], (80, 24), until=["online"])


async def test_a_filter_shows_all_attributes_of_an_unchanged_resource() -> None:
    text = await show([quiet_sample()], (80, 24), "slash", *"eth1", "enter", until=["Up=yes"])
    assert text.count("192.0.2.2/24") == 9


async def test_tab_and_the_arrow_keys_reach_hidden_rows() -> None:
    assert "eth39" in await show([crowded_sample()], (80, 24), "tab", *["down"] * 40, until=["eth39"])


async def test_a_tiny_terminal_is_no_error() -> None:
    await show([crowded_sample()], (3, 3))


@pytest.mark.parametrize("keys", [[], ["slash"]])
async def test_ctrl_c_exits_even_while_a_filter_is_typed(keys: list[str]) -> None:
    from covey.cli.top.screen import Top

    app = Top(asyncio.Future, 600.0)  # The node does not respond.
    async with app.run_test() as pilot:
        await pilot.press(*keys, "ctrl+c")
    assert app.return_code == 130
