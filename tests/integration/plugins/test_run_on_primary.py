"""`ComponentContext.run_on_primary`, and the example in the guide to components that uses it."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import covey
import pytest
from covey.bus.rpc.client import opened
from covey.components.client.connection import Connection
from covey.components.daemon.process.test_harness import HostedNode
from covey.testing import clock, cluster, node
from support.waiting import wait_until

__all__ = ["clock", "cluster", "node"]  # fixtures

GUIDE = Path(__file__).resolve().parents[3] / "docs" / "develop" / "components.md"


def context_of_node_1(events: AsyncIterator[covey.Event]) -> covey.ComponentContext:
    return covey.ComponentContext("test", Mock(subscribe=lambda _: nullcontext(events)), Mock(node=1))


async def announce(*states: tuple[int, bool]) -> AsyncIterator[SimpleNamespace]:
    """Yield the registry's event for each pair of a primary and whether it accepts writes."""
    for primary, writable in states:
        yield SimpleNamespace(body={"primary": primary, "writable": writable})
        await asyncio.sleep(0)


async def test_work_runs_only_while_this_node_is_a_writable_primary() -> None:
    history: list[object] = []

    async def work() -> None:
        history.append("started")
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            history.append("stopped")

    events = announce((1, False), (1, True), (1, True), (2, True), (1, True), (0, False))
    await context_of_node_1(events).run_on_primary(work, on_change=history.append)
    assert history == [1, "started", 2, "stopped", 1, "started", None, "stopped"]


async def test_an_error_of_the_work_is_raised() -> None:
    async def work() -> None:
        raise covey.Refused("a test")

    with pytest.RaisesGroup(covey.Refused):
        await context_of_node_1(announce((1, True))).run_on_primary(work)


@pytest.mark.slow
def test_the_guides_example_reads_every_page_and_deletes_nothing_during_the_hold(node: HostedNode) -> None:
    [code] = [block for block in re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.S) if "on_primary" in block]
    example: dict[str, object] = {}
    exec(code, example)
    example["PAGE_SIZE"] = 2

    async def main() -> None:
        async with opened(Connection(f"ipc://{node.state}/run/bus.sock", "sweeper", component=True)) as bus:
            for key, value in {"a": "done", "b": "open", "c": "done"}.items():
                await bus.registry.put(f"/app/orders/{key}", value)

            async def list_orders() -> list[str]:
                return [entry.value for entry in await bus.registry.ls("/app/orders/")]

            async def is_swept() -> bool:
                return await list_orders() == ["open"]

            await bus.registry.put(covey.Registry.HOLD_KEY, {"since": "2027-01-01T00:00:00Z"})
            await example["sweep"](bus.registry)
            assert await list_orders() == ["done", "open", "done"]
            await bus.registry.delete(covey.Registry.HOLD_KEY)
            running = asyncio.create_task(example["main"](covey.ComponentContext("sweeper", bus, Mock(node=1))))
            try:
                await wait_until(is_swept)
            finally:
                running.cancel()
                await asyncio.wait([running])

    node.run(main())
