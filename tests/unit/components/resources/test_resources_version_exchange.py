"""What the exchange of class versions logs."""

import asyncio
import logging
from unittest.mock import AsyncMock, Mock

import pytest
from covey.components.resources.classes import version_exchange
from covey.errors import Frozen, Timeout


async def test_the_frozen_groups_of_a_leaving_node_are_not_logged_as_a_loss_of_quorum(monkeypatch, caplog):
    join = AsyncMock(side_effect=[Frozen("lost quorum"), Timeout("no response"), asyncio.CancelledError])
    monkeypatch.setattr(version_exchange, "call_groups", Mock(return_value=Mock(join=join)))
    monkeypatch.setattr(version_exchange, "RETRY_SECONDS", (0.001, 0.001))
    with caplog.at_level(logging.INFO), pytest.raises(asyncio.CancelledError):
        await version_exchange.VersionExchange(Mock(), 1, Mock(), Mock()).follow()
    assert caplog.messages == ["group sys.resources: no response"]
