"""Join tokens on complete nodes: single use, audited rejections, undefines and forgetting a cluster."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey import errors
from covey.bus.rpc.client import Client, connect
from covey.bus.transport.keys import load_keys
from covey.components.dcm import node_transactions
from covey.components.dcm.definitions import ClusterDefinition, PendingDefine
from covey.components.dcm.join_token import Token, parse_token
from covey.components.dcm.messages import Resolve
from covey.components.dcm.storage.audit_log import AuditLog
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.store import Store
from support.nodes.in_process import audited, define_cluster, retry_until, running, until_phase, until_state
from support.nodes.with_fake_dcm import free_port

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def port() -> int:
    return free_port()


MODE = "curve"  # unless a test chooses another


def audit_entries(folder: Path, number: int, what: str) -> list[dict[str, Any]]:
    log = AuditLog(folder / f"n{number}" / "dcm" / "logs" / "audit.log")
    return [entry for entry in log.entries() if entry["what"] == what]


async def token_states(bus: Client) -> list[str]:
    return [item["state"] for item in (await bus.call("dcm", "node_tokens"))["tokens"]]


@pytest.mark.parametrize("mode", ["curve", "open"])
async def test_a_node_is_defined_with_its_token_and_only_once(folder: Path, port: int, mode: str) -> None:
    async with running(folder, 1, port, mode=mode) as one, running(folder, 2, port, mode=mode) as two:
        await define_cluster(one)
        issued = await two.call("dcm", "node_prepare", ttl=600.0)
        token = parse_token(issued["token"])
        assert (token.id, issued["addresses"]) == (issued["id"], [f"127.1.0.2:{port}"])

        def define(given: str, **more: Any) -> Any:
            return one.call("dcm", "node_define", address=issued["addresses"][0], token=given, timeout=20, **more)

        forged = [
            Token(token.id, b"\0" * 16, token.key, token.expires),
            Token("f" * 16, token.secret, token.key, token.expires),
        ]
        for item in forged:
            with pytest.raises(errors.TokenRefused):
                await define(item.text())
        with pytest.raises(errors.TokenInvalid):
            await define(issued["token"][:-1])
        assert await two.call("dcm", "cluster_ls") == []
        with pytest.raises(errors.IdentityConflict):
            await define(issued["token"], id="machine-9")
        assert await token_states(two) == ["unused"], "a failed define does not consume the token"

        results = await asyncio.gather(
            *(define(issued["token"], name=f"n2-{k}") for k in range(3)), return_exceptions=True
        )
        assert sum(isinstance(item, dict) for item in results) == 1, results
        await until_state(two, "online")
        assert await token_states(two) == ["used"]
        with pytest.raises(errors.CoveyError) as refused:
            await define(issued["token"])
        assert refused.value.code == "dcm.token_refused"
        counters = (await two.call("dcm", "node_tokens"))["refused"]
        # A request that is answered slowly is sent again, and then counts more than once.
        counted = {name for name, count in counters.items() if count}
        assert counted == {"refused_token_secret", "refused_token_unknown", "refused_token_used"}

    refused = {entry["outcome"] for entry in audit_entries(folder, 2, "join_refused")}
    assert refused == {"token_secret", "token_unknown", "token_used"}
    (prepared,) = audit_entries(folder, 2, "node_prepare")
    (defined,) = audit_entries(folder, 2, "defined")
    assert prepared["with"]["token"] == defined["with"]["token"] == token.id
    assert token.secret.hex() not in str(prepared)
    assert ("node_define", "dcm.token_refused") in audited(folder, 1)


async def test_each_rejected_token_is_audited_and_repeats_are_counted(
    folder: Path, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A request that is sent again would be rejected and counted again.
    monkeypatch.setattr("covey.components.dcm.membership.define_coordinator.DEFINE_RESEND_SECONDS", 60.0)
    monkeypatch.setattr("covey.bus.transport.trust.REPORT_INTERVAL_SECONDS", 1.0)
    monkeypatch.setattr("covey.components.dcm.membership.define_driver.REJECTION_FLUSH_SECONDS", 0.1)
    async with running(folder, 1, port, mode=MODE) as one, running(folder, 2, port, mode=MODE) as two:
        await define_cluster(one)
        issued = await two.call("dcm", "node_prepare")
        token = parse_token(issued["token"])
        for id in ("e" * 16, "f" * 16, "f" * 16):
            with pytest.raises(errors.TokenRefused):
                unknown = Token(id, token.secret, token.key, token.expires).text()
                await one.call("dcm", "node_define", address=issued["addresses"][0], token=unknown, timeout=20)

        async def rejections() -> list[tuple[str, int]]:
            return sorted(
                (item["with"]["token"][0], item["with"]["count"]) for item in audit_entries(folder, 2, "join_refused")
            )

        assert await retry_until(rejections, lambda entries: len(entries) == 3) == [("e", 1), ("f", 1), ("f", 1)]


async def test_tokens_survive_a_restart_and_can_be_cancelled(folder: Path, port: int) -> None:
    async with running(folder, 2, port, mode=MODE) as two:
        earlier = (await two.call("dcm", "node_prepare"))["token"]
        with pytest.raises(errors.UsageError):
            await two.call("dcm", "node_prepare", ttl=1.0)
    async with running(folder, 1, port, mode=MODE) as one, running(folder, 2, port, mode=MODE) as two:
        await define_cluster(one)
        later = (await two.call("dcm", "node_prepare"))["token"]
        ids = (await two.call("dcm", "node_tokens_cancel"))["cancelled"]
        assert sorted(ids) == sorted(parse_token(item).id for item in (earlier, later))
        for item in (earlier, later):
            with pytest.raises(errors.TokenRefused):
                await one.call("dcm", "node_define", address=f"127.1.0.2:{port}", token=item, timeout=20)
        last = (await two.call("dcm", "node_prepare"))["token"]
    async with running(folder, 1, port, mode=MODE) as one, running(folder, 2, port, mode=MODE) as two:
        await until_state(one, "online")
        await one.call("dcm", "node_define", address=f"127.1.0.2:{port}", token=last, timeout=20)
        await until_state(two, "online")


async def define(member: Client, new: Client, number: int, port: int) -> None:
    token = (await new.call("dcm", "node_prepare"))["token"]
    await member.call("dcm", "node_define", address=f"127.1.0.{number}:{port}", number=number, token=token, timeout=20)
    await until_state(new, "online")


async def test_an_undefined_node_disappears_from_every_nodes_table(folder: Path, port: int) -> None:
    async with (
        running(folder, 1, port, mode=MODE) as one,
        running(folder, 2, port, mode=MODE) as two,
        running(folder, 3, port, mode=MODE) as three,
    ):
        cluster = await define_cluster(one)
        await define(one, two, 2, port)
        await define(one, three, 3, port)
        for bus in (one, two, three):
            await retry_until(
                lambda bus=bus: bus.call("dcm", "local"), lambda local: sorted(local["nodes"]) == [1, 2, 3]
            )
        definition = (await three.call("dcm", "local"))["definition_id"]
        assert (await one.call("dcm", "node_undefine", number=3, timeout=30))["erased"] is True
        for bus in (one, two):
            await retry_until(lambda bus=bus: bus.call("dcm", "local"), lambda local: sorted(local["nodes"]) == [1, 2])
        tombstone = await one.call("registry", "get", key=f"/index/definition/{definition}")
        assert tombstone["value"]["undefined"] is True
        await until_phase(three, "undefined")
        assert not (folder / "n3" / cluster).exists()
    (erased,) = audit_entries(folder, 3, "local_erased")
    proof = erased["with"]["proof"]
    assert (proof["definition_id"], proof["revision"]) == (definition, tombstone["mod_revision"])


async def test_a_node_that_is_missing_without_a_tombstone_erases_nothing(folder: Path, port: int) -> None:
    """This happens after a restore from an older backup. The node waits, and both sides report the remedy."""

    async def find_stranded() -> list[Any]:
        return [each for each in await one.call("dcm", "doctor", timeout=60) if each["code"] == "doctor.stranded"]

    async with running(folder, 1, port, mode=MODE) as one:
        cluster = await define_cluster(one)
        async with running(folder, 2, port, mode=MODE) as two:
            await define(one, two, 2, port)
            definition = (await two.call("dcm", "local"))["definition_id"]
        await until_state(one, "offline", 2)
        listed = (await one.call("registry", "ls", prefix=["/addresses/", "/index/", "/nodes/"]))["items"]
        gone = [item["key"] for item in listed if 2 in (item["value"].get("number"), item["value"].get("node"))]
        assert f"/index/definition/{definition}" in gone
        then = [{"op": "delete", "key": key} for key in gone]
        async with connect(folder / "n1", name="older-copy", component=True) as component:
            await component.call("registry", "txn", compare=[], then=then)
        async with running(folder, 2, port, mode=MODE) as two:
            status = await retry_until(
                lambda: two.call("dcm", "cluster_status"), lambda status: "no proof" in status["reason"]
            )
            assert status["node_state"] == "checking"
            assert (folder / "n2" / cluster).exists()
            assert (await two.call("dcm", "node_verdict"))["code"] == "dcm.stranded"
            (finding,) = await retry_until(find_stranded, bool)
            assert finding["message"].startswith("the host n2 at 127.") and "`covey node forget lab`" in finding["hint"]
            # The operator follows the hint.
            await two.call("dcm", "node_offline", wait=True, timeout=20)
            await two.call("dcm", "node_forget", which="lab", timeout=20)
            await define(one, two, 2, port)
            await retry_until(find_stranded, lambda findings: not findings)


async def test_only_a_cluster_that_is_gone_can_be_forgotten(folder: Path, port: int) -> None:
    async with running(folder, 1, port, mode=MODE) as one:
        cluster = await define_cluster(one)
        async with running(folder, 2, port, mode=MODE) as two:
            await define(one, two, 2, port)
            with pytest.raises(errors.NodeOnline):
                await two.call("dcm", "node_forget", which="lab")
            await two.call("dcm", "node_offline", wait=True, timeout=20)
            with pytest.raises(errors.Refused, match="lists this node, according to"):
                await two.call("dcm", "node_forget", which="lab", timeout=20)
    async with running(folder, 2, port, mode=MODE) as two:
        forgotten = await two.call("dcm", "node_forget", which=cluster, timeout=20)
        assert (forgotten["id"], forgotten["proved"]) == (cluster, False)
        await until_phase(two, "undefined")
        assert not (folder / "n2" / cluster).exists()
        assert await two.call("dcm", "cluster_ls") == []
        store = Store(Layout(folder / "n2"))
    pending = PendingDefine("a" * 32, ClusterDefinition("lost", "b" * 32), "c" * 32, (f"127.1.0.9:{port}",))
    store.update_clusters(lambda now: msgspec.structs.replace(now, pending={pending.transaction: pending}))
    # The node has a pending define for a cluster that no longer exists.
    async with running(folder, 2, port, mode=MODE) as two:
        await two.call("dcm", "node_forget", which="lost", timeout=20)
        assert store.clusters().pending == {}
    outcomes = [entry["outcome"] for entry in audit_entries(folder, 2, "node_forget")]
    assert outcomes == ["dcm.node_online", "core.refused", "done", "done"]


async def test_an_undefined_node_learns_of_its_tombstone_through_the_join_port(folder: Path, port: int) -> None:
    async with running(folder, 1, port, mode=MODE) as one:
        cluster = await define_cluster(one)
        async with running(folder, 2, port, mode=MODE) as two:
            with pytest.raises(errors.TokenNeeded):
                await one.call("dcm", "node_define", address=f"127.1.0.2:{port}")
            await define(one, two, 2, port)
            for bus in (one, two):
                keys = {number: node["key"] for number, node in (await bus.call("dcm", "local"))["nodes"].items()}
                assert keys == {number: load_keys(folder / f"n{number}.key").public for number in (1, 2)}
        await until_state(one, "offline", 2)
        assert (await one.call("dcm", "node_undefine", number=2, timeout=30))["erased"] is False
        async with running(folder, 2, port, mode=MODE) as two:
            await until_phase(two, "undefined")
            assert not (folder / "n2" / cluster).exists()
            assert (await two.call("dcm", "node_verdict"))["scenario"] == 2
    (erased,) = audit_entries(folder, 2, "local_erased")
    assert erased["with"]["proof"]["said_by"] == f"127.1.0.1:{port + 1}"


async def test_a_copied_disk_with_its_key_is_a_clone(folder: Path, port: int) -> None:
    async with running(folder, 1, port, mode=MODE) as one, running(folder, 2, port, mode=MODE) as two:
        await define_cluster(one)
        await define(one, two, 2, port)
        shutil.copytree(folder / "n2", folder / "n3", ignore=shutil.ignore_patterns("run"))
        # This copy has the disk, but another key.
        async with running(folder, 3, port, "{value: machine-2}", mode=MODE) as copy:
            status = await until_phase(copy, "failed")
            assert "was defined" in status["reason"]
            with pytest.raises(errors.KeyChanged):
                await copy.call("dcm", "node_online")
        shutil.copy(folder / "n2.key", folder / "n3.key")
        async with running(folder, 3, port, "{value: machine-2}", mode=MODE) as copy:
            status = await until_phase(copy, "failed")
            assert "clone" in status["reason"]
        assert (await two.call("dcm", "cluster_status"))["node_state"] == "online"
        assert (await one.call("dcm", "cluster_status"))["view"]["members"] == [1, 2]


async def test_requests_of_an_unknown_node_on_the_join_port_are_refused_and_audited(folder: Path, port: int) -> None:
    """A node of another cluster, authenticated by its own key, asks about definitions that are not its own."""
    async with running(folder, 1, port, mode=MODE) as one, running(folder, 2, port, mode=MODE) as two:
        cluster = await define_cluster(one)
        await define_cluster(two)
        definition = "d" * 32
        async with connect(folder / "n1", name="tests", component=True) as component:
            await component.call("registry", "txn", **node_transactions.begin_define(definition, "a" * 64))
        target = f"127.1.0.1:{port + 1}#{load_keys(folder / 'n1.key').public}"
        with pytest.raises(errors.Denied):
            await two.call("dcm", "verdict", node=target, cluster_id=cluster, definition_id=definition)
        with pytest.raises(errors.Denied):
            body = msgspec.msgpack.encode(Resolve("t", cluster, definition))
            await two.call("dcm", "join_message", node=target, body=body)
        with pytest.raises(errors.BadArguments):
            await two.call("dcm", "join_message", node=target, body=b"nonsense")
        with pytest.raises(errors.CoveyError):
            await two.call("dcm", "node_undefine", node=target, number=1, timeout=2)
        with pytest.raises(errors.Denied):
            await one.call("dcm", "join_message", body=b"by a local party")
        refused = (await one.call("dcm", "node_tokens"))["refused"]
        assert (refused["refused_not_yours"], refused["refused_malformed"]) == (2, 1)
    written = audit_entries(folder, 1, "join_refused")
    assert {entry["with"]["key"] for entry in written} == {load_keys(folder / "n2.key").public}
