"""A write that one server had refused was told by the next that it might have been done: its node had not heard for
long how far the log was. What was refused for certain is no retry; what may have been done still is one."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest
from covey.bus.messages import Role
from covey.bus.rpc.service import Request
from covey.components.registry import messages
from covey.components.registry.messages import Leading
from covey.components.registry.runtime.forwarding import RequestRouter
from covey.errors import CoveyError, NotPrimary, RequestExpired, ServiceDied


class Bus:
    """Node 1 fails, node 2 leads from then on; it takes a write that says how far the log was, entry 99."""

    def __init__(self, first: CoveyError) -> None:
        self.first: CoveyError | None = first
        self.ids: list[str] = []

    async def call(self, _service: str, verb: str, /, *, node: int, **given: Any) -> Any:
        leader = 1 if self.first else 2
        if verb == "message":
            return msgspec.msgpack.encode(Leading(leader, leader, "writes", True))
        self.ids.append(given["request_id"])
        if self.first:
            problem, self.first = self.first, None
            raise problem
        if given["since"] < 99:
            raise RequestExpired("long ago", index=99)
        return {"revision": 7, "succeeded": True}


async def answer(first: CoveyError) -> tuple[Any, list[str]]:
    bus = Bus(first)
    engine = RequestRouter(bus, 4, (1, 2), "c1")  # type: ignore[arg-type]
    engine._driver.feed()
    put = messages.Transact("", (), (messages.Operation("put", "/app/a", 1),))
    try:
        return await engine.execute(put, Request("test", 4, Role.ADMIN, budget=9.0)), bus.ids
    finally:
        engine._driver.stop()
        await engine._background.close()


def test_what_was_refused_for_certain_is_asked_anew() -> None:
    done, ids = asyncio.run(answer(NotPrimary("node 1 is not the primary", primary=2)))
    assert done["revision"] == 7
    assert ids[0] == ids[1] != ids[2], "the same write, then a new one"


def test_what_may_have_been_done_is_not() -> None:
    with pytest.raises(RequestExpired):
        asyncio.run(answer(ServiceDied("node 1 died")))
