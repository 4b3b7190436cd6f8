"""What is particular to the etcd engine: its layout, etcd's limits, and each way in which etcd can fail."""

import asyncio
import functools
import gc
import json
import os
import shutil
import socket
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from covey import errors
from covey.components.registry.administration import check_install, stored_clusters
from covey.components.registry.etcd import connection, server, session
from covey.components.registry.etcd.faults import Fault
from covey.components.registry.etcd.layout import Row
from covey.components.registry.etcd.mirror import Mirror
from covey.components.registry.etcd.options import Options, PasswordFile, Tls
from covey.components.registry.etcd.seeding import connect
from covey.components.registry.settings import Settings
from support.certificates import write_certificate
from support.registry.etcd import FAST_ELECTION_FLAGS, Etcd, needs_etcd, running_etcd
from support.registry.real_nodes import CLUSTER, Servers, three_nodes

pytestmark = [pytest.mark.system, needs_etcd]

ROOT = f"/covey/{CLUSTER}/"
Call = Callable[..., Awaitable[Any]]


@pytest.fixture
def etcd() -> Iterator[Etcd]:
    with running_etcd() as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def _short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "RETRY_PERIOD_SECONDS", 1.0)
    monkeypatch.setattr(session, "PROBE_INTERVAL_SECONDS", 0.2)


@asynccontextmanager
async def single_server(folder: Path, section: dict[str, Any]) -> AsyncIterator[tuple[Servers, Call]]:
    """One server, and a function that calls its registry."""
    async with three_nodes(folder, registry=section) as nodes:
        await (await nodes[1].start()).wait_for("registry.writes")
        yield nodes, functools.partial(nodes[1].bus.call, "registry", timeout=30.0)


async def ctl(etcd: Etcd, *words: str) -> str:
    return await asyncio.to_thread(etcd.ctl, *words)


async def wait_for_fault(nodes: Servers, kind: str, node: int = 1) -> dict[str, Any]:
    status = await nodes.wait_for_status(
        node, lambda status: (status.get("etcd", {}).get("problem") or {}).get("kind") == kind
    )
    assert not status["writable"] and status["closed_because"] == status["etcd"]["problem"]["message"]
    return status


async def wait_writable(nodes: Servers) -> dict[str, Any]:
    return await nodes.wait_for_status(1, lambda status: status["writable"])


async def enable_passwords(etcd: Etcd) -> None:
    """Create the users root:root and covey:first."""
    for words in (
        "user add root:root",
        "user grant-role root root",
        "user add covey:first",
        "role add covey",
        "role grant-permission covey --prefix readwrite /covey/",
        "user grant-role covey covey",
        "auth enable",
    ):
        await ctl(etcd, *words.split())


async def restore_snapshot(etcd: Etcd, snapshot: Path) -> None:
    member = etcd.members[0]
    etcd.kill()
    shutil.rmtree(member.state)
    peers = [f"--initial-cluster=etcd1={member.peer_url}", f"--initial-advertise-peer-urls={member.peer_url}"]
    await ctl(etcd, "snapshot", "restore", str(snapshot), f"--data-dir={member.state}", "--name=etcd1", *peers)
    etcd.start()
    await asyncio.to_thread(etcd.wait)


def puts(count: int, value: Any = 1) -> list[dict[str, Any]]:
    return [{"op": "put", "key": f"/app/{number}", "value": value} for number in range(count)]


async def test_etcd_holds_the_documented_layout_and_its_limits_and_compaction_are_reported(
    folder: Path, etcd: Etcd
) -> None:
    async with single_server(folder, etcd.section()) as (nodes, call):
        first = await call("put", key="/app/a", value={"b": [1, "é"]})
        assert json.loads(await ctl(etcd, "get", f"{ROOT}keys/app/a", "--print-value-only")) == {"b": [1, "é"]}
        election = json.loads(await ctl(etcd, "get", f"{ROOT}primary", "-w", "json"))["kvs"][0]
        assert election["create_revision"] == (await call("status"))["epoch"] and election["lease"]
        assert [path.name for path in (nodes[1].directory / CLUSTER).rglob("*.json")] == ["etcd.json"]
        assert not list((nodes[1].directory / CLUSTER).rglob("log-*"))

        assert (await call("txn", compare=[{"key": "/app/0", "mod_revision": 0}], then=puts(124)))["succeeded"]
        absent = [{"key": f"/app/absent/{number}", "mod_revision": 0} for number in range(122)]
        assert (await call("txn", compare=absent, then=puts(124)))["succeeded"]
        with pytest.raises(errors.TooLarge, match="--max-txn-ops"):
            await call("txn", then=puts(129, 2))
        for count in (2, 4):  # etcd and its gRPC server each have a limit
            with pytest.raises(errors.TooLarge, match="--max-request-bytes"):
                await call("txn", then=puts(count, "x" * 900_000))
        assert (await call("get", key="/app/0"))["value"] == 1

        await ctl(etcd, "put", "/another/program", "x")
        await ctl(etcd, "put", f"{ROOT}keys/app/manual", "not JSON")
        await ctl(etcd, "put", f"{ROOT}leases/manual", "not JSON")
        last = await call("put", key="/app/a", value=2)
        assert (await call("get", key="/app/manual"))["value"] == "not JSON"
        await ctl(etcd, "compact", str(last["revision"]))
        with pytest.raises(errors.Compacted) as raised:
            await call("watch", prefix="/app/", from_revision=first["revision"])
        assert raised.value.details["compacted"] == last["revision"] + 1
        assert len((await call("watch", prefix="/app/", from_revision=last["revision"]))["events"]) == 1


async def test_a_deletion_at_the_compacted_revision_is_not_missed(folder: Path, etcd: Etcd) -> None:
    """etcd 3.4 accepts a watch from the compacted revision, but omits that revision's deletions."""
    async with single_server(folder, etcd.section()) as (nodes, call):
        await call("put", key="/app/a", value=1)
        deleted = (await call("delete", key="/app/a"))["revision"]
        later = (await call("put", key="/app/b", value=2))["revision"]
        await ctl(etcd, "compact", "--physical", str(deleted))
        await nodes[1].stop()  # so that the history comes from etcd
        await (await nodes[1].start()).wait_for("registry.writes")
        call = functools.partial(nodes[1].bus.call, "registry", timeout=30.0)
        with pytest.raises(errors.Compacted) as raised:
            await call("watch", prefix="/app/", from_revision=deleted)
        batch = await call("watch", prefix="/app/", from_revision=raised.value.details["compacted"])
        assert [event["revision"] for event in batch["events"]] == [later]


async def test_a_mirror_that_is_loaded_in_pages_equals_one_that_followed_the_writes(
    folder: Path, etcd: Etcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """etcd lists in key order, which is not the order of the writes, and has the keys before their leases."""
    monkeypatch.setattr(connection, "PAGE_SIZE", 3)
    monkeypatch.setattr(server, "Settings", lambda: Settings(slice_bytes=1))
    keys_per_part: list[int] = []
    load = Mirror.load

    def counted_load(mirror: Mirror, rows: list[Row], revision: int) -> Any:
        keys_per_part.append(sum(row.name.startswith("keys/") for row in rows))
        return load(mirror, rows, revision)

    async def read_state(call: Call) -> list[Any]:
        items = (await call("ls", prefix="/app/"))["items"]
        return [items, (await call("lease_ttl", lease=lease))["keys"], (await call("system", kind="k"))["entries"]]

    async with single_server(folder, etcd.section()) as (nodes, call):
        lease, epoch = (await call("lease_grant", ttl=600))["lease"], (await call("status"))["epoch"]
        await call("txn", then=puts(10))
        for number in (7, 4, 1):
            await call("put", key=f"/app/{number}", value="later", lease=lease)
            await call("append_system", epoch=epoch, kind="k", body=b"%d" % number, keep=2)
        expected = await read_state(call)
        assert [len(part) for part in expected] == [10, 3, 2]
        await nodes[1].stop()
        monkeypatch.setattr(Mirror, "load", counted_load)
        await (await nodes[1].start()).wait_for("registry.writes")
        assert await read_state(functools.partial(nodes[1].bus.call, "registry", timeout=30.0)) == expected
        assert sum(keys_per_part) > 10 and max(keys_per_part) == 3


async def test_old_records_are_cleaned_up(folder: Path, etcd: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "Settings", lambda: Settings(max_request_ids=10))
    monkeypatch.setattr("covey.components.registry.etcd.primary.CLEANUP_INTERVAL_SECONDS", 0.05)

    async def count(name: str) -> int:
        return len((await ctl(etcd, "get", "--prefix", "--keys-only", ROOT + name)).split())

    async with single_server(folder, etcd.section()) as (_, call):
        await call("put", key="/app/a", value=1, ttl=600)
        await call("delete", key="/app/a")
        epoch = (await call("status"))["epoch"]
        for number in range(140):
            await call("append_system", epoch=epoch, kind="k", body=b"%d" % number, keep=2)
        for name, limit in (("requests/", 129), ("system/", 2), ("leases/", 0)):
            while await count(name) > limit:
                pass
        assert [entry["body"] for entry in (await call("system", kind="k"))["entries"]] == [b"138", b"139"]
        assert int(await ctl(etcd, "get", f"{ROOT}forgotten", "--print-value-only")) > epoch


async def test_a_deposed_primary_cannot_write(folder: Path, etcd: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    """It has not learned that it lost the election key, so only the fence in etcd stops it."""
    async with single_server(folder, etcd.section()) as (nodes, call):
        epoch = (await call("status"))["epoch"]
        with monkeypatch.context() as blind:
            blind.setattr("covey.components.registry.etcd.mirror.Mirror.apply_changes", lambda *_: False)
            await ctl(etcd, "del", f"{ROOT}primary")
            with pytest.raises(errors.NotPrimary):
                await call("append_system", epoch=epoch, kind="k", body=b"late")
        assert (await wait_writable(nodes))["epoch"] > epoch
        assert (await call("system", kind="k"))["entries"] == []


async def test_an_unreachable_etcd_is_reported_and_the_registry_resumes(folder: Path, etcd: Etcd) -> None:
    closed = etcd.members[0].peer_url.replace(".1:", ".2:")
    async with single_server(folder, etcd.section(endpoints=[closed, etcd.members[0].url])) as (nodes, call):
        await call("put", key="/app/a", value=1)
        assert (await call("get", key="/app/a"))["value"] == 1
        await (await nodes[2].start()).wait_for("registry.writes")
        etcd.kill()
        await wait_for_fault(nodes, "unreachable")
        await wait_for_fault(nodes, "unreachable", node=2)
        assert (await call("get", key="/app/a", consistency="stale"))["value"] == 1
        with pytest.raises(errors.NoQuorum, match="etcd is unreachable"):
            await call("put", key="/app/a", value=2)
        etcd.start()
        await wait_writable(nodes)
        assert (await call("get", key="/app/a"))["value"] == 1


async def test_a_full_etcd_disables_writes_until_the_alarm_is_disarmed(folder: Path) -> None:
    with running_etcd(flags=(*FAST_ELECTION_FLAGS, "--quota-backend-bytes=2000000")) as etcd:
        async with single_server(folder, etcd.section()) as (nodes, call):
            last_written = -1
            with pytest.raises(errors.DiskFull, match="etcd is out of space"):
                while True:
                    await call("put", key="/app/a", value=[last_written + 1, "x" * 200_000])
                    last_written += 1
            status = await wait_for_fault(nodes, "no_space")
            assert (await call("get", key="/app/a"))["value"][0] == last_written
            await ctl(etcd, "compact", "--physical", str(status["revision"]))
            await ctl(etcd, "defrag")
            etcd.kill()
            etcd.flags = list(FAST_ELECTION_FLAGS)
            etcd.start()
            await nodes[1].stop()
            await nodes[1].start()
            await wait_for_fault(nodes, "no_space")
            await ctl(etcd, "alarm", "disarm")
            await wait_writable(nodes)
            assert (await call("put", key="/app/a", value=0))["succeeded"]


async def test_a_changed_password_file_is_used_without_a_restart(folder: Path) -> None:
    password = folder / "password"
    password.write_text("first\n")
    with running_etcd(flags=(*FAST_ELECTION_FLAGS, "--bcrypt-cost=4")) as etcd:
        await enable_passwords(etcd)
        async with single_server(folder, etcd.section(user="covey", password={"file": str(password)})) as (nodes, call):
            lease = (await call("put", key="/app/a", value=1, ttl=600))["lease"]
            await ctl(etcd, "--user=root:root", "user", "delete", "covey")
            status = await wait_for_fault(nodes, "credentials")
            assert "'covey'" in status["closed_because"] and "first" not in json.dumps(status)
            await ctl(etcd, "--user=root:root", "user", "add", "covey:second")
            await ctl(etcd, "--user=root:root", "user", "grant-role", "covey", "covey")
            password.write_text("second\n")
            await wait_writable(nodes)
            await call("lease_revoke", lease=lease)
            assert (await call("ls", prefix="/app/"))["items"] == []

            section = etcd.section(user="covey", password={"file": str(password)})
            await asyncio.to_thread(check_install, section, "another")
            for key in ("/covey/0", "/covey/0/cluster", "/covey/z/keys/cluster/definition"):  # another program's
                await ctl(etcd, "--user=root:root", "put", key, "text")
            assert [(found.root, found.running) for found in await asyncio.to_thread(stored_clusters, section)] == [
                (ROOT, True)
            ]
            await ctl(etcd, "--user=root:root", "role", "grant-permission", "covey", "--prefix", "read", "/read/")
            with pytest.raises(errors.NoQuorum, match="permission denied"):
                await asyncio.to_thread(check_install, {**section, "prefix": "/read"}, "another")


async def test_the_channel_of_a_renewed_certificate_is_closed_once_it_is_unused(folder: Path, etcd: Etcd) -> None:
    certificate = folder / "ca.pem"
    certificate.write_text("old")
    options = Options(endpoints=(etcd.members[0].url,), tls=Tls(ca=str(certificate)))
    client = connection.Connection(options, ROOT)
    try:
        response = await client.txn((), [client.put("key", b"1")])
        watch = client.watch(response.header.revision)
        await anext(watch)
        old = client._current_member()
        certificate.write_text("new")
        client._abandon(old)
        for _ in range(2):
            await client.read("key")
        assert old.channel.get_state().name != "SHUTDOWN"
        await watch.aclose()
        await client.read("key")
        assert old.channel.get_state().name == "SHUTDOWN"
    finally:
        await client.close()


async def test_a_call_ends_when_it_is_cancelled_while_its_stream_fails() -> None:
    """The cancellation is tried in each of the loop's turns that the failure of a stream takes."""
    # gRPC abandons a task of its own when it cancels a stream that has not connected.
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    with socket.socket() as dead_member:
        dead_member.bind(("127.0.0.1", 0))
        options = Options(endpoints=(f"http://127.0.0.1:{dead_member.getsockname()[1]}",))
        client = connection.Connection(options, ROOT)
        try:
            for turns in list(range(15)) * 20:
                renewal = asyncio.create_task(client.keep_alive(1))
                for _ in range(turns):
                    await asyncio.sleep(0)
                    os.sched_yield()  # gRPC reports the failure from a thread.
                renewal.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await renewal
        finally:
            await client.close()
            gc.collect()


async def test_a_renewed_client_certificate_is_used_without_a_restart(folder: Path) -> None:
    with running_etcd(start=False) as etcd:
        member = etcd.members[0]
        for name in ("ca", "server", "client"):
            write_certificate(folder, name, member.addresses[0])
        secure = member.url.replace("http:", "https:")
        etcd.flags += [f"--listen-client-urls={secure}", f"--advertise-client-urls={secure}", "--client-cert-auth"]
        etcd.flags += [f"--cert-file={folder}/server.pem", f"--key-file={folder}/server.key"]
        etcd.flags += [f"--trusted-ca-file={folder}/ca.pem"]
        etcd.start()
        tls = {"ca": f"{folder}/ca.pem", "cert": f"{folder}/client.pem", "key": f"{folder}/client.key"}
        health = ["etcdctl", f"--endpoints={secure}", f"--cacert={tls['ca']}", f"--cert={tls['cert']}"]
        health += [f"--key={tls['key']}", "--command-timeout=40s", "--dial-timeout=40s", "endpoint", "health"]
        await asyncio.to_thread(subprocess.run, health, check=True, capture_output=True)
        async with single_server(folder, etcd.section(endpoints=[secure], tls=tls)) as (nodes, call):
            await call("put", key="/app/a", value=1)
            write_certificate(folder, "client", member.addresses[0], days=-1)
            etcd.kill()
            etcd.start()
            assert "certificate" in (await wait_for_fault(nodes, "credentials"))["closed_because"]
            write_certificate(folder, "client", member.addresses[0])
            await wait_writable(nodes)
            assert await connection._diagnose_tls(secure, Tls(**tls)) == "", "an outage would be blamed on TLS"
            assert (await call("get", key="/app/a"))["value"] == 1


@pytest.mark.parametrize("running", [True, False])
async def test_a_rollback_of_etcd_stops_the_registry_until_it_is_accepted(
    folder: Path, etcd: Etcd, running: bool
) -> None:
    async with single_server(folder, etcd.section()) as (nodes, call):
        await call("put", key="/app/a", value="old")
        await call("put", key="/declared-removals", value={})
        await ctl(etcd, "snapshot", "save", str(folder / "snapshot"))
        lost = await call("put", key="/app/a", value="new")
        if not running:
            await nodes[1].stop()
        await restore_snapshot(etcd, folder / "snapshot")
        for number in range(5):  # other programs move etcd's revision past the lost one
            await ctl(etcd, "put", "/another/program", str(number))
        if not running:
            await nodes[1].start()
        await wait_for_fault(nodes, "rolled_back")
        with pytest.raises(errors.NoQuorum, match="older snapshot"):
            await call("get", key="/app/a")
        hold = {"since": "2026-01-01T00:00:00.000Z"} if running else None
        await call("accept_rollback", hold=hold)
        await wait_writable(nodes)
        assert [item["value"] for item in (await call("ls", prefix="/hold"))["items"]] == ([hold] if hold else [])
        assert not (await call("ls", prefix="/declared-removals"))["items"]
        assert (await call("get", key="/app/a"))["value"] == "old"
        assert (await call("put", key="/app/b", value=1))["revision"] > lost["revision"]
        with pytest.raises(errors.Compacted):
            await call("watch", prefix="/app/", from_revision=lost["revision"] + 1)


async def test_a_rollback_of_an_etcd_with_passwords_is_reported_without_a_restart(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A token names a log index. A restored etcd does not reject the token, but waits until it reaches that index."""
    password = folder / "password"
    password.write_text("first\n")
    with running_etcd(flags=(*FAST_ELECTION_FLAGS, "--bcrypt-cost=4")) as etcd:
        async with connect(Options((etcd.members[0].url,)), "/another/") as other:  # a restored log is much shorter
            await asyncio.gather(*(other.txn((), [other.put("program", b"")]) for _ in range(300)))
        await enable_passwords(etcd)
        async with single_server(folder, etcd.section(user="covey", password={"file": str(password)})) as (nodes, call):
            await call("put", key="/app/a", value="old")
            await ctl(etcd, "--user=root:root", "snapshot", "save", str(folder / "snapshot"))
            await call("put", key="/app/a", value="new")
            options = Options((etcd.members[0].url,), user="covey", password=PasswordFile(str(password)))
            async with connect(options, "/covey/") as client:
                await client.list_directories()
                etcd.kill()
                with pytest.raises(Fault):
                    await client.list_directories()
                await restore_snapshot(etcd, folder / "snapshot")
                # etcd sometimes rejects the token as the deadline passes, so this call must not have one within reach.
                with monkeypatch.context() as patch:
                    patch.setattr(connection, "ATTEMPT_TIMEOUT_SECONDS", 600.0)
                    patch.setattr(connection, "RETRY_PERIOD_SECONDS", 600.0)
                    assert await client.list_directories() == [CLUSTER]
            await wait_for_fault(nodes, "rolled_back")
            await call("accept_rollback")
            await wait_writable(nodes)
            assert (await call("ls", prefix="/hold"))["items"]
            assert (await call("get", key="/app/a"))["value"] == "old"


async def test_deleted_data_is_not_reported_as_deleted_keys(folder: Path, etcd: Etcd) -> None:
    async with single_server(folder, etcd.section()) as (nodes, call):
        start = (await call("watch", prefix="/"))["to"] + 1
        watch = asyncio.ensure_future(call("watch", prefix="/nodes/", from_revision=start, wait=20.0))
        await ctl(etcd, "del", "--prefix", ROOT)
        await wait_for_fault(nodes, "missing")
        with pytest.raises(errors.NoQuorum):
            await watch
        assert (await call("get", key="/nodes/1", consistency="stale"))["value"]["name"] == "n1"
        assert await ctl(etcd, "get", "--prefix", ROOT) == ""


async def test_a_node_without_the_section_cannot_be_a_server(folder: Path, etcd: Etcd) -> None:
    async with single_server(folder, etcd.section()) as (nodes, call):
        nodes[2].registry = None
        await (await nodes[2].start()).wait_for("registry.writes")
        await call("put", key="/nodes/2", value={"number": 2})
        with pytest.raises(errors.Refused, match="node 2 cannot use etcd"):
            await call("define_server", server=2)
