"""A replica that is intact but lacks entries that it acknowledged must be detected and rebuilt.

That happens when its host is restored from an image, or its files are removed while it runs. A delayed snapshot must
not cause it either.
"""

import os
import shutil

import pytest
from covey.components.registry import messages
from covey.components.registry.raft import peer_messages
from covey.components.registry.settings import Settings
from covey.components.registry.storage.loader import load
from covey.testing import running_cluster
from support.registry.stepper import Stepper
from support.registry.workload import primary_and_followers

STATUS = ("registry", "status")


def write_and_replicate(stepper: Stepper, primary: int, value: str, *servers: int) -> None:
    request = stepper.put(primary, value)
    stepper.deliver_all(*servers)
    assert stepper.result_of(request)


@pytest.mark.parametrize("tail", [0, 9], ids=["shorter", "with a longer tail of its own"])
def test_a_rolled_back_replica_is_reported_and_rebuilt(tail: int) -> None:
    sim = Stepper()
    sim.establish_leader(3)
    for number in range(tail):
        sim.put(3, f"nobody hears {number}")
    sim.drop()
    image = sim.disks[3].replica.clone()
    sim.restart(3)
    sim.elect(1, 2)
    sim.heal_and_settle()
    write_and_replicate(sim, 1, "acknowledged", 1, 2, 3)
    sim.heal_and_settle()

    sim.crash(3)
    sim.disks[3].replica, sim.disks[3].local_snapshots = image, []
    sim.start(3)
    sim.heal_and_settle()
    assert "which it had acknowledged" in sim.raft(3).damage_reason
    sim.crash(2)
    sim.send_heartbeat(1)
    request = sim.put(1, "needs the third")
    sim.run(1.0)
    assert sim.result_of(request)


def test_a_rolled_back_replica_on_a_full_disk_does_not_rewrite_its_old_entries() -> None:
    sim = Stepper()
    sim.establish_leader(2)
    image = sim.disks[3].replica.clone()
    sim.restart(2)
    sim.elect(1, 2)
    sim.heal_and_settle()
    sim.crash(3)
    sim.disks[3].replica = image
    sim.start(3)
    sim.manual_sync.add(3)
    sim.send_heartbeat(1)
    sim.deliver(1, 3)
    assert sim.raft(3).damage_reason and sim.disks[3].pending
    sim.disks[3].pending = []
    sim.step(3, messages.DiskSpaceExhausted("no space"))
    sim.wait(3, 2 * sim.settings.disk_retry_seconds)
    assert not sim.disks[3].pending
    sim.manual_sync.clear()
    sim.heal_and_settle()


def test_a_delayed_snapshot_removes_no_acknowledged_entry() -> None:
    sim = Stepper(settings=Settings(snapshot_interval_bytes=3000, hedge_seconds=0.0))
    sim.establish_leader(1)
    sim.cuts = {(1, 3)}
    while not sim.snapshots:
        write_and_replicate(sim, 1, "x" * 500)
    sim.put(1, "y" * 4000)
    acknowledged = sim.put(1, "precious")
    sim.cuts = set()
    sim.send_heartbeat(1)
    sim.deliver(1, 3, at=-1)  # Server 3 rejects the loss check.
    sim.drop(1, 3)
    sim.deliver(3, 1)  # Everything that it lacks is now in flight.
    sim.deliver(1, 2)
    sim.deliver(2, 1)  # This causes a second snapshot, and the log is trimmed.
    sim.put(1, "z", key="/app/z")  # The snapshot is therefore sent after those entries.
    sim.drop(1, 2)
    sim.deliver(1, 3, peer_messages.AppendEntries)
    sim.deliver(3, 1)
    assert sim.result_of(acknowledged)
    sim.deliver(1, 3, peer_messages.InstallSnapshot)
    sim.drop()
    sim.crash(1)
    assert not sim.try_elect(2, 3)
    sim.heal_and_settle()
    assert sim.value() == "precious"


def test_a_replica_that_lost_only_unacknowledged_entries_is_intact() -> None:
    sim = Stepper()
    sim.establish_leader(1)
    sim.manual_sync.add(3)
    write_and_replicate(sim, 1, "not synced there", 1, 2, 3)
    sim.restart(3)
    sim.manual_sync.clear()
    sim.send_heartbeat(1)
    sim.deliver(1, 3, peer_messages.AppendEntries)
    sim.heal_and_settle()
    assert not sim.raft(3).damage_reason


@pytest.mark.system
def test_a_server_whose_files_are_removed_exits_and_is_rebuilt() -> None:
    with running_cluster(3, servers=3) as cluster:
        primary, removed, replaced = primary_and_followers(cluster)
        for node in (removed, replaced):
            (directory,) = node.state.glob("*/configuration/registry")
            before = len(node.log.read_text())
            if node is removed:
                shutil.rmtree(directory)
            else:
                (newest,) = directory.glob("log*")
                older = shutil.copy(newest, cluster.folder)
                os.truncate(older, 10)
                shutil.move(older, newest)

            def rebuilt(_: object, log=node.log, before=before) -> bool:
                return "was rebuilt" in log.read_text()[before:]

            primary.wait("the copy to be filled anew", rebuilt, ask=("registry", "put"), key="/app/a", value=1)
            assert "removed or replaced" in node.log.read_text()
            cluster.wait_voting(1, 2, 3)


@pytest.mark.system
def test_a_rolled_back_replica_is_still_distrusted_after_a_restart() -> None:
    with running_cluster(3, servers=3) as cluster:
        primary, node, other = primary_and_followers(cluster)
        (directory,) = node.state.glob("*/configuration/registry")
        node.kill()
        image = shutil.copytree(directory, cluster.folder / "image")
        node.start()
        node.wait_online()
        primary.call("registry", "put", key="/app/a", value=1)
        primary.wait(
            "all to have it", lambda report: {server["lag"] for server in report["servers"]} == {0}, ask=STATUS
        )
        node.kill()
        shutil.rmtree(directory)
        shutil.move(image, directory)
        node.start()
        primary.wait("the copy to be filled again", lambda _: node.log.read_text().count("was rebuilt") > 1)
        cluster_id = other.wait_online()["id"]
        # A start before the rebuild would have found this.
        (damage,) = load(directory.with_suffix(".damaged"), cluster_id)[0].damaged
        assert damage.path.endswith("distrusted")
        assert not (directory / "distrusted").exists()
