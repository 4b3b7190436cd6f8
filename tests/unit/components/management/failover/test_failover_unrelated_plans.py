"""A controller that does not respond holds up only the plans of its own services."""

import asyncio
from unittest.mock import AsyncMock, Mock

import covey
import pytest
from covey.components.management.failover.component.running.planner import Planner
from covey.components.management.failover.component.shared_state.mirror import Mirror
from covey.components.records.failover import Definition, ResourceRef
from support.status import cluster_status


async def test_a_service_is_planned_and_refreshed_while_the_controller_of_another_hangs(monkeypatch):
    timed_out = asyncio.Event()
    planned = asyncio.Event()

    async def read_source(context, cls, key):
        if cls == "Database":
            await timed_out.wait()
            raise covey.Timeout("no response")
        return source

    source = None
    monkeypatch.setattr(covey, "resource_source", read_source)
    context = Mock(refresh=AsyncMock(return_value=Mock(node_name="n2")))
    context.local.node_name = "n2"
    context.options.watchdog = None
    context.bus.call = AsyncMock(side_effect=lambda service, *_, **__: cluster_status() if service == "dcm" else [])
    mirror = Mirror(context.bus)
    mirror.definitions = {
        "db": Definition((ResourceRef("Database", "a"),)),
        "web": Definition((ResourceRef("Address", "a"),)),
    }
    planner = Planner(context, mirror, planned.set)

    update = asyncio.create_task(planner.update(everything=True))
    await planned.wait()
    assert list(planner.plans) == ["web"]

    source = {"controller": "net", "revision": "reloaded", "options": {}, "stored": {}}
    await planner.refresh("web")
    assert planner.plans["web"].sources[0]["revision"] == "reloaded"

    timed_out.set()
    with pytest.raises(covey.Timeout):  # The manager then tries again.
        await update
