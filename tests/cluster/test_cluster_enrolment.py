"""Real daemons that form a cluster from their `cluster:` sections."""

import json
import re
import shutil
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from covey.components.dcm.membership.replacement import WAITING_PREFIX
from covey.config.cluster import default_node_name
from covey.testing import Cluster, Node
from support.dcm.enrolling_nodes import configure, formed, generating_keys, secret_of, waits_for, wipe
from support.failover.devices import Devices
from support.waiting import wait_for_log

pytestmark = pytest.mark.cluster

ClusterFactory = Callable[..., Cluster]


def audited(node: Node, what: str, outcome: str) -> None:
    def holds(result: Any) -> bool:
        return any((item["what"], item["outcome"]) == (what, outcome) for item in result["entries"])

    node.wait(f"{what}: {outcome} in the audit log", holds, ask=("dcm", "log_audit"))


@pytest.mark.extended
def test_servers_wait_for_each_other_and_a_wiped_one_is_rebuilt(nodes: ClusterFactory) -> None:
    cluster = nodes(4)
    generating_keys(cluster)
    configure(cluster, servers=3)
    first, second, third, worker = cluster
    for node in (worker, second, first):
        node.start()
    silent = f"{third.address} does not answer"
    for node in (worker, second, first):
        waits_for(node, f"the servers of prod: {silent}")
    wait_for_log(first.log, silent)
    assert silent in first.covey("cluster", "status").err
    assert silent in first.covey("node", "boot-log", "-o", "json").data[0]["waiting_for"]
    assert [item["code"] for item in first.call("dcm", "doctor") if silent in item["message"]] == ["doctor.enrolment"]
    assert stat.S_IMODE((first.state / "node.key").stat().st_mode) == 0o600

    third.start()
    before = formed(worker, "n1 n2 n3 n4", "n1 n2 n3")
    worker.call("registry", "put", key="/app/kept", value=42)

    # The server that bootstrapped loses its disk while the others are down.
    wipe(first)
    second.kill()
    third.kill()
    first.start()
    waits_for(first, silent)
    second.start()
    waits_for(first, f"{second.address} is a member")
    third.start()
    after = formed(first, "n1 n2 n3 n4", "n1 n2 n3")
    assert after["id"] == before["id"]
    assert after["nodes"][0]["definition_id"] != before["nodes"][0]["definition_id"]
    assert first.call("registry", "get", key="/app/kept")["value"] == 42

    # An administrator's removal of a server lasts.
    assert second.covey("registry", "undefine-server", "n1").code == 0
    formed(first, "n1 n2 n3 n4", "n2 n3")
    first.stop()
    first.start()
    formed(first, "n1 n2 n3 n4", "n2 n3")


@pytest.mark.extended
def test_a_grown_cluster_survives_a_stale_list_a_lost_secret_and_a_rebuilt_server(nodes: ClusterFactory) -> None:
    cluster = nodes(4)
    generating_keys(cluster)
    first, second, third, rebuilt = cluster
    configure(cluster, servers=3)
    configure(cluster, servers=1, nodes=[first])
    for node in (first, second, third):
        node.start()
    before = formed(first, "n1 n2 n3", "n1 n2 n3")["id"]

    # The first server, whose file lists only itself, loses its disk. One member has lost its secret file.
    third.stop()
    secret_of(third).unlink()
    third.start()
    formed(third, "n1 n2 n3", "n1 n2 n3")
    wait_for_log(third.log, "this node can run without it")
    wipe(first)
    first.start()
    assert formed(first, "n1 n2 n3", "n1 n2 n3")["id"] == before

    # A host with a new id and address takes the place of n3. The members' files have not been updated.
    third.kill()
    text = rebuilt.file.read_text().replace("name: n4", "name: n3")
    rebuilt.file.write_text(text.replace(json.dumps(third.address), json.dumps(rebuilt.address)))
    rebuilt.start()
    waits_for(rebuilt, "run `covey node replace n3`")
    second.wait("n3 to leave the view", lambda status: len(status["view"]["members"]) == 2)
    assert second.covey("node", "replace", "n3", "--yes", "-o", "json").data["was_server"]
    assert len(formed(rebuilt, "n1 n2 n3", "n1 n2 n3")["nodes"]) == 3


@pytest.mark.extended
def test_a_rebuilt_host_keeps_its_name_and_a_namesake_waits_for_a_name_that_settings_use(
    nodes: ClusterFactory, tmp_path: Path
) -> None:
    cluster = nodes(3)
    generating_keys(cluster)
    configure(cluster, servers=1)
    server, old, new = cluster
    old.file.write_text(re.sub(r"name: n2,?", "", old.file.read_text()))
    new.file.write_text(new.file.read_text().replace("name: n3", "name: web1"))
    server.start()
    old.start()
    first_id = formed(server, f"n1 {default_node_name()}", "n1")["nodes"][1]["id"]
    server.call("dcm", "node_modify", number=2, name="web1")
    settings = {"covey": 1, "fencing": {"bmc": Devices(tmp_path).entry("bmc", ["web1"])}}
    server.call("dcm", "cluster_apply", text=json.dumps(settings), timeout=60)

    # The reinstalled host has a new id, and its file gives no name.
    wipe(old)
    old.start()
    assert formed(old, "n1 web1", "n1")["nodes"][1]["id"] != first_id
    assert "is online" in server.covey("node", "replace", "web1", "--yes").err

    old.kill()
    new.start()
    waits_for(new, "run `covey node replace web1`")
    server.wait("the finding", lambda found: "waiting to replace web1" in str(found), ask=("dcm", "doctor"))
    replaced = server.covey("node", "replace", "web1", "--yes", "--wait", "-o", "json").data
    assert (replaced["node"]["number"], replaced["fence_devices"]) == (2, ["bmc"])

    old.start()
    waits_for(old, "it was undefined or replaced as web1")
    assert list((old.state / "quarantine").iterdir())
    assert len(formed(new, "n1 web1", "n1")["nodes"]) == 2


def test_a_host_that_applies_over_two_networks_counts_once(nodes: ClusterFactory, tmp_path: Path) -> None:
    cluster = nodes(3)
    generating_keys(cluster)
    configure(cluster, servers=1)
    server, old, new = cluster
    server.start()
    old.start()
    formed(server, "n1 n2", "n1")
    settings = {"covey": 1, "fencing": {"bmc": Devices(tmp_path).entry("bmc", ["n2"])}}
    server.call("dcm", "cluster_apply", text=json.dumps(settings), timeout=60)
    old.kill()
    server.wait("n2 to leave the view", lambda status: status["view"]["members"] == [1])

    text = new.file.read_text().replace("name: n3", "name: n2")
    for index, adapter in enumerate(server.adapters):
        if index:
            new.kill()
        host = adapter.partition("/")[0]
        new.file.write_text(text.replace(server.address, f"{host}:{server.port}"))
        new.start()
        waits_for(new, "run `covey node replace n2`")
    assert len(server.call("registry", "ls", prefix=WAITING_PREFIX)["items"]) == 2
    assert server.call("dcm", "node_replace", number=2, timeout=90)["node"]["name"] == "n2"
    formed(new, "n1 n2", "n1")


def test_a_server_that_hears_no_member_bootstraps_and_doctor_reports_it(nodes: ClusterFactory) -> None:
    cluster = nodes(2)
    generating_keys(cluster)
    configure(cluster, servers=1)
    server, worker = cluster
    for node in cluster:
        node.start()
    old = formed(server, "n1 n2", "n1")["id"]
    worker.kill()
    wipe(server)
    server.start()
    server.wait_online()
    worker.start()
    server.wait(
        "doctor to report the other cluster",
        lambda findings: any(item["code"] == "doctor.second_cluster" and old in item["message"] for item in findings),
        ask=("dcm", "doctor"),
    )

    # While a member runs, a wiped server waits, even though that member cannot admit it.
    wipe(server)
    server.start()
    waits_for(server, "run `covey node forget prod` there")


def test_an_undefined_node_stays_out_until_it_is_readmitted(nodes: ClusterFactory) -> None:
    cluster = nodes(2)
    generating_keys(cluster)
    configure(cluster, servers=1)
    server, worker = cluster
    for node in cluster:
        node.start()
    formed(server, "n1 n2", "n1")

    assert server.covey("node", "offline", "n2", "--wait").code == 0
    worker.stop()
    worker.start()
    worker.wait("the node to stay offline", lambda status: status["node_state"] == "offline")

    assert server.covey("node", "undefine", "n2", "--yes").code == 0
    waits_for(worker, "covey node readmit n2")
    wipe(worker)  # a new key and a new id do not help
    worker.start()
    waits_for(worker, "covey node readmit n2")
    audited(server, "join_refused", "dcm.excluded")
    (finding,) = [each for each in server.call("dcm", "doctor") if each["code"] == "doctor.enrolment"]
    assert finding["message"].startswith("the host n2 at 127.") and "`covey node readmit n2`" in finding["hint"]

    assert "n2" in server.covey("node", "readmit", "n3", "-o", "json").error["hint"]
    assert server.covey("node", "readmit", "n2", "-o", "json").data == {"name": "n2"}
    assert "cannot enrol" not in str(server.call("dcm", "doctor"))
    old = formed(server, "n1 n2", "n1")["id"]

    assert server.covey("cluster", "undefine", "prod", "--force", "--yes").code == 0
    waits_for(server, "covey node forget prod")
    assert server.covey("node", "forget", "prod", "--yes").code == 0
    assert formed(server, "n1 n2", "n1")["id"] != old


def test_only_a_current_secret_admits_a_node_and_enrolment_can_be_switched_off(nodes: ClusterFactory) -> None:
    cluster = nodes(3)
    configure(cluster, servers=1)
    server, second, third = cluster
    secret_of(second).unlink()
    assert server.covey("cluster", "secret", "new", str(secret_of(second)), "-o", "json").data["secrets"] == 1
    server.start()
    second.start()
    waits_for(second, "wrong secret")
    wait_for_log(second.log, "wrong secret")
    audited(server, "join_refused", "enrol_wrong_secret")

    assert server.covey("cluster", "secret", "rotate", str(secret_of(server)), "-o", "json").data["secrets"] == 2
    shutil.copy(secret_of(third), secret_of(second))  # the old secret is still valid
    formed(server, "n1 n2", "n1")
    assert server.covey("cluster", "secret", "retire", str(secret_of(server)), "-o", "json").data["secrets"] == 1
    third.start()
    waits_for(third, "wrong secret")

    server.file.write_text(server.file.read_text().replace("name: prod", "enrol: false, name: prod"))
    assert server.covey("reload").code == 0
    shutil.copy(secret_of(server), secret_of(third))
    waits_for(third, "enrolment switched off")
    server.define(third)  # a join token still works
    formed(server, "n1 n2 n3", "n1")

    for node in cluster:
        node.kill()  # A running node renames files while they are being read.
    secrets = [(cluster.folder / "cluster.secret").read_text().strip(), secret_of(server).read_text().strip()]
    written = [path for node in cluster for path in (node.log, *node.state.rglob("*")) if path.is_file()]
    assert not [path for path in written for secret in secrets if secret.encode() in path.read_bytes()]


def test_a_clone_is_refused_even_while_its_original_is_down(nodes: ClusterFactory) -> None:
    cluster = nodes(3)
    configure(cluster, servers=1)
    server, original, clone = cluster
    for node in (original, clone):
        node.file.write_text(node.file.read_text().replace("identity: generated", "identity: {value: golden-image}"))
    server.start()
    original.start()
    before = formed(server, "n1 n2", "n1")["nodes"][1]["definition_id"]
    original.stop()
    clone.start()
    waits_for(clone, "one of them is a clone")
    audited(server, "join_refused", "identity.clone")
    original.start()
    assert [item["definition_id"] for item in formed(server, "n1 n2", "n1")["nodes"][1:]] == [before]


@pytest.mark.parametrize("mode", ["curve", "open"])
def test_a_cluster_built_by_hand_adopts_the_section(nodes: ClusterFactory, mode: str) -> None:
    cluster = nodes(3, mode=mode)
    first, second, new = cluster
    for node in (first, second):
        node.start()
        node.wait_up()
    made = first.call("dcm", "cluster_define", name="prod")
    first.wait_online()
    first.define(second)

    configure(cluster, servers=2)
    for node in (first, second):
        assert node.covey("reload").code == 0
    formed(first, "n1 n2", "n1 n2")
    assert first.covey("cluster", "modify", "--name", "renamed").code == 0
    new.start()
    assert formed(new, "n1 n2 n3", "n1 n2")["id"] == made["id"]


def test_a_moved_node_stays_in_the_other_cluster(nodes: ClusterFactory) -> None:
    cluster = nodes(3)
    server, worker, night = cluster
    configure(cluster, servers=1, nodes=(server, worker))
    for node in cluster:
        node.start()
    night.wait_up()
    night.call("dcm", "cluster_define", name="night")
    formed(server, "n1 n2", "n1")
    night.wait_online()
    night.define(worker)
    assert worker.covey("node", "move", "--to", "night").code == 0
    worker.stop()
    worker.start()
    assert worker.wait_online()["name"] == "night"
    formed(server, "n1", "n1")


def test_a_lost_generated_key_is_not_replaced(nodes: ClusterFactory) -> None:
    cluster = nodes(1)
    generating_keys(cluster)
    configure(cluster, servers=1)
    (node,) = cluster
    node.start()
    node.wait_online()
    node.stop()
    (node.state / "node.key").unlink()
    node.start()
    assert node.wait_end() != 0
    assert "security.key_missing" in node.log.read_text()
    assert not (node.state / "node.key").exists()


def test_a_cluster_is_not_ready_until_its_listed_servers_have_joined(nodes: ClusterFactory) -> None:
    cluster = nodes(2)
    generating_keys(cluster)
    first, second = cluster
    configure(cluster, servers=1)
    first.start()
    first.wait_online()
    configure(cluster, servers=2)
    assert first.covey("reload").code == 0
    assert first.call("dcm", "readiness")[0]["reason"] == "not all hosts of its `cluster.servers` have joined"

    second.start()
    assert len(first.covey("cluster", "wait-for", "ready", "--timeout", "90s", "-o", "json").data["nodes"]) == 2

    # A list that still has an undefined node is only outdated.
    formed(first, "n1 n2", "n1 n2")
    assert first.covey("registry", "undefine-server", "n2").code == 0
    assert first.covey("node", "undefine", "n2", "--yes").code == 0
    first.wait_ready()
