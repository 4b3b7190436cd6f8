"""Copies whose every byte is sound, and that lack what they acknowledged all the same.

One that was put back from an image of its machine stayed behind as long as the primary led, and was shown as well. One
whose files were removed under it went on acknowledging. And a snapshot that came late took the place of a log that had
gone further.
"""

from __future__ import annotations

import os
import shutil

import pytest
from covey.components.registry import messages
from covey.components.registry.raft import peer_messages
from covey.components.registry.settings import Settings
from covey.components.registry.storage.loader import load
from covey.testing import running_cluster
from support.registry.stepper import Script
from support.registry.workload import roles

STATUS = ("registry", "status")


def written(script: Script, primary: int, value: str, *servers: int) -> None:
    request = script.put(primary, value)
    script.talk(*servers)
    assert script.result(request)


@pytest.mark.parametrize("tail", [0, 9], ids=["shorter", "with a longer tail of its own"])
def test_a_copy_that_was_put_back_is_named_and_filled_anew(tail: int) -> None:
    s = Script()
    s.open(3)
    for number in range(tail):
        s.put(3, f"nobody hears {number}")
    s.drop()
    image = s.disks[3].copy.clone()
    s.restart(3)
    s.elect(1, 2)
    s.peace()
    written(s, 1, "acknowledged", 1, 2, 3)
    s.peace()

    s.crash(3)
    s.disks[3].copy, s.disks[3].own = image, []
    s.start(3)
    s.peace()
    assert "which it had acknowledged" in s.raft(3).damage_reason
    s.crash(2)
    s.beat(1)
    request = s.put(1, "needs the third")
    s.run(1.0)
    assert s.result(request)


def test_a_copy_that_was_put_back_on_a_full_disk_orders_nothing_of_what_it_had() -> None:
    s = Script()
    s.open(2)
    image = s.disks[3].copy.clone()
    s.restart(2)
    s.elect(1, 2)
    s.peace()
    s.crash(3)
    s.disks[3].copy = image
    s.start(3)
    s.slow.add(3)
    s.beat(1)
    s.deliver(1, 3)
    assert s.raft(3).damage_reason and s.disks[3].pending
    s.disks[3].pending = []
    s.step(3, messages.DiskSpaceExhausted("no space"))
    s.wait(3, 2 * s.settings.disk_retry_seconds)
    assert not s.disks[3].pending
    s.slow.clear()
    s.peace()


def test_a_snapshot_takes_no_acknowledged_entry_away() -> None:
    s = Script(settings=Settings(snapshot_interval_bytes=3000, hedge_seconds=0.0))
    s.open(1)
    s.cuts = {(1, 3)}
    while not s.snapshots:
        written(s, 1, "x" * 500)
    s.put(1, "y" * 4000)
    precious = s.put(1, "precious")
    s.cuts = set()
    s.step(1, messages.PeerDown(3))
    s.beat(1)  # all that 3 lacks is on its way
    s.deliver(1, 2)
    s.deliver(2, 1)  # a second snapshot, and the log is trimmed
    s.put(1, "z", key="/app/z")  # so that is sent after it
    s.drop(1, 2)
    s.deliver(1, 3, peer_messages.AppendEntries)
    s.deliver(3, 1)
    assert s.result(precious)
    s.deliver(1, 3, peer_messages.InstallSnapshot)
    s.drop()
    s.crash(1)
    assert not s.elected(2, 3)
    s.peace()
    assert s.value() == "precious"


def test_a_copy_that_lost_only_what_it_never_acknowledged_is_sound() -> None:
    s = Script()
    s.open(1)
    s.slow.add(3)
    written(s, 1, "not synced there", 1, 2, 3)
    s.restart(3)
    s.slow.clear()
    s.beat(1)
    s.deliver(1, 3, peer_messages.AppendEntries)
    s.peace()
    assert not s.raft(3).damage_reason


@pytest.mark.cluster
def test_a_server_whose_files_go_under_it_ends_and_is_filled_anew() -> None:
    with running_cluster(3, servers=3) as cluster:
        primary, removed, replaced = roles(cluster)
        for node in (removed, replaced):
            (folder,) = node.state.glob("*/configuration/registry")
            before = len(node.log.read_text())
            if node is removed:
                shutil.rmtree(folder)
            else:
                (newest,) = folder.glob("log*")
                older = shutil.copy(newest, cluster.folder)
                os.truncate(older, 10)
                shutil.move(older, newest)

            def refilled(_: object, log=node.log, before=before) -> bool:
                return "was rebuilt" in log.read_text()[before:]

            primary.wait("the copy to be filled anew", refilled, ask=("registry", "put"), key="/app/a", value=1)
            assert "removed or replaced" in node.log.read_text()
            cluster.wait_voting(1, 2, 3)


@pytest.mark.cluster
def test_a_copy_that_was_found_wanting_is_not_trusted_after_a_restart() -> None:
    with running_cluster(3, servers=3) as cluster:
        primary, node, other = roles(cluster)
        (folder,) = node.state.glob("*/configuration/registry")
        node.kill()
        image = shutil.copytree(folder, cluster.folder / "image")
        node.start()
        node.wait_online()
        primary.call("registry", "put", key="/app/a", value=1)
        primary.wait("all to have it", lambda said: {one["lag"] for one in said["servers"]} == {0}, ask=STATUS)
        node.kill()
        shutil.rmtree(folder)
        shutil.move(image, folder)
        node.start()
        primary.wait("the copy to be filled again", lambda _: node.log.read_text().count("was rebuilt") > 1)
        cluster_id = other.wait_online()["id"]
        (damage,) = load(folder.with_suffix(".damaged"), cluster_id)[0].damaged  # what a start before that had found
        assert damage.path.endswith("distrusted")
        assert not (folder / "distrusted").exists()
