"""Real daemons that return with other loopback addresses."""

import shutil
from collections.abc import Iterator, Sequence
from contextlib import closing

import pytest
from covey.testing import Cluster, Node


def readdress(node: Node, adapters: Sequence[str]) -> None:
    node.file.write_text(node.file.read_text().replace(", ".join(node.adapters), ", ".join(adapters)))
    node.adapters = list(adapters)


def elsewhere(node: Node) -> list[str]:
    """Return unused addresses in the node's subnets. The cluster's port is its own, so they cannot conflict."""
    return [f"{item.rpartition('.')[0]}.{100 + node.number}/16" for item in node.adapters]


def settled(cluster: Cluster) -> None:
    wanted = {node.number: ("online", node.adapters) for node in cluster}
    for node in cluster:
        node.wait(
            "all nodes to be online at their addresses",
            lambda status: {item["number"]: (item["state"], item["addresses"]) for item in status["nodes"]} == wanted,
        )
    stored = cluster[1].call("registry", "ls", prefix="/addresses/")["items"]
    owners = {item["value"]["address"]: item["value"]["node"] for item in stored}
    assert owners == {address: node.number for node in cluster for address in node.adapters}


@pytest.fixture
def three() -> Iterator[Cluster]:
    with closing(Cluster(3, isolation="inline", mode="curve", servers=3)) as cluster:
        cluster.up()
        yield cluster


@pytest.mark.extended
def test_servers_return_with_new_and_with_swapped_addresses(three: Cluster) -> None:
    three[1].call("registry", "put", key="/app/kept", value=1)
    three[1].stop()
    readdress(three[1], elsewhere(three[1]))
    three[1].start()
    settled(three)
    assert "address_changed" in str(three[1].call("dcm", "log_audit"))

    two, other = three[2], three[3]
    swapped = {two: other.adapters, other: two.adapters}
    for node, adapters in swapped.items():
        node.stop()
        readdress(node, adapters)
    for node in swapped:
        node.start()
    settled(three)
    assert two.call("registry", "get", key="/app/kept")["value"] == 1


def test_a_clone_does_not_replace_its_original() -> None:
    with closing(Cluster(2, isolation="inline", mode="curve")) as cluster:
        cluster.up()
        server, original = cluster
        original.stop()
        directory = cluster.folder / "clone"
        directory.mkdir()
        clone = Node(2, directory, elsewhere(original), original.port, "inline", {}, "curve")
        shutil.copy(original.key, clone.key)
        shutil.copytree(original.state, clone.state, ignore=shutil.ignore_patterns("run"))
        original.start()
        original.wait_online()
        clone.start()
        try:
            clone.wait("a refusal", lambda verdict: verdict["code"] == "identity.clone", ask=("dcm", "node_verdict"))
            clone.wait("it to stop joining", lambda status: status["node_state"] == "failed")
            settled(cluster)
            assert server.call("dcm", "local", node=2)["state_dir"] == str(original.state)
        finally:
            clone.stop()


def test_a_moved_server_informs_a_node_that_was_down_and_an_offline_node_stays_reachable() -> None:
    with closing(Cluster(2, isolation="inline", mode="open")) as cluster:
        cluster.up()
        server, client = cluster
        for node in (client, server):
            node.stop()
        readdress(server, elsewhere(server))
        server.start()
        server.wait_online()
        client.start()
        settled(cluster)

        client.call("dcm", "node_offline", timeout=30.0)
        client.stop()
        readdress(client, elsewhere(client))
        client.start()
        status = server.wait("the offline node", lambda status: True, ask=("dcm", "cluster_status"), node=2)
        assert status["node_state"] == "offline"
        hints = [
            item["hint"] for item in client.call("dcm", "doctor", timeout=30.0) if item["code"] == "doctor.address"
        ]
        assert hints == ["it records its new addresses when it goes online"]
        assert server.covey("node", "online", "2").code == 0
        settled(cluster)
