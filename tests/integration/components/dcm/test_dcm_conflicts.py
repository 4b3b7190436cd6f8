"""Operations that collide on whole nodes: a clone and its original, two undefines, and `offline` during a move."""

import asyncio
from pathlib import Path

import msgspec
import pytest
from covey import errors
from covey.bus.rpc.client import Client
from covey.components.dcm.definitions import PendingDefine
from covey.components.dcm.lifecycle import watcher
from covey.components.dcm.membership import define_driver, define_participant
from covey.components.dcm.membership import preflight_probes as probes
from covey.components.dcm.membership.define_coordinator import DefineCoordinator
from covey.components.dcm.messages import Commit
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.store import Store
from covey.components.interfaces.health import ProbeResult
from covey.components.liveness.machine import LivenessMachine
from support.nodes.in_process import define_cluster, retry_until, running, until_phase, until_state
from support.nodes.with_fake_dcm import free_port


@pytest.fixture(autouse=True)
def _slow_preflight(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the nodes time to answer each other's probes, since they share one event loop on a busy host."""
    monkeypatch.setattr("covey.components.dcm.membership.preflight_probes.PROBE_TIMEOUT_SECONDS", 8.0)
    monkeypatch.setattr("covey.components.dcm.node.cluster_queries.PEER_TIMEOUT_SECONDS", 12.0)


@pytest.fixture
def port() -> int:
    return free_port()


async def define(member: Client, host: int, **arguments: object) -> None:
    await member.call("dcm", "node_define", address=f"127.1.0.{host}", timeout=30, **arguments)


@pytest.mark.slow
async def test_an_original_quarantines_its_directory_after_its_clone_was_defined(folder: Path, port: int) -> None:
    async with running(folder, 1, port, mode="curve") as one:
        cluster = await define_cluster(one)
        async with running(folder, 2, port, mode="curve") as two:
            await define(one, 2, token=(await two.call("dcm", "node_prepare"))["token"])
            await until_state(two, "online")
        await until_state(one, "offline", 2)
        definition = (folder / "n2" / cluster / "configuration/node.json").read_bytes()
        async with running(folder, 3, port, "{value: machine-2}", "curve") as clone:
            token = (await clone.call("dcm", "node_prepare"))["token"]
            with pytest.raises(errors.IdentityClone) as caught:
                await define(one, 3, token=token, replace=False)
            assert caught.value.details["replaces"] == "n2 (2)"
            assert [node["name"] for node in await one.call("dcm", "node_ls")] == ["n1", "n2"]
            await define(one, 3, token=token)
        async with running(folder, 2, port, mode="curve") as two:
            await until_phase(two, "undefined")
    assert not (folder / "n2" / cluster).exists()
    (quarantined,) = (folder / "n2/quarantine").iterdir()
    assert (quarantined / "configuration/node.json").read_bytes() == definition


@pytest.mark.slow
async def test_of_two_nodes_that_undefine_each_other_one_stays(folder: Path, port: int) -> None:
    async with running(folder, 1, port) as one, running(folder, 2, port) as two, running(folder, 3, port) as three:
        await define_cluster(one)
        for number, bus in ((2, two), (3, three)):
            await define(one, number)
            await until_phase(bus, "online")
        results = await asyncio.gather(
            two.call("dcm", "node_undefine", number=3, timeout=40),
            three.call("dcm", "node_undefine", number=2, timeout=40),
            return_exceptions=True,
        )
        (failed,) = [result for result in results if isinstance(result, Exception)]
        assert isinstance(failed, errors.Busy | errors.NotOnline) and "undefin" in failed.message
        await retry_until(
            lambda: one.call("dcm", "node_ls"), lambda nodes: [n["state"] for n in nodes] == ["online"] * 2
        )
    assert not list(folder.glob("*/quarantine"))


@pytest.mark.slow
async def test_offline_is_not_overtaken_by_a_move(folder: Path, port: int) -> None:
    async with running(folder, 1, port) as one, running(folder, 2, port) as two, running(folder, 3, port) as three:
        clusters = {await define_cluster(one), await define_cluster(two)}
        await define(one, 3)
        await until_phase(three, "online")
        await define(two, 3)
        store = Store(Layout(folder / "n3"))
        for states in (("checking", "pointing"), ("moving",), ("following",)):
            (other,) = clusters - {store.clusters().current}
            move = asyncio.ensure_future(three.call("dcm", "node_move", to=other, timeout=60))
            while not move.done() and (await three.call("dcm", "node_moving"))["state"] not in states:
                pass
            await three.call("dcm", "node_offline", wait=True, timeout=30)
            (result,) = await asyncio.gather(move, return_exceptions=True)
            assert isinstance(result, dict | errors.MoveFailed)
            await until_phase(three, "offline")
            pointers = store.clusters()
            assert pointers.offline and pointers.current == pointers.target
            await three.call("dcm", "node_online")
            await until_phase(three, "online")


@pytest.mark.slow
async def test_a_node_joins_if_its_commit_is_lost_and_the_rollback_times_out(
    folder: Path, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = define_driver.send_define_message

    async def lose_commits(bus: Client, target: str, message: object) -> object:
        if isinstance(message, Commit):
            raise errors.Timeout("the commit was lost")
        return await send(bus, target, message)

    async def time_out(*_arguments: object) -> None:
        raise errors.Timeout("the registry did not respond")

    monkeypatch.setattr(define_driver, "send_define_message", lose_commits)
    monkeypatch.setattr(define_driver.DefineDriver, "roll_back", time_out)
    monkeypatch.setattr(define_participant, "IN_DOUBT_SECONDS", 15.0)
    async with running(folder, 1, port) as one, running(folder, 2, port) as two:
        await define_cluster(one)
        with pytest.raises(errors.Timeout, match="may still become defined"):
            await define(one, 2)
        await until_phase(two, "online")
        await until_state(one, "online", 2)


@pytest.mark.slow
@pytest.mark.parametrize("state", ["starting", "online"])
async def test_a_running_node_erases_a_definition_that_was_rolled_back(
    folder: Path, port: int, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    """The cluster then refuses the node's key, so no view tells the node that it is out."""
    members = []
    define_node = define_driver.DefineDriver.define

    async def record_member(member: define_driver.DefineDriver, request: object) -> object:
        members.append(member)
        return await define_node(member, request)

    monkeypatch.setattr(define_driver.DefineDriver, "define", record_member)
    monkeypatch.setattr(watcher, "SLOW_START_SECONDS", 0.5)
    async with running(folder, 1, port, mode="curve") as one, running(folder, 2, port, mode="curve") as two:
        cluster = await define_cluster(one)
        if state == "starting":
            monkeypatch.setattr(LivenessMachine, "_membership_request", lambda _machine: None)
        await define(one, 2, token=(await two.call("dcm", "node_prepare"))["token"])
        await until_phase(two, state)
        definition = await one.call("dcm", "node_ls")
        await members[0].roll_back(definition[1]["definition_id"])
        await until_phase(two, "undefined")
    assert not (folder / "n2" / cluster).exists()


async def test_a_response_that_arrives_together_with_the_deadline_counts() -> None:
    inputs = asyncio.Queue()
    asyncio.get_running_loop().call_soon(inputs.put_nowait, "response")
    assert await define_driver._next_input(inputs, deadline=5.0, now=5.0) == "response"
    assert await define_driver._next_input(inputs, deadline=5.0, now=5.0) is None


@pytest.mark.slow
async def test_a_slow_new_node_is_asked_to_prepare_once(
    folder: Path, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each `Prepare` makes it probe the members, so repeating one that is in flight would add to an overload."""
    rounds, retries = [], asyncio.Semaphore(0)
    probe_members, retry_effect = probes.probe_members, DefineCoordinator._retry_effect

    def count_retry(self: DefineCoordinator) -> object:
        if self.state == "preparing":
            retries.release()
        return retry_effect(self)

    async def probe_after_retries(bus: Client, pending: PendingDefine) -> ProbeResult:
        rounds.append(pending)
        for _ in range(3):
            await retries.acquire()
        (probe,) = probe_members(bus, msgspec.structs.replace(pending, resolvers=pending.resolvers[:1]))
        return await probe

    monkeypatch.setattr("covey.components.dcm.membership.define_coordinator.DEFINE_RESEND_SECONDS", 0.05)
    monkeypatch.setattr(DefineCoordinator, "_retry_effect", count_retry)
    monkeypatch.setattr(probes, "probe_members", lambda *arguments: [probe_after_retries(*arguments)])
    async with running(folder, 1, port, mode="curve") as one, running(folder, 2, port, mode="curve") as two:
        await define_cluster(one)
        await define(one, 2, token=(await two.call("dcm", "node_prepare"))["token"])
    assert len(rounds) == 1
