"""Defining and undefining nodes: one of two conflicting requests wins, and a node learns at its join what it missed."""

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest
from covey import write_atomic
from covey.errors import CoveyError
from covey.testing import Cluster, Node
from support.waiting import block_until

pytestmark = pytest.mark.cluster

ClusterFactory = Callable[..., Cluster]
ReusableCluster = Callable[[int, str], Cluster]


def start_and_bootstrap(lab: Cluster) -> Cluster:
    """Start all nodes, and bootstrap a cluster on the first."""
    for node in lab:
        node.start()
    for node in lab:
        node.wait_up()
    lab[1].call("dcm", "cluster_define", name="lab")
    lab[1].wait_online()
    return lab


def define_concurrently(member: Node, requests: list[dict[str, Any]]) -> list[Any]:
    """Send all requests at once, each on its own connection. Return the results and errors."""

    async def send(request: dict[str, Any]) -> Any:
        async with member.connect() as bus:
            return await bus.call("dcm", "node_define", timeout=30.0, **request)

    async def send_all() -> list[Any]:
        return await asyncio.gather(*(send(request) for request in requests), return_exceptions=True)

    return asyncio.run(send_all())


def node_numbers(node: Node) -> list[int]:
    return [item["number"] for item in node.call("dcm", "node_ls")]


# --- define ----------------------------------------------------------------------------------------------------------


@pytest.mark.smoke
def test_the_cli_defines_a_node_and_refuses_to_define_it_again(nodes: ClusterFactory) -> None:
    first, second = start_and_bootstrap(nodes(2))
    defined = first.covey("-o", "json", "node", "define", *second.joining(), "--name", "two", "--number", "7", "--wait")
    assert defined.code == 0
    assert (defined.data["number"], defined.data["name"]) == (7, "two")
    shown = second.covey("-o", "json", "node", "show").data
    assert (shown["number"], shown["name"], shown["state"]) == (7, "two", "online")

    again = first.covey("-o", "json", "node", "define", *second.joining())
    assert again.code == 5
    assert again.error["code"] == "dcm.already_defined"
    second_cluster = second.covey("-o", "json", "cluster", "define", "other")
    assert second_cluster.code == 5
    assert second_cluster.error["code"] == "dcm.node_online"
    assert node_numbers(first) == node_numbers(second) == [1, 7]
    assert len(second.covey("-o", "json", "cluster", "ls").data) == 1


def one_of_many_defines_of_a_node_succeeds(first: Node, new: Node) -> None:
    request = new.prepared()
    results = define_concurrently(first, [{**request, "name": f"name-{n}"} for n in range(6)])
    assert sum(isinstance(item, dict) for item in results) == 1, results
    error_codes = {item.code for item in results if isinstance(item, CoveyError)}
    assert error_codes <= {"dcm.already_defined", "dcm.busy", "dcm.token_refused"}
    new.wait_online()
    assert node_numbers(first) == [1, 2]


def one_of_two_conflicting_defines_succeeds(first: Node, pair: list[Node], **conflicting_fields: Any) -> Node:
    """Return the node that was refused."""
    before = node_numbers(first)
    results = define_concurrently(first, [{**node.prepared(), **conflicting_fields} for node in pair])
    (definition,) = [item for item in results if isinstance(item, dict)]
    (error,) = [item for item in results if isinstance(item, CoveyError)]
    assert error.code == "dcm.already_defined"
    winner, loser = pair if isinstance(results[0], dict) else reversed(pair)
    winner.wait_online()
    assert node_numbers(first) == [*before, definition["number"]]
    assert loser.call("dcm", "cluster_ls") == []
    assert [path.name for path in loser.state.iterdir() if len(path.name) == 32] == []
    assert loser.call("dcm", "cluster_status")["node_state"] == "undefined"
    return loser


def test_concurrent_defines_succeed_unless_they_conflict(nodes: ClusterFactory) -> None:
    first, second, third, fourth, fifth, sixth = start_and_bootstrap(nodes(6))
    one_of_many_defines_of_a_node_succeeds(first, second)
    refused = one_of_two_conflicting_defines_succeeds(first, [third, fourth], name="twin")
    refused = one_of_two_conflicting_defines_succeeds(first, [refused, fifth], number=9)
    results = define_concurrently(first, [node.prepared() for node in (refused, sixth)])
    assert all(isinstance(item, dict) for item in results), results
    assert node_numbers(first) == [1, 2, 3, 4, 5, 9]
    for node in (refused, sixth):
        node.wait_online()


def test_defining_an_unreachable_node_fails_and_stores_nothing(nodes: ClusterFactory) -> None:
    first, second = nodes(2)
    first.start()
    first.wait_up()
    first.call("dcm", "cluster_define", name="lab")
    first.wait_online()
    second.start()
    second.wait_up()
    join_arguments = second.joining()
    second.kill()
    refused = first.covey("-o", "json", "node", "define", *join_arguments, "--name", "ghost")
    assert refused.code == 1
    assert refused.error["code"] == "bus.unreachable"
    assert second.address in refused.error["message"]
    assert node_numbers(first) == [1]
    second.start()
    second.wait_up()
    assert first.covey("node", "define", *second.joining(), "--name", "ghost", "--wait").code == 0


# --- undefine, and what a node learns at its join --------------------------------------------------------------------


def cluster_directories(node: Node) -> list[Path]:
    return [path for path in node.state.iterdir() if (path / "configuration").exists() and path.name != "dcm"]


def test_a_node_undefined_while_down_erases_its_data_when_it_returns(reusable: ReusableCluster) -> None:
    lab = reusable(2, "inline")
    first, second = lab
    second.kill()
    first.wait("n2 to be gone", lambda status: status["view"]["members"] == [1], 30)
    for node, code, number in ((first, "doctor.silent", 2), (second, "doctor.no_daemon", None)):
        doctor = node.covey("-o", "json", "doctor")
        errors = [(item["code"], item["node"]) for item in doctor.data if item["severity"] == "error"]
        assert (doctor.code, errors) == (3, [(code, number)])
    assert first.covey("node", "undefine", "n2", "--yes").code == 0
    assert node_numbers(first) == [1]
    assert len(cluster_directories(second)) == 1

    second.start()
    second.wait("the clean-up", lambda status: status["node_state"] == "undefined" and status["id"] is None, 30)
    assert cluster_directories(second) == []
    assert second.covey("-o", "json", "cluster", "ls").data == []
    verdict = second.covey("-o", "json", "node", "verdict").data
    assert (verdict["scenario"], verdict["action"]) == (2, "erase")
    assert verdict["original"] == verdict["local"]
    assert verdict["global"] is None
    second.kill()
    second.start()
    second.wait_up()
    assert second.covey("-o", "json", "node", "verdict").data == verdict
    assert first.covey("node", "define", *second.joining(), "--wait").code == 0
    lab.wait_online()
    assert [item for item in second.call("dcm", "doctor") if item["severity"] == "error"] == []


def test_an_online_node_leaves_the_view_before_it_is_undefined(reusable: ReusableCluster) -> None:
    lab = reusable(2, "inline")
    first, second = lab
    refused = first.covey("-o", "json", "node", "undefine", "n1", "--yes")
    assert refused.code == 5
    # There is no terminal to confirm on.
    assert first.covey("node", "undefine", "n2").code == 2
    result = first.covey("-o", "json", "node", "undefine", "n2", "--yes")
    assert result.code == 0
    assert result.data["erased"]
    assert cluster_directories(second) == []
    # The node responds before it changes its state.
    second.wait("the node to be undefined", lambda status: status["node_state"] == "undefined")
    (view,) = first.call("liveness", "views", last=1)
    assert (list(view["members"]), list(view["left"])) == ([1], [2])
    assert first.covey("-o", "json", "node", "show", "n2").code == 4
    assert first.covey("node", "define", *second.joining(), "--wait").code == 0
    lab.wait_online()


# --- identity --------------------------------------------------------------------------------------------------------


def use_identity_file(node: Node) -> Path:
    """Make the node read its id from a file, which stands for replaceable hardware. Return the file."""
    card = node.file.with_suffix(".card")
    card.write_text(f"card-one-of-{node.name}\n")
    node.file.write_text(node.file.read_text().replace("identity: generated", f"identity: {{file: {card}}}"))
    return card


def test_a_changed_id_is_replaced_an_unreadable_one_waits_and_an_undefined_one_is_erased(nodes: ClusterFactory) -> None:
    lab = nodes(2)
    first, second = lab
    card = use_identity_file(second)
    lab.up()
    # While its id is unreadable, the node waits and keeps its data. Then it has a new one, which is scenario 3.
    card.unlink()
    second.kill()
    second.start()
    status = second.wait("the reason", lambda result: str(card) in result["reason"], 30)
    assert status["node_state"] == "checking"
    verdict = second.covey("-o", "json", "node", "verdict").data
    assert (verdict["scenario"], verdict["action"]) == (None, "wait")
    assert len(cluster_directories(second)) == 1
    write_atomic(card, b"new card\n")
    lab.wait_online()
    verdict = second.covey("-o", "json", "node", "verdict").data
    assert (verdict["scenario"], verdict["action"]) == (3, "replace")
    for member in lab:
        member.wait("the new id", lambda result: result["id"] == "new card", ask=("dcm", "node_show"), number=2)

    # Scenario 4: the node is undefined while down, and has a new id.
    second.kill()
    first.wait("n2 to be gone", lambda status: status["view"]["members"] == [1], 30)
    first.call("dcm", "node_undefine", number=2)
    card.write_text("another card\n")
    second.start()
    second.wait("the clean-up", lambda status: status["node_state"] == "undefined" and status["id"] is None, 30)
    assert second.covey("-o", "json", "node", "verdict").data["scenario"] == 4
    assert cluster_directories(second) == []


def copy_state(original: Node, copy: Node) -> None:
    """Copy the state of a running inline node. It is suspended meanwhile, so that no temporary file vanishes."""
    daemon = psutil.Process(original.pid)
    daemon.suspend()
    try:
        block_until(lambda: daemon.status() == psutil.STATUS_STOPPED, "the daemon to be suspended")
        shutil.copytree(original.state, copy.state, ignore=shutil.ignore_patterns("run"))
    finally:
        daemon.resume()


def test_a_copied_state_directory_is_refused_as_a_clone_and_the_original_stays(nodes: ClusterFactory) -> None:
    """The original is the registry server."""
    lab = nodes(3)
    first, second, copy = lab
    for node in (first, second):
        node.start()
        node.wait_up()
    first.call("dcm", "cluster_define", name="lab")
    first.wait_online()
    first.define(second, name="n2", number=2)
    second.wait_online()
    boot_id = first.call("dcm", "node_show", number=1)["boot_id"]

    copy_state(first, copy)
    shutil.copy(first.key, copy.key)
    hard_states = [(file, file.read_bytes()) for file in copy.state.glob("*/configuration/registry/hard-state")]
    copy.start()
    copy.wait_up()
    status = copy.wait("the refusal", lambda result: result["node_state"] == "failed", 30)
    assert "clone" in status["reason"]
    verdict = copy.covey("-o", "json", "node", "verdict").data
    assert (verdict["scenario"], verdict["action"]) == (None, "refuse")
    assert len(cluster_directories(copy)) == 1
    assert len(hard_states) == 1
    assert all(file.read_bytes() == before for file, before in hard_states), (
        "its copy of the registry must not take part"
    )
    refused = copy.covey("-o", "json", "node", "online", "--wait")
    assert refused.code == 8, refused
    assert refused.error["code"] == "identity.clone"
    assert first.call("dcm", "node_show", number=1)["boot_id"] == boot_id
    assert first.call("dcm", "cluster_status")["node_state"] == "online"
    assert first.call("dcm", "cluster_status")["view"]["members"] == [1, 2]
