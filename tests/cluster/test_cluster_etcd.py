"""Real nodes on etcd: the lab, covey's own large writes, faults as users see them, and moves between the engines."""

import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from covey.errors import AlreadyRunning, DiskFull
from covey.testing import Cluster, Node, run_covey
from support.dcm.enrolling_nodes import configure, formed, generating_keys, waits_for, wipe
from support.http_receiver import http_receiver
from support.registry.etcd import FAST_ELECTION_FLAGS, needs_etcd, running_etcd
from support.waiting import block_until

pytestmark = needs_etcd


def error_findings(node: Node) -> set[str]:
    return {finding["code"] for finding in node.covey("-o", "json", "doctor").data if finding["severity"] == "error"}


def wait_for_fault(node: Node, kind: str) -> None:
    def reported(status: Any) -> bool:
        return (status.get("etcd", {}).get("problem") or {}).get("kind") == kind

    node.wait(f"etcd to be {kind}", reported, ask=("registry", "status"))


def test_a_lab_on_etcd_survives_the_loss_of_a_member(folder: Path) -> None:
    def covey(*words: str, code: int = 0, path: str = os.environ["PATH"]) -> Any:
        process = run_covey(["-o", "json", *words], {**os.environ, "COVEY_STATE": str(folder / "n2"), "PATH": path})
        assert process.code == code, process
        return process.error if code else process.data

    lab = ("--dir", str(folder))
    up = ("lab", "up", *lab, "--nodes", "2", "--isolation", "inline", "--detach", "--timeout", "120s")
    assert "no `etcd` program" in covey(*up, "--engine", "etcd", code=1, path=str(folder))["message"]
    try:
        members = covey(*up, "--engine", "etcd", "--etcd-members", "3")["etcd"]
        assert [member["running"] for member in members] == [True] * 3 and (folder / "etcd3" / "member").is_dir()
        assert "uses etcd" in covey(*up, "--engine", "embedded", code=5)["message"]
        covey("lab", "kill", "etcd1", *lab)
        keys = {f"/app/{number:03}": "\n" * 9_000 for number in range(300)}
        (folder / "keys.json").write_text(json.dumps({"covey": 1, "keys": keys}))
        covey("cluster", "wait-for", "writable")
        assert len(covey("registry", "import", str(folder / "keys.json"))["created"]) == 300
        # Each failed call moves a node to the next endpoint, so it may use etcd1 again once that has returned.
        survivors = [member["url"] for member in members[1:]]
        block_until(lambda: covey("registry", "status")["etcd"]["endpoint"] in survivors, "a surviving endpoint")
        covey("lab", "start", "etcd1", *lab)
        assert covey("registry", "status")["engine"] == "etcd"
        assert "accept-rollback" in covey("registry", "force", str(folder / "n1"), "--check", code=5)["hint"]
    finally:
        run_covey(["lab", "down", *lab], os.environ)
    assert not any(member["running"] for member in covey("lab", "status", *lab)["etcd"])
    refusal = covey("registry", "force", str(folder / "n1"), "--yes", code=5)
    assert "accept-rollback" in refusal["hint"]


def test_no_node_erases_itself_when_etcd_loses_its_definition(nodes: Callable[..., Cluster]) -> None:
    with running_etcd() as etcd:
        lab = nodes(2)
        etcd.configure(lab)
        first, second = lab
        for node in lab:
            node.start()
        first.wait_up()
        first.call("dcm", "cluster_define", name="lab", timeout=60.0)
        first.wait_online()
        data, old = etcd.members[0].state, etcd.folder / "old"
        etcd.kill()
        shutil.copytree(data, old)
        wait_for_fault(first, "unreachable")
        assert error_findings(first) == {"doctor.etcd_unreachable"}
        etcd.start()
        first.wait("writes", lambda status: status["registry"]["writable"] and status["node_state"] == "online")
        first.define(second, name="n2", number=2)
        lab.wait_online()
        files = set(second.state.glob("*/configuration/*"))
        etcd.kill()
        shutil.rmtree(data)
        old.rename(data)
        etcd.start()
        wait_for_fault(first, "rolled_back")
        assert second.stop() == 0
        second.start()
        wait_for_fault(second, "rolled_back")
        assert "doctor.etcd_rolled_back" in error_findings(first) & error_findings(second)
        assert "not a registry server" in second.covey("registry", "accept-rollback", "--yes").err
        assert first.covey("-o", "json", "registry", "accept-rollback", "--yes").data["generation"] > 0
        first.wait("writes", lambda status: status["registry"]["writable"] and status["node_state"] == "online")
        assert files and files <= set(second.state.glob("*/configuration/*"))


@pytest.mark.extended
def test_wiped_servers_wait_until_the_data_in_etcd_is_adopted(nodes: Callable[..., Cluster]) -> None:
    with running_etcd() as etcd:
        lab = nodes(2)
        etcd.configure(lab)
        generating_keys(lab)
        configure(lab, servers=2)
        first, second = lab
        adopt = ("-o", "json", "registry", "adopt", "--node", str(second.file))
        for node in lab:
            node.start()
        before = formed(first, "n1 n2", "n1 n2")["id"]
        revision = first.call("registry", "put", key="/app/kept", value=42)["revision"]
        assert "is running" in second.covey(*adopt, "--check").error["message"]

        for node in lab:
            wipe(node)
        for node in lab:
            node.start()
        for node in lab:
            waits_for(node, "covey registry adopt")
        assert "covey registry adopt" in first.covey("cluster", "define", "prod").err
        assert second.covey(*adopt, "--yes").error["code"] == AlreadyRunning.code
        second.stop()
        assert before in second.covey(*adopt, "test", "--yes").error["hint"]
        stored = etcd.ctl("get", "--prefix", "/covey/", "--hex")
        assert second.covey(*adopt, "--check").data["node"]["name"] == "n2"
        assert etcd.ctl("get", "--prefix", "/covey/", "--hex") == stored

        assert second.covey(*adopt, "--yes").data["cluster"]["id"] == before
        second.start()
        assert formed(first, "n1 n2", "n1 n2")["id"] == before
        assert first.call("registry", "get", key="/app/kept")["value"] == 42
        assert first.call("registry", "put", key="/app/kept", value=43)["revision"] > revision
        assert etcd.ctl("get", "--prefix", "/covey/", "--keys-only").count("/keys/cluster/definition") == 1


@pytest.mark.extended
def test_backup_and_restore_move_a_cluster_between_the_engines(nodes: Callable[..., Cluster]) -> None:
    lab = nodes(2, servers=2)
    lab.up()
    first, second = lab
    embedded = {node: node.file.read_text() for node in lab}
    for start in (0, 150):
        first.call("registry", "txn", then=[{"op": "put", "key": f"/app/{start + n}", "value": n} for n in range(150)])
    lease = first.call("registry", "put", key="/app/leased", value=1, ttl=3600)["lease"]

    def identities() -> list[Any]:
        return [(row["number"], row["name"], row["id"]) for row in second.call("dcm", "cluster_status")["nodes"]]

    def move(engine: str, configure: Callable[[], None]) -> None:
        before, revision = identities(), second.call("registry", "put", key="/app/last", value=engine)["revision"]
        file = str(lab.folder / f"to-{engine}.backup")
        assert second.covey("registry", "backup", file).code == 0
        for node in (second, first):
            node.stop()
        configure()
        first.state.rename(lab.folder / f"before-{engine}")
        location = "etcd under /covey/" if engine == "etcd" else str(first.state)
        for option in ("--check", "--yes"):  # the second would refuse if the first had written anything
            restored = first.covey("registry", "restore", file, "--node", str(first.file), option)
            assert restored.code == 0 and f"keys in {location}" in " ".join(restored.out.split()), restored
        first.start()
        first.wait_online()
        second.start()
        lab.wait_online()
        assert first.covey("registry", "define-server", "2", "--wait").code == 0
        assert [node.call("registry", "status")["engine"] for node in lab] == [engine] * 2
        assert identities() == before
        assert second.call("registry", "get", key="/app/last", consistency="stale")["value"] == engine
        assert len(second.call("registry", "ls", prefix="/app/")["items"]) == 302
        assert second.call("registry", "lease_ttl", lease=lease)["keys"] == ["/app/leased"]
        assert second.call("registry", "put", key="/app/last", value=0)["revision"] > revision
        second.call("groups", "join", group="app")

    def back() -> None:
        for node, text in embedded.items():
            node.file.write_text(text)

    with running_etcd() as etcd:
        move("etcd", lambda: etcd.configure(lab))
        twin = lab.folder / "twin.yaml"
        twin.write_text(first.file.read_text().replace("./n1", "./twin"))
        restore = ["registry", "restore", str(lab.folder / "to-etcd.backup"), "--node", str(twin), "--force"]
        for option in ("--check", "--yes"):
            again = first.covey("--state", str(lab.folder / "twin"), *restore, option)
            assert again.code != 0 and "etcd already has data" in again.err, again
        move("embedded", back)


def test_a_node_reports_a_full_etcd_although_it_cannot_write(nodes: Callable[..., Cluster]) -> None:
    with running_etcd(flags=(*FAST_ELECTION_FLAGS, "--quota-backend-bytes=2000000")) as etcd, http_receiver() as chat:
        lab = nodes(1)
        etcd.configure(lab)
        lab.up()
        response = {"webhook": chat.url, "built_in_conditions": True}
        lab[1].call("resources", "condition_define", text=json.dumps({"covey": 1, "responses": {"chat": response}}))
        with pytest.raises(DiskFull):
            for number in range(100):
                lab[1].call("registry", "put", key="/app/a", value=[number, "x" * 200_000], timeout=30.0)
        block_until(lambda: "etcd-full" in [body["condition"] for body in chat.accepted()], "the alert", 120)
