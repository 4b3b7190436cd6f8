"""A caller's disconnection is noticed although a full line drops the event about it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from covey.bus.virtual_clock import VirtualClockLoop
from covey.components.resources.rpc import caller_watch
from covey.errors import Overloaded, Timeout


class NoEvents:
    async def __aiter__(self) -> AsyncIterator[Any]:
        yield await asyncio.Event().wait()


def test_only_a_status_without_the_caller_ends_the_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    connected = SimpleNamespace(parties=[SimpleNamespace(name="client-1")])
    status = AsyncMock(side_effect=[connected, Timeout("slow"), Overloaded("full"), SimpleNamespace(parties=[])])
    monkeypatch.setattr(caller_watch, "call_broker", Mock(return_value=Mock(status=status)))
    bus = Mock(subscribe=Mock(return_value=nullcontext(NoEvents())))
    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        runner.run(asyncio.wait_for(caller_watch.wait_for_disconnect(bus, "client-1@3"), 60))
    assert status.await_count == 4
