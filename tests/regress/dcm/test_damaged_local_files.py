"""A node handles local files that are outdated, corrupt, unwritable or used by two operations at once."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import covey
import pytest
from covey.errors import Busy, LocalDamaged
from covey.testing import Node, running_cluster

pytestmark = pytest.mark.system

CLUSTERS = "dcm/configuration/clusters.json"


@pytest.fixture
def one() -> Iterator[Node]:
    with running_cluster(1) as (node,):
        yield node


@pytest.fixture
def in_two(one: Node) -> Node:
    """The only node of `lab` and of `night`, online in the second."""
    one.call("dcm", "node_offline", wait=True)
    one.call("dcm", "cluster_define", name="night")
    one.wait_online()
    return one


def unwritable(file: Path) -> Path:
    """Create a directory where the file's next version would be written, and return it."""
    obstacle = file.with_name(f".{file.name}.new")
    obstacle.mkdir()
    return obstacle


def test_an_outdated_definition_after_an_id_replacement_erases_nothing(one: Node) -> None:
    one.call("registry", "put", key="/app/precious", value=1)
    (file,) = one.state.glob("*/configuration/node.json")
    definition, first = file.read_bytes(), one.file.read_text()
    second = first.replace("generated", "{value: second}")
    for card, state in ((second, "online"), (first, "failed"), (second, "online")):
        one.stop()
        one.file.write_text(card)
        file.write_bytes(definition)
        one.start()
        one.wait(state, lambda status, state=state: status["node_state"] == state)
    assert one.call("registry", "get", key="/app/precious")["value"] == 1


def test_a_repaired_file_is_read_again(one: Node) -> None:
    one.stop()
    file = one.state / CLUSTERS
    intact = file.read_bytes()
    file.write_bytes(intact[:-5])
    one.start()
    one.wait_up()
    assert [one.covey(noun, "ls").code for noun in ("node", "cluster")] == [10, 10]
    file.write_bytes(intact)
    assert one.covey("node", "online", "--wait").code == 0


def test_spares_are_repaired_at_startup(one: Node) -> None:
    for lost in ("*.spare", "*.json"):
        one.stop()
        for file in one.state.glob(f"{'?' * 32}/configuration/{lost}"):
            file.write_text("")
        one.start()
        one.wait_online()


def test_going_offline_reports_if_the_flag_cannot_be_written(one: Node) -> None:
    unwritable(one.state / CLUSTERS)
    assert "will rejoin at its next start" in one.covey("-o", "json", "node", "offline").error["message"]
    one.wait("it to be offline", lambda status: status["node_state"] == "offline")


def test_a_failed_erase_is_retried() -> None:
    with running_cluster(2) as (one, two):
        two.stop()
        one.call("dcm", "node_undefine", number=2, timeout=30.0)
        obstacle = unwritable(two.state / CLUSTERS)
        two.start()
        two.wait("a try in vain", lambda _: "cannot erase the data" in two.last_words())
        obstacle.rmdir()
        two.wait("the next try", lambda status: status["node_state"] == "undefined")


def test_a_move_fails_if_the_clusters_file_is_corrupt(in_two: Node) -> None:
    (in_two.state / CLUSTERS).write_text("{}")
    with pytest.raises(LocalDamaged):
        in_two.call("dcm", "node_move", to="lab", force=True)


def test_the_target_of_a_move_cannot_be_forgotten(in_two: Node) -> None:
    async def move_and_forget() -> None:
        async with covey.connect(in_two.state, cluster="any") as bus:
            move = asyncio.ensure_future(bus.call("dcm", "node_move", to="lab", force=True, timeout=60.0))
            forget = asyncio.ensure_future(bus.call("dcm", "node_forget", which="lab"))
            with pytest.raises(Busy):
                await forget
            await move

    asyncio.run(move_and_forget())
    assert in_two.wait_online()["name"] == "lab"


def test_an_online_request_during_a_bootstrap_joins_the_new_cluster(one: Node) -> None:
    async def bootstrap_and_go_online() -> None:
        async with covey.connect(one.state, cluster="any") as bus:
            define = asyncio.ensure_future(bus.call("dcm", "cluster_define", name="night"))
            while not define.done() and len(list(one.state.glob("?" * 32))) < 2:  # noqa: ASYNC110 (there is no event for this)
                await asyncio.sleep(0)
            await bus.call("dcm", "node_online")
            await define

    one.call("dcm", "node_offline", wait=True)
    asyncio.run(bootstrap_and_go_online())
    assert one.wait_online()["name"] == "night"
