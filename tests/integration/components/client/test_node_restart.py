"""`covey node restart` on the virtual clock. Leaving and rejoining stands in for the restart of the daemon."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import AsyncMock

import pytest
from covey import Lease
from covey.components.client.cluster_readiness import wait_until_ready
from covey.components.management.failover.component.commands import restart_pauses
from covey.components.management.failover.component.running.manager import Manager
from covey.components.operations.logged import LoggedOperation
from covey.components.operations.restart import Restart, Restarted
from covey.errors import CoveyError, Refused, RestartPostponed
from covey.testing import HostedCluster, HostedNode, clock, cluster
from support.failover.pumps import SERVICE, pumps, wait_for_state

__all__ = ["clock", "cluster", "pumps"]  # fixtures

MakeCluster = Callable[..., HostedCluster]


def start_service(cluster: MakeCluster, size: int = 3, servers: int = 3, on: int = 1) -> HostedCluster:
    nodes = cluster(size, controllers={"pumps": {}})
    first = nodes[1]
    for number in range(2, servers + 1):
        first.call("dcm", "registry_define_server", number=number, timeout=60)
    preference = [f"n{on}", *(node.name for node in nodes if node.number != on)]
    # A fence command that fails holds the service up, and shows in its history.
    text = SERVICE.replace("none", "[/bin/false]") + f"    nodes: [{', '.join(preference)}]\n"
    first.call("dcm", "cluster_apply", text=text, timeout=60)
    assert wait_for_state(first, "running") == f"n{on}"
    return nodes


async def set_state(node: HostedNode, state: str) -> None:
    await node.bus.call("dcm", f"node_{state}")
    while (await node.bus.call("dcm", "cluster_status"))["node_state"] != state:  # noqa: ASYNC110
        await asyncio.sleep(0.2)


async def rejoin(node: HostedNode, absence: float = 3.0) -> None:
    await set_state(node, "offline")
    await asyncio.sleep(absence)
    await set_state(node, "online")


def restart(node: HostedNode, action: Callable[[], Awaitable[None]] | None = None, *, force: bool = False) -> Any:
    async def run() -> Restarted:
        procedure = Restart(LoggedOperation(node.bus, None, 120), force=force)
        return await procedure.run(action or (lambda: rejoin(node)))

    return node.run(run())


async def must_not_restart() -> None:
    raise AssertionError("the daemon was restarted")


def service(node: HostedNode) -> Any:
    return node.call("failover", "why", name="water")


@pytest.mark.slow
def test_a_restart_keeps_the_service_and_an_operators_pause(
    pumps: Any, cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restart_pauses, "RESTART_WITHIN_SECONDS", 8.0)
    other, owner = start_service(cluster, size=2, servers=1, on=2)
    assert restart(owner) == Restarted("online", ["water"])
    assert service(owner)["state"] == "running"
    assert {event["event"] for event in owner.call("failover", "history")}.isdisjoint({"failed", "fenced"})

    async def rejoin_while_an_operator_pauses() -> None:
        assert (await other.bus.call("failover", "why", name="water"))["paused_for"] == "n2"
        await other.bus.call("failover", "pause", name="water")
        await rejoin(owner)

    restart(owner, rejoin_while_an_operator_pauses)
    assert restart(owner).services == []
    owner.clock.advance("10s")
    assert service(owner)["reason"] == "an operator paused it"
    assert pumps.journal == ["Start n2"]


@pytest.mark.slow
def test_a_service_resumes_without_the_command(pumps: Any, cluster: MakeCluster) -> None:
    owner = start_service(cluster, size=1, servers=1)[1]
    assert owner.call("failover", "pause_for_restart") == ["water"]
    owner.clock.advance("25s")
    assert service(owner)["paused"]
    assert wait_for_state(owner, "running") == "n1"

    owner.call("failover", "pause_for_restart")
    paused_at = owner.clock.now
    owner.run(rejoin(owner))
    owner.clock.advance("5s")
    assert service(owner)["state"] == "running" and owner.clock.now < paused_at + 25
    assert pumps.journal == ["Start n1"]


@pytest.mark.slow
def test_servers_take_turns_and_keep_the_quorum(pumps: Any, cluster: MakeCluster) -> None:
    nodes = start_service(cluster)
    absent: list[str] = []

    async def restart_alone(node: HostedNode) -> None:
        async def action() -> None:
            absent.append(node.name)
            await rejoin(node)
            assert absent == [node.name]
            absent.clear()

        await Restart(LoggedOperation(node.bus, None, 120), force=False).run(action)

    async def restart_all() -> None:
        await asyncio.gather(*map(restart_alone, nodes))

    nodes[1].run(restart_all())
    nodes[1].run(set_state(nodes[3], "offline"))
    with pytest.raises(RestartPostponed, match=r"would lose its quorum.*lacks n3"):
        restart(nodes[1], must_not_restart)
    assert not service(nodes[1])["paused"] and not nodes[1].run(nodes[1].bus.locks("covey."))
    assert pumps.journal == ["Start n1"]

    assert restart(nodes[3], lambda: asyncio.sleep(0)).node_state == "offline"
    nodes[1].run(set_state(nodes[2], "offline"))
    with pytest.raises(RestartPostponed):
        restart(nodes[1], must_not_restart, force=True)


@pytest.mark.slow
def test_a_server_that_is_still_leaving_counts_as_gone(
    pumps: Any, cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, leaving, third = start_service(cluster, on=2)
    run_action, may_stop = pumps.Pumps.run, threading.Event()

    async def run_when_allowed(*arguments: Any) -> None:
        while not may_stop.is_set():  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        await run_action(*arguments)

    monkeypatch.setattr(pumps.Pumps, "run", run_when_allowed)
    monkeypatch.setattr("covey.components.operations.restart.SETTLE_SECONDS", 0.0)
    outage = r"would lose its quorum without n3, because it already lacks n2 \(pending offline\)"
    try:
        leaving.call("dcm", "node_offline")
        with pytest.raises(Refused, match=outage):
            first.run(first.bus.nodes.offline("n3"))
        with pytest.raises(RestartPostponed, match=outage):
            restart(third, must_not_restart)
        assert [node["state"] for node in third.call("dcm", "node_ls")] == ["online"] * 3
    finally:
        may_stop.set()


@pytest.mark.slow
def test_an_outage_of_the_registry_needs_force_and_pauses_other_nodes(pumps: Any, cluster: MakeCluster) -> None:
    server = start_service(cluster, size=2, servers=1, on=2)[1]
    with pytest.raises(RestartPostponed, match="only registry server"):
        restart(server, must_not_restart)
    assert restart(server, lambda: rejoin(server, absence=15), force=True).services == ["water"]
    assert (service(server)["state"], pumps.journal) == ("running", ["Start n2"])


@pytest.mark.slow
def test_a_service_that_is_starting_postpones_the_restart(pumps: Any, cluster: MakeCluster) -> None:
    owner = start_service(cluster, size=1, servers=1)[1]
    pumps.running.clear()
    pumps.slow.add("n1")
    wait_for_state(owner, "starting")
    with pytest.raises(RestartPostponed, match="water is starting on n1"):
        restart(owner, must_not_restart, force=True)
    assert not service(owner)["paused"]


@pytest.mark.slow
def test_a_node_that_does_not_return_is_reported_and_its_service_stays_paused(pumps: Any, cluster: MakeCluster) -> None:
    other, owner = start_service(cluster, size=2, servers=1, on=2)

    async def fail_to_start() -> None:
        await set_state(owner, "offline")
        raise CoveyError("the unit did not restart")

    with pytest.raises(CoveyError, match="did not restart") as raised:
        restart(owner, fail_to_start)
    assert not isinstance(raised.value, RestartPostponed)
    other.clock.advance("35s")
    assert service(other)["reason"] == "it resumes when n2 has restarted"
    assert pumps.running == {"n2"}


def fence_attempts(node: HostedNode) -> list[str]:
    return [event["detail"] for event in node.call("failover", "history") if "fencing" in event["detail"]]


@pytest.mark.slow
def test_resume_waits_for_an_absent_owner_and_fences_it_only_by_force(
    pumps: Any, cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    other, owner = start_service(cluster, size=2, servers=1, on=2)

    async def resume_during_a_restart() -> None:
        await other.bus.call("failover", "pause")
        await set_state(owner, "offline")
        resuming = asyncio.create_task(other.bus.call("failover", "resume", timeout=120))
        await asyncio.sleep(6)
        await set_state(owner, "online")
        assert not (await resuming)[0]["paused"]

    def check_adopted() -> None:
        assert wait_for_state(other, "running") == "n2"
        assert (fence_attempts(other), pumps.journal) == ([], ["Start n2"])

    other.run(resume_during_a_restart())
    check_adopted()

    with monkeypatch.context() as patch:  # The owner leaves its report behind, as if it had been killed.
        patch.setattr(Manager, "_hand_over", AsyncMock())
        patch.setattr(Lease, "release", Lease.abandon)
        other.run(resume_during_a_restart())
    check_adopted()

    other.call("failover", "pause")
    other.run(set_state(owner, "offline"))
    with pytest.raises(Refused, match="water stays paused, because n2 does not report and would be fenced"):
        other.call("failover", "resume", timeout=5)
    assert service(other)["paused"] and not fence_attempts(other)
    assert not other.call("failover", "resume", force=True)[0]["paused"]
    for _ in range(60):
        if fence_attempts(other):
            break
        other.clock.advance("1s")
    assert "fencing n2 failed" in fence_attempts(other)[0]


@pytest.mark.slow
@pytest.mark.parametrize("for_restart", [False, True])
def test_a_service_that_is_edited_during_a_pause_resumes(pumps: Any, cluster: MakeCluster, for_restart: bool) -> None:
    other, owner = start_service(cluster, size=2, servers=1, on=2)
    text = (
        SERVICE.replace("key: main", "key: main, running: Running").replace("none", "[/bin/false]")
        + "    nodes: [n2, n1]\n"
    )

    async def edit_during_an_absence() -> None:
        await set_state(owner, "offline")
        await other.bus.call("dcm", "cluster_apply", text=text, timeout=60)
        await set_state(owner, "online")

    if for_restart:
        restart(owner, edit_during_an_absence)
    else:
        other.call("failover", "pause")
        other.run(edit_during_an_absence())
        other.run(wait_until_ready(other.bus, 60))
        assert pumps.journal == ["Start n2"]
        other.call("failover", "resume", timeout=30)
    other.clock.advance("5s")
    assert wait_for_state(other, "running") == "n2"
    assert (fence_attempts(other), pumps.journal) == ([], ["Start n2", "Stop n2", "Start n2"])
