"""Several registry servers on real brokers in one process are added, removed, stopped and damaged under load."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from covey import errors
from covey.components.registry import service
from covey.components.registry.storage.layout import registry_directory
from support.registry.real_nodes import CLUSTER, Servers, three_nodes
from support.waiting import wait_until

pytestmark = pytest.mark.slow


def replica_directory_of(servers: Servers, number: int) -> Path:
    return registry_directory(servers[number].directory / CLUSTER)


async def put(servers: Servers, by: int, key: str, value: Any, **more: Any) -> Any:
    """Write through a node, retrying transient errors with the same request id."""
    while True:
        with suppress(errors.ReadOnly, errors.NoQuorum, errors.Timeout):
            return await servers[by].bus.call("registry", "put", key=key, value=value, request_id=key, **more)


async def test_nodes_become_servers_without_a_restart_and_any_node_serves_any_call(folder: Path) -> None:
    async with three_nodes(folder) as servers:
        await servers.start_all()
        status = await servers.wait_for_voters(1, 2, 3, by=3)
        assert (status["primary"], status["tolerates"], status["phase"]) == (1, 1, "writes")
        assert [(server["number"], server["state"]) for server in status["servers"]] == [
            (1, "primary"),
            (2, "follower"),
            (3, "follower"),
        ]
        await wait_until(lambda: servers.groups.joined == ["sys.registry"] * 3)
        for by in (1, 2, 3):
            assert (await put(servers, by, f"/app/{by}", by))["succeeded"]
            for node_number in (1, 2, 3):
                assert (await servers[node_number].bus.call("registry", "get", key=f"/app/{by}"))["value"] == by
        waiting = asyncio.create_task(
            servers[3].bus.call("registry", "watch", prefix="/app/w", from_revision=1, wait=9.0)
        )
        await put(servers, 2, "/app/w", "news")
        assert [event["value"] for event in (await waiting)["events"]] == ["news"]
        with pytest.raises(errors.NotPrimary):
            await servers[2].bus.call("registry", "append_system", epoch=status["epoch"], kind="v", body=b"1")
        with pytest.raises(errors.NotFound, match="no node has the number 7"):
            await servers[2].bus.call("registry", "define_server", server=7)


async def test_acknowledged_writes_survive_the_loss_of_the_primary(folder: Path) -> None:
    async with three_nodes(folder) as servers:
        await servers.start_all()
        acknowledged: list[int] = []
        progress, restarted = asyncio.Event(), asyncio.Event()

        async def write() -> None:
            while (number := len(acknowledged)) < 90 or not restarted.is_set():
                assert (await put(servers, 2, f"/app/{number}", number, if_revision=0))["succeeded"]
                acknowledged.append(number)
                progress.set()

        writing = asyncio.create_task(write())
        for number in (1, 3):
            progress.clear()
            await progress.wait()
            await servers[number].stop()
            await servers.wait_for_voters(2, by=2)
            servers[number].context = await servers[number].start(servers=(1, 2, 3))
            await servers[number].context.wait_for("registry.writes")
        restarted.set()
        await writing
        await servers.wait_for_voters(1, 2, 3, by=2)
        for node_number in (1, 2, 3):
            listed = await servers[node_number].bus.call("registry", "ls", prefix="/app/")
            assert sorted(item["value"] for item in listed["items"]) == acknowledged
        steps = servers[1].context.steps  # type: ignore[union-attr]
        assert [(number, outcome) for number, _, outcome in steps] == [(5, "done"), (15, "done"), (16, "done")]
        assert "at primary" in steps[0][1]


async def test_a_removed_server_becomes_a_client_and_its_replica_is_archived(folder: Path) -> None:
    async with three_nodes(folder) as servers:
        await servers.start_all()
        result = await servers.change_servers("undefine_server", 1, by=3)  # The primary transfers leadership first.
        assert sorted(result["servers"]) == [2, 3] and result["learners"] == []
        archive = replica_directory_of(servers, 1).with_name("registry.undefined")
        while not archive.is_dir():
            await servers[1].bus.call("registry", "status")
        assert not replica_directory_of(servers, 1).exists()
        assert (await put(servers, 1, "/app/a", 1))["succeeded"], "it is a client now"
        await servers.change_servers("undefine_server", 3)
        with pytest.raises(errors.Refused, match="the last registry server"):
            await servers.change_servers("undefine_server", 2)
        await servers.change_servers("define_server", 1)
        status = await servers.wait_for_voters(1, 2)
        assert status["primary"] == 2
        await wait_until(lambda: servers.groups.joined.count("sys.registry") >= 2)
        handed = await servers[3].bus.call("registry", "hand_over", timeout=9.0)
        assert handed["primary"] == 1 and handed["epoch"] > status["epoch"]


async def test_a_stopped_server_keeps_its_replica(folder: Path) -> None:
    async with three_nodes(folder, election_seconds=1.0) as servers:
        await servers.start_all()
        assert (await servers.change_servers("server_offline", 3))["stopped"] == [3]
        for by in (1, 2):  # It is reported at once, before the primary misses it.
            assert (await servers[by].bus.call("registry", "status"))["servers"][2]["state"] == "offline"
        await put(servers, 3, "/app/a", 1)
        await servers.wait_for_status(1, lambda status: status["servers"][2]["incarnation"] is None)
        assert replica_directory_of(servers, 3).is_dir()
        with pytest.raises(errors.Refused, match="would accept writes"):
            await servers.change_servers("server_offline", 2)
        await servers.change_servers("server_online", 3)
        await servers.wait_for_status(1, lambda status: status["servers"][2]["lag"] == 0)


async def test_a_damaged_replica_is_reported_and_rebuilt_while_its_node_serves_requests(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The boot step gives the reason even if the rebuild comes first, as it can on a busy host."""
    report_boot_steps = service._report_boot_steps

    async def report_after_the_rebuild(context: Any, router: Any, *arguments: Any) -> None:
        await wait_until(lambda: router.local_engine is not None and router.local_engine.damage is None)
        await report_boot_steps(context, router, *arguments)

    async with three_nodes(folder) as servers:
        await servers.start_all()
        await put(servers, 2, "/app/a", "there")
        await servers[3].stop()
        directory = replica_directory_of(servers, 3)
        log = max(directory.glob("log-*"))
        raw = bytearray(log.read_bytes())
        raw[len(raw) // 2] ^= 4
        log.write_bytes(raw)
        monkeypatch.setattr(service, "_report_boot_steps", report_after_the_rebuild)
        context = await servers[3].start(servers=(1, 2, 3))
        await context.wait_for("registry.writes")
        number, event, outcome = context.steps[0]
        assert (number, outcome) == (5, "failed") and str(log) in event
        assert (await servers[3].bus.call("registry", "get", key="/app/a", consistency="stale"))["value"] == "there"
        await servers.wait_for_status(3, lambda status: status["incarnation"] is not None)
        assert (directory.with_name("registry.damaged") / log.name).read_bytes() == raw, (
            "the damaged replica is kept for inspection"
        )


@pytest.mark.smoke
async def test_without_a_primary_the_status_is_collected_from_every_server(folder: Path) -> None:
    """Only a primary knows the state of all servers."""
    async with three_nodes(folder) as servers:
        await servers.start_all()
        await servers.change_servers("undefine_server", 3)
        for number in (1, 2):
            await servers[number].stop()
        for log in replica_directory_of(servers, 1).glob("log-*"):
            log.unlink()
        for number in (1, 2):
            await servers[number].start(servers=(1, 2))

        def states(*wanted: str) -> Callable[[Any], bool]:
            return lambda status: [server["state"] for server in status["servers"]] == [*wanted]

        for by in (1, 2, 3):  # A damaged server, an intact one and a client.
            result = await servers.wait_for_status(by, states("damaged", "follower"))
            assert (result["tolerates"], result["primary"]) == (0, None)
        await servers[2].stop()
        await servers.wait_for_status(3, states("damaged", "offline"))


async def test_a_minority_explains_its_failure_and_serves_stale_reads(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("covey.components.registry.runtime.forwarding.NO_PRIMARY_GRACE_SECONDS", 0.5)
    async with three_nodes(folder, election_seconds=1.0) as servers:
        await servers.start_all()
        await put(servers, 3, "/app/a", "old")
        call = servers[3].bus.call
        while True:
            with suppress(errors.KeyNotFound):
                assert (await call("registry", "get", key="/app/a", consistency="stale"))["value"] == "old"
                break
        for number in (1, 2):
            await servers[number].stop()
        await servers.wait_for_status(3, lambda status: status["primary"] is None)
        for _ in range(2):
            with pytest.raises(errors.NoQuorum, match="a majority of the servers is unreachable or damaged"):
                await call("registry", "get", key="/app/a")
        with pytest.raises(errors.NoQuorum, match="a majority of the servers is unreachable or damaged"):
            await call("registry", "put", key="/app/a", value="new")
        assert (await call("registry", "get", key="/app/a", consistency="stale"))["value"] == "old"
        await servers[1].start(servers=(1, 2, 3))
        assert (await put(servers, 3, "/app/b", 1))["succeeded"]
