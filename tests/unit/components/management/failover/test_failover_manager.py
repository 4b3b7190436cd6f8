"""What a node reports while it cannot probe, and when it hands its services over."""

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import covey
import msgspec
import pytest
from covey.components.management.failover.component.running import manager
from covey.components.management.failover.component.running.guard_link import GuardLink
from covey.components.management.failover.component.shared_state.mirror import Mirror
from covey.components.management.failover.model.messages import Member, Status
from covey.components.records.failover import Definition, ResourceRef
from covey.testing import Clock

WEB = Definition((ResourceRef("A", "address"),))


@pytest.mark.usefixtures("instant_threads")
def test_a_node_that_cannot_probe_does_not_hold_up_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager, "STATUS_TIMEOUT_SECONDS", 0.05)
    monkeypatch.setattr(manager, "REFRESH_SECONDS", 0.01)
    monkeypatch.setattr(GuardLink, "run", lambda _: asyncio.Event().wait())  # a guard that never reports

    async def scenario() -> None:
        reports: asyncio.Queue[Any] = asyncio.Queue()
        context = Mock(refresh=AsyncMock(side_effect=covey.Timeout("no response")))
        context.bus.call = AsyncMock(return_value={"items": []})
        context.bus.registry = AsyncMock(ls=AsyncMock(return_value=[]))
        context.local.state_dir, context.local.node_name = str(tmp_path), "n2"
        context.local.definition_id = "definition"
        context.bus.lease.return_value = AsyncMock(when_lost=Mock(), put=lambda _, value: reports.put(value))
        mirror = Mirror(context.bus)
        mirror.definitions["web"] = WEB
        mirror.members["n1"] = Member({"web": Status("stopped", WEB.fingerprint)})
        running = asyncio.create_task(manager.Manager(context, mirror, Mock()).run())
        try:
            for obstacle in ("n2 is still probing it", ""):
                mirror.members["n2"] = msgspec.convert(await asyncio.wait_for(reports.get(), 60), Member)
                assert mirror.situation("web").obstacle("n1") == obstacle
            assert mirror.situation("web").ranking == ["n1"]
        finally:
            running.cancel()
            await asyncio.wait([running])

    with closing(Clock()) as clock:
        clock.run(scenario())


SILENCE = covey.Timeout("no response")


@pytest.mark.parametrize(
    ("dcm", "liveness", "is_rejoining"),
    [
        ([SILENCE, SILENCE, True], [SILENCE, Mock(state="removed")], True),
        ([SILENCE, False], [SILENCE], False),
        ([SILENCE], [Mock(state="member")], False),
        ([covey.errors.ServiceDied("it has crashed")], [], False),
    ],
)
async def test_a_slow_dcm_is_awaited_unless_the_node_is_in_the_view(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, dcm: list, liveness: list, is_rejoining: bool
) -> None:
    services = Mock(is_rejoining=AsyncMock(side_effect=dcm), status=AsyncMock(side_effect=liveness))
    monkeypatch.setattr(manager, "call_dcm", Mock(return_value=services))
    monkeypatch.setattr(manager, "call_liveness", Mock(return_value=services))
    context = Mock(local=Mock(state_dir=tmp_path))
    assert await manager.Manager(context, Mirror(context.bus), Mock())._is_rejoining() == is_rejoining
