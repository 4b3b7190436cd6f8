"""Record a replicated PostgreSQL database, for test_released_replication.py. See make_fixtures.py."""

import json
import tarfile
from contextlib import ExitStack, closing
from pathlib import Path

import covey
from covey.controllers.builtin.postgresql.directory import CLONE, PROBE, DataDirectory
from covey.testing import Cluster, Node
from support.waiting import block_until
from upgrade.databases import SERVICE, Databases
from upgrade.recording import check_anonymous, record_keys, recording_guard_protocol, run, without_owner, write_json

KEPT_FILES = ("covey.*", "global/pg_control", "PG_VERSION", "standby.signal")
"""What tells the identity and the role of a copy. The database itself is too large for a fixture."""


def record_data_directory(data: Path, file: Path) -> None:
    with tarfile.open(file, "w:gz") as archive:
        for path in (path for pattern in KEPT_FILES for path in sorted(data.glob(pattern))):
            archive.add(path, str(path.relative_to(data)), filter=without_owner)


def record_interrupted_clone(data: Path, file: Path) -> None:
    """Leave in a stopped copy what a crash at the start of a clone would, and archive it."""
    DataDirectory(data, "n1").begin_rejoin()
    (data / CLONE).mkdir()
    (data / PROBE).touch()
    record_data_directory(data, file)


def record_move(node: Node, file: Path) -> None:
    """Move the primary to n2, and save the first state of the service that exempts n2 from its declarations."""
    with covey.connect_sync(node.state) as bus, bus.registry.watch(f"/failover/state/{SERVICE}") as changes:
        next(changes)  # The watch has begun once it has yielded the present state.
        run(node, "failover", "move", SERVICE, "--to", "n2")
        write_json(file, next(change.value for change in changes if change.value.get("exempt")))


def record_replicated_service(target: Path) -> None:
    """Move the primary from n1 to n2, so that the guard of n2 has had the orders of a replica and of a primary."""
    target.mkdir()
    with closing(Cluster(3, servers=3, hardware=True)) as cluster, ExitStack() as stack:
        first, second, third = cluster
        guard_directory = second.file.with_name("guard")
        databases = stack.enter_context(closing(Databases(cluster)))
        stack.callback(cluster.show)
        with recording_guard_protocol(second, target):
            cluster.up()
            content = {"covey": 1, "failover": databases.service(lease="1m")}
            first.file.with_name("cluster.yaml").write_text(json.dumps(content))
            run(first, "cluster", "apply", "cluster.yaml", "--yes")
            databases.wait_until_redundant(first, "n1")
            record_move(first, target / "moving.json")
            databases.wait_until_redundant(first, "n2")

            record_keys(first, target / "failover.json", "/failover/", "/failover-history/", "/failover-rosters")
            record = json.loads((guard_directory / f"{SERVICE}.started").read_text())
            write_json(target / "guard-record.json", record | {"boot_id": "boot"})
            data = databases.servers["n1"].data
            record_data_directory(data, target / "replica.tar.gz")
            run(first, "failover", "stop", SERVICE)
            block_until(lambda: not any(databases.directory.rglob("postmaster.pid")), "the servers to stop")
            assert third.stop() == second.stop() == first.stop() == 0
        record_interrupted_clone(data, target / "rejoining.tar.gz")
        for file in target.glob("*.json*"):
            text = file.read_text().replace(str(databases.directory), "/srv")
            file.write_text(text.replace(str(cluster.folder), "/etc/covey"))
        check_anonymous(first, *target.iterdir())
