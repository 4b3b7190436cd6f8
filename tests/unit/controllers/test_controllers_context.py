"""A controller's method sees the context variables of its request, and nothing that outlasts the request does."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import closing
from contextvars import ContextVar
from queue import SimpleQueue
from typing import Any

import covey
import pytest
from covey.controllers.runtime.acting import Acting
from covey.controllers.runtime.executor import Executor
from covey.controllers.runtime.lifecycle import Lifecycle
from covey.plugins.tracebacks import PluginRoot

tenant = ContextVar("tenant", default="")


@pytest.fixture
async def executor() -> AsyncIterator[Executor]:
    with closing(Executor("shelf", PluginRoot("shelf"))) as executor:
        yield executor


def as_tenant(name: str, work: Awaitable[Any]) -> asyncio.Task[Any]:
    async def handle() -> Any:
        tenant.set(name)
        return await work

    return asyncio.create_task(handle())


def plain() -> list[str]:
    return [tenant.get()]


def generator() -> Iterator[str]:
    yield tenant.get()


async def coroutine() -> list[str]:
    return [tenant.get()]


@pytest.mark.parametrize("method", [plain, generator, coroutine])
@pytest.mark.parametrize("threads", ["new", "reused", "single"])
async def test_each_call_sees_only_the_variables_of_its_caller(executor: Executor, threads: str, method: Any) -> None:
    executor.single_threaded = threads == "single"
    executor.threads.linger_seconds = 0.05 if threads == "reused" else 0.0
    calls = [as_tenant(name, executor.call(method, deadline=30)) for name in "abc"]
    assert await asyncio.gather(*calls) == [["a"], ["b"], ["c"]]
    assert await executor.call(method, deadline=30) == [""]


async def test_a_single_threaded_controller_keeps_its_own_variables(executor: Executor) -> None:
    executor.single_threaded = True
    await executor.call(tenant.set, "own", deadline=30)
    assert await executor.call(plain, deadline=30) == ["own"]


async def test_hooks_and_tasks_inherit_nothing_from_the_request_that_starts_them(executor: Executor) -> None:
    seen: SimpleQueue[str] = SimpleQueue()

    class Shelf(covey.Controller):
        def discover(self) -> list[covey.Found]:
            return []

        @covey.setup
        async def prepare(self) -> None:
            seen.put(tenant.get())

        @covey.task
        def follow(self) -> None:
            seen.put(tenant.get())
            covey.cancelled(30)

        @covey.actor_task
        async def act(self) -> None:
            seen.put(tenant.get())
            await asyncio.Future()

    acting = Acting("shelf")
    acting.grant(1, float("inf"))
    lifecycle = Lifecycle("shelf", Shelf(), executor, acting, only_acts=False)
    try:
        await as_tenant("a", lifecycle.set_up(30))
        assert [await asyncio.to_thread(seen.get, timeout=30) for _ in range(3)] == ["", "", ""]
    finally:
        await lifecycle.tear_down()
