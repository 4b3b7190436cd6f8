"""Calls that handlers make: their errors, their deadlines, and cancellation by the outer caller."""

import asyncio
import threading
from pathlib import Path
from typing import Any

import covey
import pytest
from covey import errors
from covey.bus.rpc.client import connect
from support.bus.brokers import cluster
from support.bus.threads import serve_blocking
from support.waiting import wait_until


class Inner:
    """The service that the handlers under test call."""

    def __init__(self) -> None:
        self.events: list[str] = []

    @covey.verb()
    def budget(self, request: covey.Request) -> float:
        return request.budget

    @covey.verb()
    def note(self, text: str) -> None:
        self.events.append(text)

    @covey.verb()
    def missing(self) -> None:
        raise errors.NotFound("no such order")

    @covey.verb()
    async def hang(self) -> None:
        self.events.append("started")
        try:
            await asyncio.Event().wait()
        finally:
            self.events.append("cancelled")


@pytest.mark.parametrize(
    ("service", "method", "options", "cause"),
    [
        ("absent", "get", {}, errors.NoService),
        ("inner", "absent", {}, errors.NoVerb),
        ("inner", "budget", {"extra": 1}, errors.BadArguments),
        ("inner", "budget", {"node": "n9"}, errors.UnknownNode),
    ],
)
async def test_a_rejected_nested_call_becomes_an_upstream_error(
    folder: Path, service: str, method: str, options: dict[str, Any], cause: type[errors.CoveyError]
) -> None:
    async with (
        cluster(folder, 1) as (bus,),
        bus.serve("inner", Inner()),
        bus.serve("async", {"run": lambda: bus.call(service, method, **options)}),
        serve_blocking(folder / "1", "blocking", lambda own: {"run": lambda: own.call(service, method, **options)}),
        bus.serve("outermost", {"run": lambda: bus.call("async", "run")}),
    ):
        for outer in ("async", "blocking", "outermost"):
            with pytest.raises(covey.UpstreamError) as caught:
                await bus.call(outer, "run")
            assert (type(caught.value.cause), caught.value.details["call"]) == (cause, f"{service}.{method}")


async def test_a_nested_timeout_names_its_call(folder: Path) -> None:
    async with (
        cluster(folder, 1) as (bus,),
        bus.serve("inner", {"hang": lambda: asyncio.Event().wait()}),
        bus.serve("async", {"run": lambda: bus.call("inner", "hang", timeout=0.05)}),
        serve_blocking(folder / "1", "blocking", lambda own: {"run": lambda: own.call("inner", "hang", timeout=0.05)}),
        bus.serve("outermost", {"run": lambda: bus.call("async", "run")}),
    ):
        for outer in ("async", "blocking", "outermost"):
            with pytest.raises(errors.Timeout) as caught:
                await bus.call(outer, "run", timeout=60)
            assert caught.value.details == {"call": "inner.hang"}
        with pytest.raises(errors.Timeout) as caught:
            await bus.call("inner", "hang", timeout=0.05)
        assert caught.value.details == {}


async def test_other_errors_reach_the_caller_unchanged(folder: Path) -> None:
    def refuse() -> None:
        raise errors.Overloaded("come back later")

    async with (
        cluster(folder, 1) as (bus,),
        connect(folder / "1", component=True) as component,
        bus.serve("inner", Inner()),
        bus.serve("outer", {"refuse": refuse, "look_up": lambda: bus.call("inner", "missing")}),
        component.serve("relay", {"run": lambda: component.call("absent", "get")}),
    ):
        for service, method, expected in (
            ("outer", "refuse", errors.Overloaded),
            ("outer", "look_up", errors.NotFound),
            ("relay", "run", errors.NoService),
        ):
            with pytest.raises(expected):
                await bus.call(service, method)


async def test_awaited_calls_inherit_the_deadline_and_background_tasks_do_not(folder: Path) -> None:
    async with cluster(folder, 1) as (bus,):

        async def run() -> list[float]:
            background = asyncio.create_task(bus.call("inner", "budget", timeout=500))
            inherited = await bus.call("inner", "budget", timeout=500)
            return [inherited, await bus.call("inner", "budget", timeout=20), await background]

        def blocking(own: covey.SyncConnection) -> dict[str, Any]:
            return {"run": lambda: own.call("inner", "budget", timeout=None)}

        async with (
            bus.serve("inner", Inner()),
            bus.serve("async", {"run": run}),
            serve_blocking(folder / "1", "blocking", blocking),
        ):
            inherited, shorter, background = await bus.call("async", "run", timeout=100)
            assert (40 < inherited < 100, shorter, background) == (True, 20, 500)
            assert 40 < await bus.call("blocking", "run", timeout=100) < 100


async def test_cancellation_follows_a_chain_of_calls_across_nodes_and_allows_cleanup(folder: Path) -> None:
    inner = Inner()
    async with cluster(folder) as (first, second, third):

        async def run() -> None:
            try:
                await asyncio.gather(second.call("inner", "hang", node=3, timeout=None))
            finally:
                await second.call("inner", "note", text="cleaned up", node=3)

        async with third.serve("inner", inner), second.serve("outer", {"run": run}):
            call = asyncio.create_task(first.call("outer", "run", node="any", timeout=None))
            await wait_until(lambda: inner.events)
            call.cancel()
            await wait_until(lambda: len(inner.events) == 3)
            assert set(inner.events) == {"started", "cancelled", "cleaned up"}
            for bus in (first, second, third):
                assert (await bus.call("bus", "status"))["losses"] == {}


async def test_a_component_finishes_a_cancelled_request(folder: Path) -> None:
    inner = Inner()
    async with (
        cluster(folder, 1) as (bus,),
        connect(folder / "1", component=True) as component,
        component.serve("inner", inner),
    ):
        call = asyncio.create_task(bus.call("inner", "hang", timeout=None))
        await wait_until(lambda: inner.events)
        call.cancel()
        await asyncio.wait([call])
        for _ in range(2):
            await bus.call("inner", "ping")
        assert inner.events == ["started"]


@pytest.mark.parametrize("shared", [False, True])
async def test_a_blocking_handler_makes_no_call_for_a_caller_that_gave_up(folder: Path, shared: bool) -> None:
    """A request that is still queued does not start at all."""
    events: list[str] = []
    gate = threading.Event()

    def handlers(own: covey.SyncConnection) -> dict[str, Any]:
        def run(name: str) -> None:
            events.append(name)
            gate.wait(60)
            try:
                own.call("bus", "ping")
            except errors.Timeout:
                events.append(f"{name} was stopped")

        return {"run": run}

    async with cluster(folder, 1) as (bus,), serve_blocking(folder / "1", "outer", handlers, shared=shared):
        calls = [asyncio.create_task(bus.call("outer", "run", name=name, timeout=None)) for name in ("a", "b")]
        await wait_until(lambda: events)

        async def count_requests() -> int:
            status = await bus.call("bus", "status")
            return int(status["waiting"] + sum(pool["queued"] for pool in status["pools"]))

        async def has_dropped_the_late_call() -> bool:
            return await count_requests() == before

        before = await count_requests()
        with pytest.raises(errors.Timeout):
            await bus.call("outer", "run", name="late", timeout=0.05)
        await wait_until(has_dropped_the_late_call)
        for call in calls:
            call.cancel()
        await asyncio.wait(calls)
        await bus.call("outer", "ping")
        gate.set()
        await bus.call("outer", "run", name="c")
        assert events == ["a", "a was stopped", "c"]


async def test_a_timeout_names_a_forwarded_method_without_its_label(folder: Path) -> None:
    async with cluster(folder, 1) as (bus,), bus.serve("registry", {"ls": lambda: asyncio.Event().wait()}):
        with pytest.raises(errors.Timeout, match="ls' "):
            await bus.call("registry", "ls.user", timeout=0.05)
