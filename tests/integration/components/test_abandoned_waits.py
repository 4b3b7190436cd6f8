"""A wait whose caller has given up ends, and leaves no place in a lock's queue or in a group."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.components.daemon.process.test_harness import HostedNode
from covey.testing import clock, cluster, node
from support.bus.threads import serve_blocking
from support.registry.real_nodes import server_and_client
from support.waiting import wait_until

__all__ = ["clock", "cluster", "node"]  # fixtures


@pytest.fixture
async def state(folder: Path) -> AsyncIterator[Path]:
    """The state directory of a node on the real clock, which threads need."""
    async with server_and_client(folder) as (server, _, _):
        await (await server.start()).wait_for("registry.writes")
        yield server.directory


def wait_for_lock(bus: covey.SyncConnection) -> None:
    with bus.lock("job", ttl=600):
        pass


def wait_for_change(bus: covey.SyncConnection) -> None:
    with bus.registry.watch("/app/none/") as watch:
        with pytest.raises(covey.Timeout):
            watch.get(0.01)
        next(watch)


def wait_for_service(bus: covey.SyncConnection) -> None:
    bus.wait_for_service("none", timeout=None)


@pytest.mark.slow
@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("wait", [wait_for_lock, wait_for_change, wait_for_service])
async def test_the_wait_of_a_blocking_handler_ends_when_its_caller_gives_up(
    state: Path, wait: Callable[[covey.SyncConnection], None], is_cancelled: bool
) -> None:
    has_started, has_timed_out = threading.Event(), threading.Event()

    def make_handlers(bus: covey.SyncConnection) -> dict[str, Any]:
        def run() -> None:
            has_started.set()
            try:
                wait(bus)
            except covey.Timeout:
                has_timed_out.set()

        return {"run": run}

    async with (
        covey.connect(state) as caller,
        caller.lock("job", ttl=600) as held,
        serve_blocking(state, "jobs", make_handlers),
    ):
        call = asyncio.create_task(caller.call("jobs", "run", timeout=None if is_cancelled else 0.5))
        await wait_until(has_started.is_set)
        if is_cancelled:
            call.cancel()
        await asyncio.gather(call, return_exceptions=True)
        await wait_until(has_timed_out.is_set)
        assert [entry.key for entry in await caller.registry.ls(covey.lock_prefix("job"))] == [held.key]


async def test_a_blocking_handler_keeps_its_lock_after_its_caller_gives_up(state: Path) -> None:
    renewals: list[float] = []
    is_held, may_release, is_released = threading.Event(), threading.Event(), threading.Event()

    def make_handlers(bus: covey.SyncConnection) -> dict[str, Any]:
        def run() -> None:
            with bus.lock("job", ttl=3, on_renew=renewals.append):
                is_held.set()
                may_release.wait(60)
            is_released.set()

        return {"run": run}

    async with covey.connect(state) as caller, serve_blocking(state, "jobs", make_handlers):
        call = asyncio.create_task(caller.call("jobs", "run", timeout=None))
        await wait_until(is_held.is_set)
        call.cancel()
        count = len(renewals)
        await wait_until(lambda: len(renewals) > count)
        may_release.set()
        await wait_until(is_released.is_set)
        assert await caller.locks() == []


@pytest.mark.slow
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_join_that_is_cut_off_leaves_the_group(
    node: HostedNode, monkeypatch: pytest.MonkeyPatch, is_cancelled: bool
) -> None:
    async def main() -> None:
        async with covey.connect(node.state) as bus:
            call, has_joined = bus.call, asyncio.Event()

            async def lose_the_response(service: str, method: str, *arguments: Any, **options: Any) -> Any:
                result = await call(service, method, *arguments, **options)
                if method != "join":
                    return result
                has_joined.set()
                if is_cancelled:
                    await asyncio.Event().wait()
                raise covey.Timeout("the response is late")

            monkeypatch.setattr(bus, "call", lose_the_response)
            join = asyncio.create_task(bus.group("db").__aenter__())
            await has_joined.wait()
            if is_cancelled:
                join.cancel()
            with pytest.raises(asyncio.CancelledError if is_cancelled else covey.Timeout):
                await join
            with pytest.raises(covey.NotFound):
                await call("groups", "show", name="db")

    node.run(main())
