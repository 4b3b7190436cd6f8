"""A write that has expired is sent again, and one that has failed is declined, only if no attempt was applied."""

from typing import Any

import msgspec
import pytest
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request
from covey.components.registry import messages
from covey.components.registry.messages import Leading
from covey.components.registry.runtime import forwarding
from covey.components.registry.runtime.forwarding import RequestRouter
from covey.errors import (
    CoveyError,
    DiskFull,
    NotPrimary,
    Overloaded,
    ReadOnly,
    RequestExpired,
    ServiceDied,
    Timeout,
    Unreachable,
    is_declined,
    not_run,
)


class FakeBus:
    """Fails the first attempts with `failures`; then node 2 takes over. It accepts only a write whose `since` is 99."""

    def __init__(self, *failures: CoveyError) -> None:
        self.failures = list(failures)
        self.ids: list[str] = []

    async def call(self, _service: str, method: str, /, *, node: int, **arguments: Any) -> Any:
        leader = 1 if self.failures else 2
        if method == "message":
            return msgspec.msgpack.encode(Leading(leader, leader, "writes", True))
        self.ids.append(arguments["request_id"])
        if self.failures:
            raise self.failures.pop(0)
        if arguments["since"] < 99:
            raise RequestExpired("long ago", index=99)
        return {"revision": 7, "succeeded": True}


async def write_after_failure(*failures: CoveyError) -> tuple[Any, list[str]]:
    bus = FakeBus(*failures)
    router = RequestRouter(bus, 4, (1, 2), "c1")  # type: ignore[arg-type]
    router._driver.feed()
    put = messages.Transact("", (), (messages.Operation("put", "/app/a", 1),))
    try:
        return await router.execute(put, Request("test", 4, Role.ADMIN, budget=9.0)), bus.ids
    finally:
        router._driver.stop()
        await router._background.close()


async def test_an_expired_write_that_was_certainly_rejected_is_retried_with_a_new_id() -> None:
    result, ids = await write_after_failure(NotPrimary("node 1 is not the primary", primary=2))
    assert result["revision"] == 7
    assert ids[0] == ids[1] != ids[2], "the same write, then a new one"


async def test_an_expired_write_that_may_have_been_applied_is_not_retried() -> None:
    with pytest.raises(RequestExpired):
        await write_after_failure(ServiceDied("node 1 died"))


async def test_a_write_that_expires_twice_is_reported_as_not_applied() -> None:
    with pytest.raises(Overloaded, match="was not applied"):
        await write_after_failure(RequestExpired("long ago", index=50))


async def test_a_second_expiry_stays_in_doubt_if_the_new_id_may_have_been_applied() -> None:
    with pytest.raises(RequestExpired):
        await write_after_failure(RequestExpired("long ago", index=50), ServiceDied("node 1 died"))


@pytest.mark.parametrize(
    ("failures", "expected"),
    [
        ([ReadOnly("closed")], True),
        ([NotPrimary("moved"), ReadOnly("closed")], True),
        ([not_run(Unreachable("not sent")), ReadOnly("closed")], True),
        ([Unreachable("sent"), ReadOnly("closed")], False),
        ([ServiceDied("died"), NotPrimary("moved"), ReadOnly("closed")], False),
        ([NotPrimary("moved", in_doubt=True), ReadOnly("closed")], False),
        ([DiskFull("full")], False),
        ([Timeout("silent")], False),
    ],
)
async def test_a_write_is_declined_only_if_every_attempt_was(
    failures: list[CoveyError], expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "OPENING_GRACE_SECONDS", 0.0)
    with pytest.raises(type(failures[-1])) as caught:
        await write_after_failure(*failures)
    assert is_declined(caught.value) == expected
