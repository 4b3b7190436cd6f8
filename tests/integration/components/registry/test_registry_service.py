"""The registry service on real brokers and files, with one server node and one client node."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from covey import errors
from covey.bus.rpc.client import connect
from covey.components.registry.runtime.remote_call import ForwardedCall
from covey.components.registry.storage import wal_segments
from covey.components.registry.storage.layout import registry_directory
from support.registry.real_nodes import CLUSTER, server_and_client


async def test_both_nodes_report_their_boot_steps_and_return_the_same_results(folder: Path) -> None:
    async with server_and_client(folder) as (server_node, client_node, groups):
        server_context = await server_node.start()
        client_context = await client_node.start()
        await server_context.wait_for("registry.writes")
        await client_context.wait_for("registry.writes")
        assert [(number, outcome) for number, _, outcome in server_context.steps] == [
            (5, "done"),
            (15, "done"),
            (16, "done"),
        ]
        assert [(number, outcome) for number, _, outcome in client_context.steps] == [
            (5, "remote"),
            (15, "remote"),
            (16, "remote"),
        ]
        assert (
            server_context.functions
            == client_context.functions
            == ["registry.log", "registry.reads", "registry.writes"]
        )
        assert groups.joined == ["sys.registry"]
        put = await client_node.bus.call("registry", "put", key="/app/a", value={"n": [1, None]}, if_revision=0)
        assert put == {"revision": 2, "succeeded": True}
        for client in (server_node.bus, client_node.bus):
            result = await client.call("registry", "get", key="/app/a")
            assert result == {
                "key": "/app/a",
                "value": {"n": [1, None]},
                "revision": 2,
                "mod_revision": 2,
                "consistency": "linear",
            }
            assert (await client.call("registry", "get", key="/app/a", consistency="stale"))["consistency"] == "stale"
            listed = await client.call("registry", "ls", prefix="/cluster/")
            assert [item["key"] for item in listed["items"]] == ["/cluster/definition", "/cluster/servers"]
            status = await client.call("registry", "status")
            assert (status["phase"], status["primary"], status["writable"]) == ("writes", 1, True)
            assert (status["primary_name"], status["servers"][0]["name"], status["tolerates_now"]) == ("n1", "n1", 0)
            with pytest.raises(errors.KeyNotFound):
                await client.call("registry", "get", key="/app/none")
            assert (await client.call("registry", "put", key="/app/a", value=1, if_revision=0))["succeeded"] is False


async def test_batched_writes_fail_individually(folder: Path) -> None:
    async with server_and_client(folder) as (server_node, client_node, _):
        await (await server_node.start()).wait_for("registry.writes")
        await (await client_node.start()).wait_for("registry.writes")
        for client in (server_node.bus, client_node.bus):
            wrong = (
                client.call("registry", "put", key="/app//a", value=1),
                client.call("registry", "put", key=7, value=1),
            )
            right = (client.call("registry", "put", key=f"/app/{number}", value=number) for number in range(3))
            *result, bad_key, bad_type = await asyncio.gather(*right, *wrong, return_exceptions=True)
            assert [element["succeeded"] for element in result] == [True] * 3
            assert len({element["revision"] for element in result}) == 3
            assert isinstance(bad_key, errors.BadKey) and isinstance(bad_type, errors.BadArguments)


async def test_a_retry_is_applied_once_and_deletes_work(folder: Path) -> None:
    async with server_and_client(folder) as (server_node, client_node, _):
        await (await server_node.start()).wait_for("registry.writes")
        await client_node.start()
        await client_node.context.wait_for("registry.writes")  # type: ignore[union-attr]
        for client in (client_node.bus, server_node.bus, client_node.bus):
            response = await client.call("registry", "put", key="/app/n", value=1, request_id="same")
            assert response == {"revision": 2, "succeeded": True}
        assert (await client_node.bus.call("registry", "delete", key="/app/n"))["revision"] == 3
        moved = await client_node.bus.call(
            "registry",
            "txn",
            compare=[{"key": "/app/n", "mod_revision": 0}],
            then=[{"op": "put", "key": "/app/x", "value": None}],
            otherwise=[{"op": "delete", "key": "/app/y"}],
        )
        assert moved == {"revision": 4, "succeeded": True}


async def test_watches_are_long_polls_on_both_nodes(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # A watch ends this long before its timeout, which leaves a busy host enough time for the response.
    monkeypatch.setattr("covey.components.registry.service.TIMEOUT_MARGIN_SECONDS", 29.9)
    async with server_and_client(folder) as (server_node, client_node, _):
        await (await server_node.start()).wait_for("registry.writes")
        await (await client_node.start()).wait_for("registry.writes")
        for client in (server_node.bus, client_node.bus):
            start = await client.call("registry", "watch", prefix="/app/", wait=5.0)
            assert start["events"] == []
            waiting = asyncio.create_task(
                client.call("registry", "watch", prefix="/app/", from_revision=start["to"] + 1, wait=30.0, timeout=60.0)
            )
            # This follows the watch on the same connection, so the watch has arrived.
            await client.call("registry", "status")
            assert not waiting.done()
            written = await server_node.bus.call("registry", "put", key="/app/w", value=client.name)
            batch = await waiting
            assert (batch["from"], batch["to"]) == (written["revision"], written["revision"])
            assert [event["key"] for event in batch["events"]] == ["/app/w"]
            empty = await client.call("registry", "watch", prefix="/none", from_revision=1, wait=60.0, timeout=30.0)
            assert empty == {"from": 1, "to": written["revision"], "events": []}


async def test_users_write_only_under_app_and_components_anywhere(folder: Path) -> None:
    async with server_and_client(folder) as (server_node, client_node, _):
        await (await server_node.start()).wait_for("registry.writes")
        await (await client_node.start()).wait_for("registry.writes")
        for member in (server_node, client_node):
            async with connect(endpoint=member.broker.endpoint) as user:
                for method, arguments in (
                    ("put", {"key": "/nodes/7", "value": 1}),
                    ("delete", {"key": "/nodes/1"}),
                    ("put", {"key": "/app", "value": 1}),
                    ("txn", {"then": [{"op": "put", "key": "/cluster/x", "value": 1}]}),
                    ("txn", {"system": True}),
                ):
                    with pytest.raises(errors.ReservedKey):
                        await user.call("registry", method, **arguments)
                with pytest.raises(errors.BadKey, match="did you mean '/app/greeting'"):
                    await user.call("registry", "put", key="greeting", value=1)
                with pytest.raises(errors.Denied):
                    await user.call("registry", "append_system", epoch=2, kind="k", body=b"")
                assert (await user.call("registry", "put", key="/app/u", value=1))["succeeded"]
            assert (await member.bus.call("registry", "put", key="/nodes/7", value=1))["succeeded"]
            with pytest.raises(errors.Refused, match="cannot be written directly"):
                await member.bus.call("registry", "put", key="/cluster/servers", value={"servers": [1, 2]})
            with pytest.raises(errors.WrongCluster):
                await member.bus.call("registry", "get", key="/app/u", cluster="c-2")
            with pytest.raises(errors.BadArguments):
                await member.bus.call("registry", "txn", then=[{"op": "put", "key": "/app/a", "vlaue": 1}])


async def test_system_entries_can_be_appended_and_listed(folder: Path) -> None:
    async with server_and_client(folder) as (server_node, client_node, _):
        await (await server_node.start()).wait_for("registry.reads")
        await (await client_node.start()).wait_for("registry.reads")
        epoch = (await server_node.bus.call("registry", "status"))["epoch"]
        call = server_node.bus.call
        first = await call("registry", "append_system", request_id="i", epoch=epoch, kind="v", body=b"1", keep=5)
        again = await call("registry", "append_system", request_id="i", epoch=epoch, kind="v", body=b"1", keep=5)
        assert first == again and first["epoch"] == epoch
        with pytest.raises(errors.StaleEpoch) as stale:
            await call("registry", "append_system", epoch=epoch - 1, kind="v", body=b"1")
        assert stale.value.details["epoch"] == epoch
        for client in (server_node.bus, client_node.bus):
            result = await client.call("registry", "system", kind="v")
            entry = {"index": first["index"], "epoch": epoch, "slot": "", "body": b"1"}
            assert result == {"entries": [entry], "epoch": epoch, "more": False}
        with pytest.raises(errors.NotPrimary):
            await client_node.bus.call("registry", "append_system", epoch=epoch, kind="v", body=b"1")


@pytest.mark.slow
async def test_a_restart_of_the_server_under_load_loses_nothing_acknowledged(folder: Path) -> None:
    async with server_and_client(folder) as (server_node, client_node, _):
        await (await server_node.start()).wait_for("registry.writes")
        await (await client_node.start()).wait_for("registry.writes")
        acknowledged: list[int] = []
        progress, restarted = asyncio.Event(), asyncio.Event()

        async def write() -> None:
            while (number := len(acknowledged)) < 60 or not restarted.is_set():
                while number not in acknowledged:
                    with suppress(errors.ReadOnly):  # The restarted server has not enabled writes yet.
                        response = await client_node.bus.call(
                            "registry", "put", key=f"/app/{number}", value=number, request_id=f"w-{number}"
                        )
                        assert response["succeeded"]
                        acknowledged.append(number)
                        progress.set()

        writing = asyncio.create_task(write())
        for _ in range(3):
            progress.clear()
            await progress.wait()
            await server_node.stop()
            await (await server_node.start()).wait_for("registry.writes")
        restarted.set()
        await writing
        listed = await client_node.bus.call("registry", "ls", prefix="/app/")
        assert sorted(item["value"] for item in listed["items"]) == acknowledged
        assert listed["revision"] == 1 + len(acknowledged), "nothing was applied twice"
        status = await client_node.bus.call("registry", "status")
        assert status["epoch"] == 5 and status["incarnation"][1] == 5


async def test_a_refused_request_is_not_retried_just_before_its_deadline(folder: Path, monkeypatch) -> None:
    async def refuse_near_the_deadline(call, node):
        if call.was_rejected:
            raise errors.Timeout("the retry had too little time")
        monkeypatch.setattr(ForwardedCall, "seconds_to_wait", 0.01)
        raise errors.NoService("the server has stopped")

    async with server_and_client(folder) as (server_node, client_node, _):
        await client_node.start()
        await (await server_node.start()).wait_for("registry.writes")
        await client_node.context.wait_for("registry.writes")
        monkeypatch.setattr(ForwardedCall, "send_to", refuse_near_the_deadline)
        with pytest.raises(errors.NoQuorum):
            await client_node.bus.call("registry", "get", key="/cluster/servers")


@pytest.mark.slow
async def test_a_timeout_within_the_grace_period_ends_with_a_refusal(folder: Path, monkeypatch) -> None:
    monkeypatch.setattr("covey.components.registry.runtime.forwarding.NO_PRIMARY_GRACE_SECONDS", 3600)
    async with server_and_client(folder) as (_, client_node, _):
        await client_node.start()
        await client_node.bus.wait_for_service("registry")
        # This is about the time that `wait_for_ready` has left after the first refusal.
        with pytest.raises(errors.NoQuorum) as caught:
            await client_node.bus.call("registry", "put", key="/app/a", value=1, timeout=0.24)
        assert not caught.value.may_have_run


@pytest.mark.slow
async def test_without_a_server_the_error_names_the_nodes_that_were_tried(
    folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("covey.components.registry.runtime.forwarding.NO_PRIMARY_GRACE_SECONDS", 0.2)
    caplog.set_level("INFO", "covey.components.registry.runtime.forwarding")
    async with server_and_client(folder) as (server_node, client_node, _):
        await client_node.start()
        await (await server_node.start()).wait_for("registry.writes")
        await client_node.context.wait_for("registry.writes")  # type: ignore[union-attr]
        caplog.clear()
        await server_node.stop()
        with pytest.raises(errors.NoQuorum):  # It is retried until the primary counts as lost, and logged once.
            await client_node.bus.call("registry", "get", key="/cluster/servers", timeout=8.0)
        with pytest.raises(errors.NoQuorum, match="tried: node n1"):
            await client_node.bus.call("registry", "get", key="/cluster/servers")
        with pytest.raises(errors.NoQuorum, match="has no replica"):
            await client_node.bus.call("registry", "get", key="/cluster/servers", consistency="stale")
        status = await client_node.bus.call("registry", "status")
        assert (status["phase"], status["primary"]) == ("offline", None) and "node n1" in status["closed_because"]
        assert (status["incarnation"], status["revision"]) == (None, None)
        with pytest.raises(errors.NoQuorum):
            await client_node.bus.call("registry", "watch", prefix="/", from_revision=0)
        assert len([record for record in caplog.records if "did not respond" in record.message]) == 1


async def test_a_damaged_replica_is_reported_and_serves_nothing(folder: Path) -> None:
    async with server_and_client(folder) as (server_node, _, _):
        await (await server_node.start()).wait_for("registry.writes")
        await server_node.bus.call("registry", "put", key="/app/a", value=1)
        await server_node.stop()
        log = wal_segments.segment_path(registry_directory(server_node.directory / CLUSTER), 1)
        raw = bytearray(log.read_bytes())
        raw[len(raw) // 2] ^= 4
        log.write_bytes(raw)
        context = await server_node.start()
        await server_node.bus.wait_for_service("registry")
        with pytest.raises(errors.Damaged, match=r"log-0+1 is corrupt at byte \d+"):
            await server_node.bus.call("registry", "get", key="/app/a", consistency="stale")
        status = await server_node.bus.call("registry", "status")
        assert status["phase"] == "offline" and status["damaged"][0]["path"] == str(log)
        assert status["servers"][0]["state"] == "damaged"
        assert [(number, outcome) for number, _, outcome in context.steps] == [(5, "failed")]
        assert context.functions == []


async def test_a_disk_error_ends_the_component(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with server_and_client(folder) as (server_node, _, _):
        await (await server_node.start()).wait_for("registry.writes")

        def fail(*_: Any) -> None:
            raise OSError(5, "Input/output error")

        with monkeypatch.context() as patch:
            patch.setattr("covey.components.registry.storage.write_ahead_log.os.fdatasync", fail)
            with pytest.raises(errors.ServiceDied):
                await server_node.bus.call("registry", "put", key="/app/a", value=1, timeout=5.0)
            ended = await server_node.wait_for_exit()
        assert isinstance(ended, BaseExceptionGroup) and "Input/output error" in repr(ended)
        context = await server_node.start()
        await context.wait_for("registry.writes")  # The lock was released, and the replica is intact.


async def test_a_write_that_does_not_fit_is_refused_and_harms_nothing(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with server_and_client(folder) as (server_node, client_node, _):
        for element in (server_node, client_node):
            await (await element.start()).wait_for("registry.writes")
        write = os.pwrite

        def fits(descriptor: int, data: Any, offset: int) -> int:
            if len(data) > 5000:
                raise OSError(28, "No space left on device")
            return write(descriptor, data, offset)

        with monkeypatch.context() as patch:
            patch.setattr("covey.components.registry.storage.durable_files.os.pwrite", fits)
            for element in (server_node, client_node):
                with pytest.raises(errors.DiskFull, match=r"node 1 is full, nothing was written: .*log-0+1: No space"):
                    await element.bus.call("registry", "put", key="/app/large", value="x" * 9000, timeout=5.0)
                while not (await server_node.bus.call("registry", "status"))["writable"]:
                    pass
        assert (await client_node.bus.call("registry", "put", key="/app/large", value="x" * 9000))["succeeded"]


@pytest.mark.slow
async def test_many_writers_share_syncs_and_a_snapshot_is_made(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from covey.components.registry.storage import write_ahead_log

    syncs = []
    original = write_ahead_log.os.fdatasync
    monkeypatch.setattr(write_ahead_log.os, "fdatasync", lambda descriptor: (syncs.append(1), original(descriptor))[1])
    async with server_and_client(folder) as (server_node, _, _):
        await (await server_node.start()).wait_for("registry.writes")
        syncs.clear()
        value = "x" * 50_000
        for _ in range(4):
            await asyncio.gather(
                *(server_node.bus.call("registry", "put", key=f"/app/{n}", value=value) for n in range(100))
            )
        assert len(syncs) < 300, "400 puts"
        replica_directory = registry_directory(server_node.directory / CLUSTER)
        while not list(replica_directory.glob("snapshot-*")):
            await server_node.bus.call("registry", "status")
        await server_node.stop()
        await (await server_node.start()).wait_for("registry.writes")
        listed = await server_node.bus.call("registry", "ls", prefix="/app/", limit=1000)
        assert len(listed["items"]) == 100 and listed["revision"] == 401
