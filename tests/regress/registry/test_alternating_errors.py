"""The calls of a cut-off node fail in turn with two errors, of which each is logged once."""

import logging
from unittest.mock import AsyncMock, Mock

import pytest
from covey.bus.machine import Address, Received
from covey.components.registry import system_log
from covey.components.registry.messages import Leading
from covey.components.registry.runtime.forwarding import RequestRouter
from covey.errors import Timeout, Unreachable

ERRORS = [Timeout("no response"), Unreachable("no link")] * 3


async def test_each_failure_of_a_server_is_logged_once_per_outage(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    router = RequestRouter(Mock(), 4, (1, 2, 3), "c1")
    for outage in (1, 2):
        caplog.clear()
        for error in ERRORS:
            router._log_failure(1, error)
            router._log_failure(2, error)
        assert len(caplog.messages) == 4
        router._driver.feed(Received(Address("registry", 3), Leading(outage, 3, "writes", True)))
    router._driver.stop()


async def test_each_failure_to_read_the_nodes_is_logged_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(system_log, "RETRY_DELAY_SECONDS", (0.001, 0.001))
    monkeypatch.setattr(system_log, "read_prefix", AsyncMock(side_effect=[*ERRORS, []]))
    assert await system_log.read_nodes(Mock()) == []
    assert len(caplog.messages) == 2
