"""A node with two clusters moves between them without restarting its processes, and survives kills on the way."""

import signal
from collections.abc import Callable
from pathlib import Path

import pytest
from covey import connect_sync
from covey.errors import CoveyError, WrongCluster
from covey.testing import Cluster, Node
from support.nodes.fake_components import SERVE, put_component, source
from support.nodes.isolation import isolate_components

pytestmark = pytest.mark.cluster

ClusterFactory = Callable[..., Cluster]


def two_clusters(lab: Cluster) -> tuple[Node, Node, Node]:
    """Bootstrap A on the first node and B on the second. Define the third as 2 in A, where it is online, and 7 in B."""
    for node in lab:
        node.start()
    first, second, third = lab
    for node, name, number in ((first, "A", 2), (second, "B", 7)):
        node.wait_up()
        node.call("dcm", "cluster_define", name=name)
        node.wait_online()
        third.wait_up()
        defined = node.define(third, number=number)
        assert defined["number"] == number
        third.wait_online()
    return first, second, third


def settled_placement(node: Node) -> tuple[str, int]:
    """Wait until a node is online and not moving. Return its cluster and its number there."""
    node.wait("no move to be in progress", lambda result: result["state"] == "idle", 60, ask=("dcm", "node_moving"))
    status = node.wait_online(60)
    pointers = {row["name"]: (row["current"], row["target"]) for row in node.call("dcm", "cluster_ls")}
    assert sorted(pointers.values()) == [(False, False), (True, True)]
    assert pointers[status["name"]] == (True, True)
    return status["name"], node.call("dcm", "node_show")["number"]


def wait_for_membership(node: Node, number: int, *, inside: bool) -> None:
    what = f"{number} to be {'a' if inside else 'no'} member"
    node.wait(what, lambda status: (number in status["view"]["members"]) == inside, 30)


def open_descriptors(node: Node) -> int:
    return sum(len(list(Path(f"/proc/{pid}/fd").iterdir())) for pid in node.processes())


@pytest.mark.extended
def test_a_node_moves_back_and_forth_without_restarting_its_processes(nodes: ClusterFactory) -> None:
    first, second, third = two_clusters(nodes(3, "process"))
    assert settled_placement(third) == ("A", 2)
    third.wait_ready()
    family = third.processes()
    first.call("registry", "put", key="/app/where", value="in A")

    moved = third.covey("-o", "json", "node", "move", "--to", "B")
    assert moved.code == 0, moved
    assert (moved.data["from"], moved.data["to"]) == ("A", "B")
    assert [step["step"] for step in moved.data["steps"]] == ["m1", "m2", "m3", "m4", "m5", "m6"]
    assert moved.data["ms"] == pytest.approx(sum(step["ms"] for step in moved.data["steps"]), abs=1)
    assert settled_placement(third) == ("B", 7)
    assert third.processes() == family
    wait_for_membership(first, 2, inside=False)
    wait_for_membership(second, 7, inside=True)
    # That key is in the other cluster.
    assert third.covey("registry", "get", "/app/where").code == 4
    third.wait_ready()
    hosts = second.call("resources", "ls", cls="Host", of_node=7)["items"]
    assert [row["node"] for row in hosts] == [7]
    assert {line["step"] for line in third.call("dcm", "node_boot_log")} == set(range(25))

    for refused, code, text in (
        (third.covey("-o", "json", "node", "move", "--to", "B"), 5, "already in B"),
        (third.covey("-o", "json", "node", "move", "--to", "C"), 4, "no data for cluster"),
    ):
        assert (refused.code, text in refused.error["message"]) == (code, True), refused
    # A request through another node returns once the move has started.
    remote = second.covey("node", "move", "7", "--to", "A")
    assert remote.code == 0, remote
    third.wait("the node to be in A", lambda status: status["name"] == "A" and status["node_state"] == "online")
    assert settled_placement(third) == ("A", 2)
    before = open_descriptors(third)
    for target in ("B", "A", "B", "A"):
        assert third.call("dcm", "node_move", to=target, timeout=60.0)["to"] == target
    assert third.processes() == family
    assert open_descriptors(third) <= before + 4  # a link to the other cluster may still be open
    audit = [line for line in (third.state / "dcm/logs/audit.log").read_text().splitlines() if '"moved"' in line]
    assert len(audit) == 6

    # A cluster's only registry server leaves only by force, and can return although no member responds there.
    second.define(first, number=8)
    unforced = first.covey("-o", "json", "node", "move", "--to", "B")
    assert unforced.code == 5
    assert "is the only registry server" in unforced.error["message"]
    assert first.call("dcm", "node_move", to="B", force=True, timeout=60.0)["to"] == "B"
    # It is still in A, which has no quorum.
    refused = third.covey("-o", "json", "node", "move", "--to", "A")
    assert "already in A" in refused.error["message"]
    assert third.call("dcm", "node_move", to="B", force=True, timeout=60.0)["to"] == "B"
    gone = third.covey("-o", "json", "node", "move", "--to", "A")
    assert (gone.code, "no registry server of A responds" in gone.error["message"]) == (5, True)
    assert first.call("dcm", "node_move", to="A", timeout=60.0)["to"] == "A"
    assert third.call("dcm", "node_move", to="A", timeout=60.0)["to"] == "A"
    assert first.call("registry", "get", key="/app/where")["value"] == "in A"


@pytest.mark.extended
def test_a_node_killed_during_a_move_returns_in_exactly_one_cluster(nodes: ClusterFactory) -> None:
    first, second, third = two_clusters(nodes(3))
    current = "A"
    for step in ("m1", "m2", "m3", "m4", "m5"):
        assert third.stop() == 0
        third.environment["COVEY_CRASH_AT"] = step
        third.start()
        third.wait_online()
        target = "AB".replace(current, "")
        with pytest.raises(CoveyError):
            third.call("dcm", "node_move", to=target, timeout=60.0)
        assert third.wait_end() == -signal.SIGKILL
        del third.environment["COVEY_CRASH_AT"]
        third.start()
        current, number = settled_placement(third)
        assert current == (target if step != "m1" else "A"), step
        assert (current, number) in {("A", 2), ("B", 7)}
        wait_for_membership(first, 2, inside=current == "A")
        wait_for_membership(second, 7, inside=current == "B")

    # While the target is down, the node waits for it with both pointers on disk.
    target = "AB".replace(current, "")
    target_server = first if target == "A" else second
    third.call("dcm", "node_move", to=target, wait=False, timeout=60.0)
    target_server.kill()
    third.kill()
    third.start()
    third.wait("the node to try", lambda result: result["node_state"] in ("checking", "online"))
    target_server.start()
    target_server.wait_online()
    assert settled_placement(third)[0] in ("A", "B")


def test_a_plugin_component_follows_a_move_with_its_data_but_a_bound_program_does_not(
    nodes: ClusterFactory, tmp_path: Path
) -> None:
    """The program does outlive a restart."""
    main = 'context.kept.setdefault("seen", []).append(context.local.cluster_name)\n'
    put_component(tmp_path, "diary", source("diary", main + SERVE.replace("VALUE", 'context.kept["seen"]')))
    _, second, third = two_clusters(nodes(3))
    with connect_sync(third.state) as bus, bus.serve("echo", {"hello": lambda: "hello"}):
        news = bus.subscribe("news")
        assert third.stop() == 0
        third.environment["PYTHONPATH"] = str(tmp_path)
        isolate_components(third)
        third.start()
        third.wait("the service to return", lambda result: result == "hello", ask=("echo", "hello"))
        third.wait_online()
        bus.registry.put("/app/where", "A")
        bus.publish("news", "of A")
        assert news.get(timeout=30).body == "of A"

        third.wait("the component", lambda seen: seen == ["A"], ask=("diary", "get"))
        assert third.covey("node", "move", "--to", "B").code == 0
        third.wait("the component", lambda seen: seen == ["A", "B"], ask=("diary", "get"))
        with pytest.raises(WrongCluster):
            bus.registry.put("/app/where", "A")
        with pytest.raises(WrongCluster):
            news.get(timeout=30)
        assert second.call("registry", "ls", prefix="/app/")["items"] == []
