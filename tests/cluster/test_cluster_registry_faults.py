"""Three real registry servers under load are paused, killed, corrupted and run out of disk space.

Clients on every node write, read and watch throughout, and their history is checked. For longer runs, use
bench/checks/registry_chaos.py.
"""

import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
from covey.testing import Cluster, Node
from support.registry.workload import Workload, check_after_recovery, primary_and_followers, wait_for_three_voters
from support.waiting import wait_for_log


class SmallFileSystems:
    """File systems of 24 MiB for the nodes' state directories, if this process may mount them."""

    def __init__(self, cluster: Cluster) -> None:
        self.mount_points: list[Path] = []
        for node in cluster:
            node.state.mkdir()
            mount = ["mount", "-t", "tmpfs", "-o", "size=24m,mode=700", "none", str(node.state)]
            with suppress(OSError):
                if not subprocess.run(mount, capture_output=True, check=False).returncode:
                    self.mount_points.append(node.state)

    def close(self) -> None:
        for mount_point in self.mount_points:
            subprocess.run(["umount", str(mount_point)], check=True)


@pytest.fixture
def three_servers() -> Iterator[Cluster]:
    cluster = Cluster(3, isolation="inline", servers=3)
    with closing(cluster), closing(SmallFileSystems(cluster)):
        try:
            cluster.up()
            yield cluster
        finally:
            cluster.show()
            for node in cluster:
                if node._child is not None and node.ended is None:
                    node.kill()


@contextmanager
def client_load(three_servers: Cluster, name: str) -> Iterator[Workload]:
    """Run clients while all servers vote, and check their history afterwards."""
    wait_for_three_voters(three_servers)
    clients = Workload([node.state for node in three_servers], f"/app/{name}/")
    clients.start_and_wait()
    yield clients
    check_after_recovery(three_servers, clients)


def replica_directory_of(node: Node) -> Path:
    (directory,) = node.state.glob("*/configuration/registry")
    return directory


def resumed_primary_serves_no_stale_read(three_servers: Cluster, load: Workload) -> None:
    primary, follower, _ = primary_and_followers(three_servers)
    for pid in primary.processes():
        os.kill(pid, signal.SIGSTOP)
    try:
        follower.wait(
            "another primary",
            lambda status: status["primary"] not in (None, primary.number),
            ask=("registry", "status"),
        )
        load.wait_for_writes()
    finally:
        for pid in primary.processes():
            os.kill(pid, signal.SIGCONT)
    load.wait_for_writes(60)  # Its clients keep reading, so the checker would catch a stale result.


def killing_all_servers_loses_nothing(three_servers: Cluster, load: Workload) -> None:
    for node in three_servers:
        os.kill(node.pid, signal.SIGKILL)
    for node in three_servers:
        node.kill()
        node.start()
    load.wait_for_writes(seconds=60)


def flip_bit(directory: Path) -> str:
    """Flip one bit in the middle of the log's data, before its preallocated zeros."""
    path = max(directory.glob("log-*"))
    size = len(path.read_bytes().rstrip(b"\0"))
    with path.open("r+b") as file:
        file.seek(size // 3)
        byte = file.read(1)[0]
        file.seek(-1, os.SEEK_CUR)
        file.write(bytes([byte ^ 4]))
    return str(path)


def corrupt_replica_is_reported_and_rebuilt(three_servers: Cluster, load: Workload) -> None:
    _, follower, _ = primary_and_followers(three_servers)
    follower.kill()
    path = flip_bit(replica_directory_of(follower))
    load.wait_for_writes()
    log_size = follower.log.stat().st_size
    follower.start()
    follower.wait_online()
    wait_for_three_voters(three_servers)
    wait_for_log(follower.log, f"{path} is corrupt at byte ", log_size)
    wait_for_log(follower.log, "this replica was rebuilt", log_size)


def full_disk_stops_only_its_server(three_servers: Cluster, load: Workload) -> None:
    primary, _, other = primary_and_followers(three_servers)
    if not os.path.ismount(primary.state):
        return  # This process may not mount file systems.
    for node in (primary, other):
        filler = node.state / "ballast"
        with filler.open("wb", buffering=0) as file, suppress(OSError):
            while True:
                file.write(bytes(4096))
        load.wait_for_writes(200)  # If this is the primary's disk, another server takes over.
        filler.unlink()
        wait_for_three_voters(three_servers)


def test_the_registry_stays_linearizable_while_servers_are_paused_and_killed(cluster: Callable[..., Cluster]) -> None:
    three_servers = cluster(3, servers=3)
    with client_load(three_servers, "hosts") as clients:
        resumed_primary_serves_no_stale_read(three_servers, clients)
        killing_all_servers_loses_nothing(three_servers, clients)


@pytest.mark.extended
def test_the_registry_stays_linearizable_through_disk_faults(three_servers: Cluster) -> None:
    """The scenarios share one cluster, because its start takes longer than any of them."""
    for scenario in (corrupt_replica_is_reported_and_rebuilt, full_disk_stops_only_its_server):
        with client_load(three_servers, scenario.__name__) as clients:
            scenario(three_servers, clients)
