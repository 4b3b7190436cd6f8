"""Requests to the queues while the registry's primary changes."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import covey
import pytest
from covey.components.interfaces.queue import SERVICE
from covey.components.queue import routing

CLIENT = Mock(service="client", budget=5.0, headers={})


def router_on_node_2(bus: Mock) -> routing.Router:
    router = routing.Router(bus, 2, Mock(), Mock())
    router.set_primary(1)
    return router


async def test_a_former_primary_returns_a_forwarded_request_to_its_sender() -> None:
    """A sender repeats a request after NoService. Here it would wait for a dispatcher in vain."""
    with pytest.raises(covey.NoService):
        await router_on_node_2(Mock()).route(Mock(service=SERVICE), "stats", {}, dict, AsyncMock())


async def test_a_waiting_request_goes_to_a_new_primary_without_a_back_off(monkeypatch: pytest.MonkeyPatch) -> None:
    async def call_as(*arguments: object, node: int, timeout: float) -> int:
        if node == 1:
            asyncio.get_running_loop().call_soon(router.set_primary, 3)
            raise covey.NoService("the dispatcher has moved")
        return node

    monkeypatch.setattr(routing.covey.RetryDelay, "take", lambda delay: 3600.0)
    router = router_on_node_2(Mock(call_as=call_as))
    assert await router.route(CLIENT, "stats", {}, int, AsyncMock()) == 3


async def test_a_leaving_primary_that_has_stopped_its_queue_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    dcm = AsyncMock()
    dcm.plugins.return_value = [SimpleNamespace(name=SERVICE, state="found")]
    dcm.local.return_value.node_name = "n1"
    dcm.node_show.return_value.phase = "leaving"
    bus = Mock(call_as=AsyncMock(side_effect=covey.NoService("it has stopped")))
    monkeypatch.setattr(routing, "call_dcm", Mock(return_value=dcm))
    monkeypatch.setattr(routing, "SEARCH_SECONDS", 0.0)
    monkeypatch.setattr(routing, "enable_queues", AsyncMock())
    with pytest.raises(covey.QueuesDown, match="n1, the registry's primary, is leaving"):
        await router_on_node_2(bus).route(CLIENT, "stats", {}, dict, AsyncMock())
