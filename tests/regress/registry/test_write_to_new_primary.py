"""A write that reaches a new primary before it has opened writes is retried. A lasting refusal is not."""

from collections.abc import Callable
from typing import Any

import pytest
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request
from covey.components.registry import messages
from covey.components.registry.messages import Leading
from covey.components.registry.runtime.forwarding import OPENING_GRACE_SECONDS, RequestRouter
from covey.errors import CoveyError, DiskFull, ReadOnly, is_declined

pytestmark = pytest.mark.parametrize("route", ["remote", "local", "batch"])


class Primary:
    """Node 1, which refuses the first attempt. It stands in for both the bus and the local engine."""

    index = 0

    def __init__(self, refusal: CoveyError) -> None:
        self.results: list[Any] = [refusal, "written"]

    async def call(self, *_: Any, **__: Any) -> Any:
        if isinstance(result := self.results.pop(0), CoveyError):
            raise result
        return result

    execute = call

    def submit(self, _request: Any, _cause: Any, on_result: Callable[[Any], None]) -> None:
        on_result(self.results.pop(0))


async def write(route: str, refusal: CoveyError, epoch_age: float = 0.0, timeout: float = 9.0) -> Any:
    """Return the result or the error of a write."""
    primary: Any = Primary(refusal)
    node = 2 if route == "remote" else 1
    router = RequestRouter(primary, node, (1, 2), "c1")
    router.local_engine = primary
    router.on_replica_reported(Leading(5, 1, "reads", False))
    if epoch_age:
        router.discovery.epoch_seen_at -= epoch_age
        router.on_replica_reported(Leading(5, 1, "reads", False))  # Another report does not make the primary new.
    put = messages.Transact("", (), (messages.Operation("put", "/app/a", 1),))
    rpc = Request("test", node, Role.ADMIN, budget=timeout)
    try:
        if route != "batch":
            return await router.execute(put, rpc)
        results = router.write_batch([put], lambda _: rpc)
        assert results is not None
        return (await results)[0]
    except CoveyError as error:
        return error
    finally:
        router._driver.stop()
        await router._background.close()


async def test_a_write_waits_for_a_new_primary_to_open_writes(route: str) -> None:
    assert await write(route, ReadOnly("closed")) == "written"


async def test_a_primary_that_stays_read_only_refuses_at_once(route: str) -> None:
    error = await write(route, ReadOnly("closed"), epoch_age=OPENING_GRACE_SECONDS)
    assert type(error) is ReadOnly and is_declined(error)


async def test_a_write_without_time_for_a_retry_is_declined(route: str) -> None:
    error = await write(route, ReadOnly("closed"), timeout=0.2)
    assert type(error) is ReadOnly and is_declined(error)


async def test_a_new_primary_with_a_full_disk_refuses_at_once(route: str) -> None:
    assert type(await write(route, DiskFull("full"))) is DiskFull
