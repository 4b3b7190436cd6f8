"""The order in which a node that leaves gives up the leadership, its plugin components and the view."""

import asyncio
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from covey.components.daemon.hosting import leadership
from covey.components.daemon.hosting.machine import HostMachine, PluginSettings
from covey.components.dcm.lifecycle import driver
from covey.components.dcm.plugins.declaration import Declaration, Inspection
from covey.components.interfaces.registry import ServerStatus
from covey.errors import Timeout
from covey.plugins.hookspecs import Component
from support.status import server_status
from support.waiting import wait_until

WRITES = "registry.writes"


def run_components(needs: dict[str, str]) -> HostMachine:
    """Return a machine that runs these components, each of which needs one function and offers its own name."""
    machine = HostMachine([Component("registry", "", "a:b", {WRITES: ()})])
    machine.configure(dict.fromkeys(needs, PluginSettings()))
    machine.set_node_state(joined=True, functions=[WRITES])
    machine.advance(0)
    for name, need in needs.items():
        machine.inspected(0, name, Inspection(Declaration(name, "a:b", {name: (need,)})))
    while starts := machine.advance(0):
        for start in starts:
            machine.ready(0, start.name, [start.name])
    return machine


def stop_in_rounds(machine: HostMachine) -> list[set[str]]:
    rounds = []
    while names := {stop.name for stop in machine.advance(0)}:
        rounds.append(names)
        for name in names:
            machine.stopped(name)
    return rounds


@pytest.mark.parametrize(
    ("queue_needs", "rejoining", "rounds"),
    [
        (WRITES, False, [{"failover", "other"}, {"covey-queue"}]),
        ("other", False, [{"failover"}, {"covey-queue"}, {"other"}]),
        (WRITES, True, [{"failover", "other", "covey-queue"}]),
    ],
)
def test_the_queue_stops_after_all_that_it_does_not_need_except_in_a_rejoin(
    queue_needs: str, rejoining: bool, rounds: list[set[str]]
) -> None:
    machine = run_components({"covey-queue": queue_needs, "failover": WRITES, "other": WRITES})
    machine.set_node_state(joined=False, functions=[WRITES], rejoining=rejoining)
    assert stop_in_rounds(machine) == rounds


async def test_a_failed_hand_over_lets_the_components_stop_and_a_node_that_stays_may_lead_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    registry = Mock(avoid_leadership=AsyncMock(side_effect=Timeout("the registry hangs")))
    monkeypatch.setattr(leadership, "call_registry", lambda bus, timeout: registry)
    released = asyncio.Event()
    release = leadership.LeadershipRelease(Mock(), released.set)
    running = asyncio.create_task(release.run())
    release.set_leaving(True)
    assert release.is_pending
    await released.wait()
    assert not release.is_pending
    release.set_leaving(False)
    await wait_until(lambda: registry.avoid_leadership.await_count == 2)
    assert [call.kwargs["avoid"] for call in registry.avoid_leadership.await_args_list] == [True, False]
    running.cancel()


async def test_a_node_waits_out_an_election_before_it_gives_up_leaving_the_view(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def without_primary(*states: str) -> Mock:
        rows = [server_status(number, state=state) for number, state in enumerate(states, 1)]
        return Mock(primary=None, servers=msgspec.convert(rows, list[ServerStatus]))

    electing = without_primary("follower", "follower", "offline")
    status = AsyncMock(side_effect=[electing, without_primary("follower", "damaged", "offline")])
    monkeypatch.setattr(driver, "call_registry", lambda bus, timeout: Mock(status=status))
    monkeypatch.setattr(driver, "PRIMARY_POLL_SECONDS", 0)
    await driver.Daemon._wait_until_no_quorum(Mock())
    assert status.await_count == 2
