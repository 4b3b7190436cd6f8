"""A node's own files, put back, damaged, not writable, or wanted by two operations at once: an old copy of one erased
the registry, others left the node in no cluster or never answered."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from covey.errors import Busy, LocalDamaged
from covey.testing import Node, running_cluster

pytestmark = pytest.mark.cluster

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
    """Put a folder where the file's next version is to be written; return it."""
    obstacle = file.with_name(f".{file.name}.new")
    obstacle.mkdir()
    return obstacle


def test_a_definition_from_before_a_new_card_erases_nothing(one: Node) -> None:
    one.call("registry", "put", key="/app/precious", value=1)
    (file,) = one.state.glob("*/configuration/node.json")
    definition, first = file.read_bytes(), one.file.read_text()
    second = first.replace("generated", "{value: second}")
    for card, state in ((second, "online"), (first, "failed"), (second, "online")):
        one.stop()
        one.file.write_text(card)
        file.write_bytes(definition)
        one.start()
        one.wait(state, lambda said, state=state: said["node_state"] == state)
    assert one.call("registry", "get", key="/app/precious")["value"] == 1


def test_a_file_that_was_put_back_is_read_again(one: Node) -> None:
    one.stop()
    file = one.state / CLUSTERS
    whole = file.read_bytes()
    file.write_bytes(whole[:-5])
    one.start()
    one.wait_up()
    assert [one.covey(noun, "ls").code for noun in ("node", "cluster")] == [10, 10]
    file.write_bytes(whole)
    assert one.covey("node", "online", "--wait").code == 0


def test_spares_are_mended_at_a_start(one: Node) -> None:
    for lost in ("*.spare", "*.json"):
        one.stop()
        for file in one.state.glob(f"{'?' * 32}/configuration/{lost}"):
            file.write_text("")
        one.start()
        one.wait_online()


def test_an_offline_that_cannot_be_kept_says_so(one: Node) -> None:
    unwritable(one.state / CLUSTERS)
    assert "will rejoin at its next start" in one.covey("-o", "json", "node", "offline").error["message"]
    one.wait("it to be offline", lambda said: said["node_state"] == "offline")


def test_what_cannot_be_erased_now_is_erased_later() -> None:
    with running_cluster(2) as (one, two):
        two.stop()
        one.call("dcm", "node_undefine", number=2, timeout=30.0)
        obstacle = unwritable(two.state / CLUSTERS)
        two.start()
        two.wait("a try in vain", lambda _: "cannot erase the data" in two.last_words())
        obstacle.rmdir()
        two.wait("the next try", lambda said: said["node_state"] == "undefined")


def test_a_move_names_damaged_pointers(in_two: Node) -> None:
    (in_two.state / CLUSTERS).write_text("{}")
    with pytest.raises(LocalDamaged):
        in_two.call("dcm", "node_move", to="lab", force=True)


def test_the_target_of_a_move_is_not_forgotten(in_two: Node) -> None:
    async def both() -> None:
        async with in_two.connect() as bus:
            move = asyncio.ensure_future(bus.call("dcm", "node_move", to="lab", force=True, timeout=60.0))
            forget = asyncio.ensure_future(bus.call("dcm", "node_forget", which="lab"))
            with pytest.raises(Busy):
                await forget
            await move

    asyncio.run(both())
    assert in_two.wait_online()["name"] == "lab"


def test_a_node_is_online_where_its_pointers_say_though_a_cluster_was_defined_meanwhile(one: Node) -> None:
    async def both() -> None:
        async with one.connect() as bus:
            define = asyncio.ensure_future(bus.call("dcm", "cluster_define", name="night"))
            while not define.done() and len(list(one.state.glob("?" * 32))) < 2:  # noqa: ASYNC110 (no event tells)
                await asyncio.sleep(0)
            await bus.call("dcm", "node_online")
            await define

    one.call("dcm", "node_offline", wait=True)
    asyncio.run(both())
    assert one.wait_online()["name"] == "night"
