"""Puts of jobs that arrive together at a node that is not the primary."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.bus.rpc.client import Client
from covey.components.queue.job_keys import BASE_FORMAT, FENCE_KEY, FENCE_VALUES, JOBS_PREFIX
from covey.components.records.registry_keys import QUOTA_KEY
from support.registry.real_nodes import Node, server_and_client


class Site:
    """A primary, and a node whose forwarded calls are recorded. `failure` is raised by the next `add_jobs`."""

    def __init__(self, server: Node, bus: covey.Connection) -> None:
        self.server = server
        self.forwarded: list[str] = []
        self.failure: covey.CoveyError | None = None
        self._bus = bus
        self._call = Client.call

    async def intercept(self, bus: Client, service: str, method: str, *mapping: Any, **arguments: Any) -> Any:
        name = method.partition(".")[0]
        if name in ("add_jobs", "txn"):
            self.forwarded.append(name)
        call = partial(self._call, bus, service, method, *mapping, **arguments)
        if name != "add_jobs" or self.failure is None:
            return await call()
        if self.failure.may_have_run:
            await call()
        raise self.failure

    async def add(self, *ids: str) -> list[Any]:
        calls = [self._bus.call("registry", "add_job", queue="q", id=job_id) for job_id in ids]
        first = self._bus.call("registry", "ping")  # An idle client sends its first call by itself.
        return (await asyncio.gather(first, *calls, return_exceptions=True))[1:]

    async def list_ids(self) -> list[str]:
        """Return the ids of the stored jobs, in the order of their writes."""
        entries = await covey.Registry(self.server.bus).ls(JOBS_PREFIX)
        return [entry.key[-1] for entry in sorted(entries, key=lambda entry: entry.mod_revision)]


@pytest.fixture
async def site(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    async with server_and_client(folder) as (server, client, _):
        await (await server.start()).wait_for("registry.writes")
        await (await client.start()).wait_for("registry.writes")
        await server.bus.call("registry", "put", key=FENCE_KEY, value=FENCE_VALUES[BASE_FORMAT])
        async with covey.connect(client.directory) as bus:
            site = Site(server, bus)
            monkeypatch.setattr(Client, "call", partial(site.intercept))  # A partial binds like a function.
            yield site


async def test_they_share_one_call_and_keep_their_order_and_results(site: Site) -> None:
    assert await site.add(*"cbca") == [True, True, False, True]
    assert site.forwarded == ["add_jobs"]
    assert await site.list_ids() == [*"cba"]


async def test_each_has_its_own_error(site: Site) -> None:
    await site.add("a")
    await site.server.bus.call("registry", "put", key=QUOTA_KEY, value=16)
    taken, refused = await site.add("a", "b")
    assert taken is False and isinstance(refused, covey.QueueFull) and "covey queue ls" in refused.hint
    assert site.forwarded == ["txn", "add_jobs"]


@pytest.mark.parametrize(
    ("failure", "may_have_run"),
    [(covey.NoVerb("the primary has 0.10.0"), False), (covey.ServiceDied("the response was lost"), True)],
)
async def test_after_a_failure_of_that_call_each_is_added_once(
    site: Site, failure: covey.CoveyError, may_have_run: bool
) -> None:
    site.failure = failure
    failure.may_have_run = may_have_run
    assert await site.add(*"ab") == [True, True]
    assert site.forwarded == ["add_jobs", "txn", "txn"]
    assert sorted(await site.list_ids()) == [*"ab"]
