"""A pydantic model's unset fields stay unset on each path between two programs."""

import asyncio
from collections.abc import AsyncIterator
from typing import Protocol

import covey
import pytest
from covey.testing import clock, cluster, node
from pydantic import BaseModel
from support.queues.hosted import on_node

__all__ = ["clock", "cluster", "node"]

pytestmark = pytest.mark.slow


class Patch(BaseModel):
    name: str | None = None
    note: str | None = None


class Users(Protocol):
    def each(self, *, patches: list[Patch]) -> covey.Stream[Patch]: ...


PATCHES = [Patch(note=None), Patch(name="a"), Patch(name=None, note=None), Patch()]
CHANGES = [{"note": None}, {"name": "a"}, {"name": None, "note": None}, {}]


def list_changes(patches):
    return [patch.model_dump(exclude_unset=True) for patch in patches]


@on_node
async def test_arguments_results_and_streams(node):
    received = []

    async def echo(patch: Patch) -> Patch:
        received.append(patch)
        return patch

    async def each(patches: list[Patch]) -> AsyncIterator[Patch]:
        for patch in patches:
            yield patch

    async with node.bus.serve("users", {"echo": echo, "each": each}):
        assert list_changes([await node.bus.call_as(Patch, "users", "echo", patch=PATCHES[0])]) == CHANGES[:1]
        batch = await asyncio.gather(*(node.bus.call_as(Patch, "users", "echo", patch=each) for each in PATCHES))
        assert list_changes(batch) == list_changes(received[1:]) == CHANGES
        async with covey.Interface("users", Users)(node.bus).each(patches=PATCHES) as stream:
            assert list_changes([patch async for patch in stream]) == CHANGES
        assert await node.bus.call("users", "echo", patch=Patch()) == {"name": None, "note": None}


@on_node
async def test_events(node):
    async with node.bus.subscribe("user.changed") as events:
        await asyncio.gather(*(node.bus.publish("user.changed", patch) for patch in PATCHES))
        assert list_changes([(await events.get(5)).body_as(Patch) for _ in PATCHES]) == CHANGES


@pytest.mark.parametrize("kind", ["event", "durable event", "job"])
@on_node
async def test_the_handlers_of_an_app(node, kind):
    app = covey.App("users")
    received = asyncio.Queue()

    @app.event("user.seen")
    @app.event("user.changed", queue="changes")
    async def handle(patch: Patch) -> None:
        received.put_nowait(patch)

    job = app.job("updates")(handle)
    async with app.running(node.state), asyncio.timeout(60):
        for patch, change in zip(PATCHES, CHANGES, strict=True):
            if kind == "job":
                await job.put(node.bus, patch)
            else:
                await node.bus.publish(
                    "user.seen" if kind == "event" else "user.changed", patch, durable=kind != "event"
                )
            assert list_changes([await received.get()]) == [change]


@on_node
async def test_a_flood_of_timeouts_is_logged_as_a_sum(node, caplog):
    async with node.bus.serve("users", {"hang": asyncio.Event().wait}):
        await asyncio.gather(*(node.bus.call("users", "hang", timeout=1) for _ in range(300)), return_exceptions=True)
        await asyncio.sleep(11)
    assert [record.args[0] for record in caplog.records if "ran out of time" in record.getMessage()] == [1, 299]
