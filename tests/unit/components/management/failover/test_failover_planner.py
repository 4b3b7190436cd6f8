"""What a node that has just started waits for before it probes, and what `why` says meanwhile."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import covey
import msgspec
import pytest
from covey.components.management.failover.component.explanations import explain
from covey.components.management.failover.component.running import planner
from covey.components.management.failover.component.running.guard_link import GuardLink
from covey.components.management.failover.component.running.manager import Manager
from covey.components.management.failover.component.shared_state.mirror import Mirror
from covey.components.management.failover.model.messages import Member, Status
from covey.components.records.failover import Definition, ResourceRef
from support.status import cluster_status

WEB, DB = Definition((ResourceRef("Address", "a"),)), Definition((ResourceRef("Database", "a"),))


@pytest.fixture
def controllers() -> list[dict[str, Any]]:
    return [
        {"name": "net", "state": "running", "reason": "", "classes": ["Address"], "resources": 1},
        {"name": "slow", "state": "starting", "reason": "", "classes": [], "resources": 0},
    ]


@pytest.fixture
def context(controllers: list[dict[str, Any]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    status = cluster_status()
    context = Mock(refresh=AsyncMock(return_value=Mock(node_name="n2")))
    context.local.state_dir, context.local.node_name, context.options.watchdog = str(tmp_path), "n2", None
    context.local.definition_id = "definition"
    context.bus.call = AsyncMock(side_effect=lambda service, *_, **__: status if service == "dcm" else controllers)
    context.bus.registry = AsyncMock(ls=AsyncMock(return_value=[]))
    monkeypatch.setattr(covey, "resource_source", AsyncMock(return_value=None))
    return context


@pytest.fixture
def mirror(context: Mock) -> Mirror:
    mirror = Mirror(context.bus)
    mirror.definitions = {"web": WEB, "db": DB}
    return mirror


@pytest.mark.parametrize("outcome", ["it starts", "the time is up"])
async def test_a_slow_controller_delays_only_the_services_that_may_need_it(
    context: Mock, mirror: Mirror, controllers: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch, outcome: str
) -> None:
    monkeypatch.setattr(covey, "lease_clock", clock := Mock(return_value=0.0))
    plans = planner.Planner(context, mirror)
    assert await plans.update(everything=True)
    assert (list(plans.plans), list(plans.waits)) == (["web"], ["db"])
    assert not await plans.update(everything=False), "the manager would be woken without a pause"

    if outcome == "it starts":
        controllers[1] |= {"state": "discovering", "classes": ["Database"]}
    else:
        clock.return_value = planner.CONTROLLERS_TIMEOUT_SECONDS
    assert await plans.update(everything=False)
    assert (list(plans.plans), plans.waits) == (["web", "db"], {})


async def test_a_later_service_waits_for_the_controller_that_was_applied_with_it(
    context: Mock, mirror: Mirror, controllers: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(covey, "lease_clock", clock := Mock(return_value=0.0))
    del mirror.definitions["db"]
    plans, added, respond = planner.Planner(context, mirror), controllers.pop(), context.bus.call.side_effect
    await plans.update(everything=True)

    def call(service: str, method: str, **_: Any) -> Any:
        if method == "controllers_catch_up":  # Until this returns, the node runs the previous settings.
            controllers.append(added)
        return respond(service)

    context.bus.call.side_effect, clock.return_value, mirror.definitions["db"] = call, 1000.0, DB
    await plans.update(everything=False)
    assert (list(plans.plans), list(plans.waits)) == (["web"], ["db"])
    clock.return_value += planner.CONTROLLERS_TIMEOUT_SECONDS
    await plans.update(everything=False)
    assert (list(plans.plans), plans.waits) == (["web", "db"], {}), "a controller that never starts ends the wait"


async def test_why_names_the_controller_that_a_node_waits_for(
    context: Mock, mirror: Mirror, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(GuardLink, "run", lambda _: asyncio.Event().wait())
    reports: asyncio.Queue[Any] = asyncio.Queue()
    context.bus.lease.return_value = AsyncMock(when_lost=Mock(), put=lambda _, value: reports.put(value))
    running = asyncio.create_task(Manager(context, mirror, Mock()).run())
    try:
        while "db" not in (member := msgspec.convert(await reports.get(), Member)).services:
            pass
    finally:
        running.cancel()
        await asyncio.wait([running])
    mirror.members = {"n1": Member({"db": Status("stopped", DB.fingerprint)}), "n2": member}
    why = " ".join(explain.sentences(mirror.situation("db"), ["n1", "n2"], ()))
    assert why.startswith("db is not running: n2 is still probing it.")
    assert "n2 cannot probe it yet: it waits for the controller slow to start, at most until 2" in why
