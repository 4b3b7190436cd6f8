"""The faults of a replicated database. `owner` is the primary's host, and `standby` that of one replica."""

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager

from support.failover.site import NAMES
from support.waiting import block_until

from .cluster import SERVICE
from .faults import Fault, Round, send_signal, suspended
from .hosts import CLUSTER_INTERFACE
from .replicated import AS_POSTGRES, DATA, MAX_SLOT_MEGABYTES, UNIT_NAME, ReplicatedCluster
from .versions import PROGRAMS

CUT_REPLICATION = f"""nft -f - <<END
table inet cut {{
    chain input {{
        type filter hook input priority 0
        iifname {CLUSTER_INTERFACE} tcp sport 5432 drop
        iifname {CLUSTER_INTERFACE} tcp dport 5432 drop
    }}
    chain output {{
        type filter hook output priority 0
        oifname {CLUSTER_INTERFACE} tcp sport 5432 drop
        oifname {CLUSTER_INTERFACE} tcp dport 5432 drop
    }}
}}
END"""

FILL_DISK = """cd /var/lib/postgresql
for size in 1G 64M 4M 256K 4K; do
    while fallocate --length $size "$(mktemp filler.XXXXXX)"; do :; done
done"""

WIPE = f"until rm -rf {DATA}; do :; done"
"""The server is running, and may create files meanwhile."""

TABLESPACE = "/var/lib/postgresql/space"

USE_ONE_SEGMENT = (
    "SET synchronous_commit = local; SELECT pg_logical_emit_message(true, 'test', ''); SELECT pg_switch_wal();"
)


class ReplicatedRound(Round):
    """The faults that need a `ReplicatedCluster`."""

    cluster: ReplicatedCluster
    observation_seconds = 3

    # Operations

    def pause_and_resume(self) -> None:
        """Commits must go on if a replica is lost during the pause."""
        self.must_not_restart = True
        self.cluster.run_covey(self.standby, f"failover pause {SERVICE}")
        self.cut_replica()
        self.cluster.run_covey(self.standby, f"failover resume {SERVICE}")

    def restart_replica_node(self) -> None:
        self.must_not_restart = True
        self.cluster.run_covey(self.standby, "node restart")

    def fence_primary(self) -> None:
        self.lost = self.owner
        self.cluster.run_covey(self.standby, f"failover fence {self.owner}")
        self._wait_for_fenced_takeover()

    def edit_standby_names(self) -> None:
        self.must_not_restart = True
        edit = "ALTER SYSTEM SET synchronous_standby_names = '*'; SELECT pg_reload_conf()"
        assert self.cluster.client.query(edit) == ["t"]
        log = self.hosts.state_directory(self.owner) / "failover/guard.log"
        self.cluster.wait(lambda: "was set by hand to *" in log.read_text(), "a warning")
        self._observe()

    # Power

    def lose_replica(self) -> None:
        self.lost = self.standby
        self.hosts.power_off(self.standby)
        self._wait_for_removal()

    def lose_two_and_return_primary(self) -> None:
        self._lose_two(first_back=self.owner)

    def lose_two_and_return_replica(self) -> None:
        self._lose_two(first_back=self.standby)

    def cold_start(self) -> None:
        self.hosts.power_off(*NAMES)
        for name in sorted(NAMES, key=lambda name: name != self.standby):
            self.cluster.switches.power_on(name)
        self._wait_for_restart()

    def lose_primary_of_lagging_replica(self) -> None:
        """With two copies, the service must stay down until the primary returns."""
        with self._replication_cut(self.standby):
            self._wait_for_removal()
            self.must_not_restart, self.lost = False, self.owner
            self.hosts.power_off(self.owner)
        if len(self.cluster.nodes) > 2:
            self._wait_for_takeover()
            assert self.cluster.owner != self.standby
        else:
            self._observe(15)
            assert self.cluster.owner == self.owner

    def lose_diverged_primary(self) -> None:
        """The primary has commits that no replica has got, so it must be rewound, and not cloned."""
        label = self.cluster.data_directory(self.owner) / "backup_label.old"
        label.unlink(missing_ok=True)
        self._reboot_diverged_primary()
        self.cluster.wait_until_settled()
        assert "BACKUP METHOD: pg_rewind" in label.read_text()

    def lose_power_during_rewind(self) -> None:
        self._reboot_diverged_primary()
        self._wait_for_file(self.owner, "covey.rejoining")
        self.hosts.power_off(self.owner)

    def lose_replica_during_clone(self) -> None:
        self._begin_clone()
        self.lose_replica()

    def lose_primary_during_clone(self) -> None:
        self._begin_clone()
        self.lose_power()

    def start_old_primary_at_boot(self) -> None:
        """It must acknowledge none of the writes that it gets until covey stops it."""
        self.hosts[self.owner].run(f"systemctl disable covey; systemctl enable {UNIT_NAME}")
        self._wait_for_report("systemd starts this server at boot")
        self.lose_power()
        self.cluster.switches.power_on(self.owner)
        self.hosts[self.owner].run(f"systemctl start {UNIT_NAME}")
        assert self.cluster.client.query("SELECT pg_is_in_recovery()", self.cluster.address(self.owner)) == ["f"]
        self._observe()
        self.hosts[self.owner].run(f"systemctl disable {UNIT_NAME}; systemctl enable --now --no-block covey")

    # Networks

    def partition_replica(self) -> None:
        self.hosts.network.connect(self.standby, False, CLUSTER_INTERFACE)
        self._wait_for_removal()
        self.hosts.network.connect(self.standby, True, CLUSTER_INTERFACE)

    def cut_replica(self) -> None:
        with self._replication_cut(self.standby):
            self._wait_for_removal()

    def cut_all_replicas(self) -> None:
        with self._replication_cut(self.owner):
            self._observe(6)

    def outrun_replica(self) -> None:
        """The primary gives up the replica's slot, and removes the log that the replica needs."""
        with self._replication_cut(self.standby):
            self._wait_for_removal()
            self.cluster.client.query(USE_ONE_SEGMENT * (MAX_SLOT_MEGABYTES + 4) + "CHECKPOINT")
            assert "lost" in (self.cluster.client.query("SELECT wal_status FROM pg_replication_slots") or ())

    # Disks

    def hang_primary_disk(self) -> None:
        self.lost = self.owner
        with self.hosts.frozen_disk(self.owner, "data"):
            self._wait_for_takeover()
        self._clear_failures()

    def hang_primary_disk_and_partition(self) -> None:
        with self.hosts.frozen_disk(self.owner, "data"):
            self.partition()
        self._clear_failures()

    def hang_replica_disk(self) -> None:
        with self.hosts.frozen_disk(self.standby, "data"):
            self._wait_for_removal()
            self._observe()

    def fill_primary_disk(self) -> None:
        with self._full_disk(self.owner):
            self._use_segments_until_full(self.owner)
            self._wait_for_takeover()
        self._clear_failures()

    def fill_replica_disk(self) -> None:
        with self._full_disk(self.standby):
            self._use_segments_until_full(self.standby)
            self._wait_for_removal()

    def wipe_replica(self) -> None:
        self.must_not_restart = True
        self.hosts[self.standby].run(WIPE)
        self._observe()

    def wipe_primary(self) -> None:
        self.hosts[self.owner].run(WIPE)
        self._wait_for_takeover()
        self._clear_failures()

    def replace_replica_with_other_database(self) -> None:
        """The other database must be kept and reported until the operator moves it away."""
        self.hosts[self.standby].run(f"{AS_POSTGRES} {PROGRAMS}/initdb --no-sync {DATA}.new")
        control = (self.cluster.data_directory(self.standby).with_suffix(".new") / "global/pg_control").read_bytes()
        self._replace_data(self.standby, f"mv -T {DATA}.new {DATA}")
        self._wait_for_removal()
        self._wait_for_report("not a copy of this database")
        self._observe()
        assert (self.cluster.data_directory(self.standby) / "global/pg_control").read_bytes() == control
        self._replace_data(self.standby)

    def outrun_replica_with_tablespace(self) -> None:
        """A clone replaces the copy's own tablespace and keeps its link to the log, but spares unknown files."""
        client, host = self.cluster.client, self.hosts[self.standby]
        for name in self.cluster.nodes:
            self.hosts[name].run(f"install -d -o postgres {TABLESPACE}")
        client.query(f"CREATE TABLESPACE space LOCATION '{TABLESPACE}'; CREATE TABLE t TABLESPACE space AS SELECT 1")
        host.run(f"mv {DATA}/pg_wal {DATA}.wal; ln -s {DATA}.wal {DATA}/pg_wal")
        self.outrun_replica()
        self.cluster.wait_until_settled()
        assert client.query("TABLE t", self.cluster.address(self.standby)) == ["1"]
        host.run(f"test -L {DATA}/pg_wal")

        self._replace_data(self.standby)
        self._wait_for_report("which has other files here")
        host.run(f"rm -r {TABLESPACE}/PG_* {DATA}.wal")
        assert client.query("SET synchronous_commit = local; DROP TABLE t; DROP TABLESPACE space") == []

    # A replica's processes

    def kill_replica(self) -> None:
        self.must_not_restart = True
        send_signal(self.hosts.database_processes(self.standby), signal.SIGKILL)
        self._observe()

    def hang_replica(self) -> None:
        with suspended(self.hosts.database_processes(self.standby)):
            self._wait_for_removal()

    # Building blocks

    def _wait_for_removal(self) -> None:
        """Wait until commits go on without the chosen replica, which is no reason to restart the primary."""
        self.must_not_restart = True
        self.cluster.wait(lambda: self.standby not in (self.cluster.in_sync(self.owner) or NAMES), "the removal")
        removed = time.monotonic()
        self.cluster.wait_for_write(lambda write: write.sent > removed, "a write without the replica")

    def _clear_failures(self) -> None:
        """The copies must return without this command."""
        self.cluster.wait_until_redundant()
        super()._clear_failures()

    def _wait_for_report(self, text: str) -> None:
        self.cluster.wait(lambda: text in self.cluster.explain(self.owner), f"`why` to say: {text}")

    def _wait_for_file(self, name: str, file: str) -> None:
        path = self.cluster.data_directory(name) / file
        block_until(path.exists, f"{file} on {name}", self.cluster.wait_timeout_seconds)

    def _begin_clone(self) -> None:
        self.hosts[self.standby].run(WIPE)
        self._wait_for_file(self.standby, "covey.clone")

    def _reboot_diverged_primary(self) -> None:
        self.cluster.client.query("CHECKPOINT")  # A rewind needs the log from the last one on.
        with self._replication_cut(self.owner):
            self.cluster.client.query("SET synchronous_commit = local; INSERT INTO existing VALUES (0)")
            self.lose_power()
        self.cluster.switches.power_on(self.owner)

    def _lose_two(self, first_back: str) -> None:
        self.hosts.power_off(self.owner, self.standby)
        self.cluster.switches.power_on(first_back)
        self._wait_for_restart()

    def _replace_data(self, name: str, script: str = "") -> None:
        """Remove the data directory from under the server, and kill that."""
        processes = self.hosts.database_processes(name)
        self.hosts[name].run(f"mv {DATA} {DATA}.old; {script}")
        send_signal(processes, signal.SIGKILL)
        self.hosts[name].run(f"rm -r {DATA}.old")

    def _use_segments_until_full(self, name: str) -> None:
        """PostgreSQL needs no space for its log until it has used up the segments that it has recycled."""
        start = len(self.cluster.read_log(name))

        def is_full() -> bool:
            self.cluster.client.query(USE_ONE_SEGMENT * 4)
            lines = self.cluster.read_log(name)[start:].splitlines()
            return any("No space left" in line and ("PANIC" in line or "FATAL" in line) for line in lines)

        self.cluster.wait(is_full, f"the log on {name} to run out of space")

    @contextmanager
    def _full_disk(self, name: str) -> Iterator[None]:
        self.hosts[name].run(FILL_DISK)
        self._wait_for_report("is full")
        yield
        self.hosts[name].run("rm /var/lib/postgresql/filler.*")

    @contextmanager
    def _replication_cut(self, name: str) -> Iterator[None]:
        self.hosts.network.hosts[name].run(CUT_REPLICATION)
        yield
        self.hosts.network.hosts[name].run("nft delete table inet cut")


WEIGHTS: dict[Fault, int] = {
    Round.move: 4,
    Round.node_standby: 2,
    Round.restart_service: 1,
    Round.stop_and_start: 1,
    Round.restart_node: 2,
    Round.shut_down: 1,
    ReplicatedRound.restart_replica_node: 1,
    ReplicatedRound.pause_and_resume: 2,
    ReplicatedRound.edit_standby_names: 1,
    Round.lose_power: 3,
    ReplicatedRound.start_old_primary_at_boot: 1,
    ReplicatedRound.lose_replica: 2,
    ReplicatedRound.lose_diverged_primary: 2,
    ReplicatedRound.lose_power_during_rewind: 1,
    ReplicatedRound.lose_replica_during_clone: 1,
    ReplicatedRound.lose_primary_during_clone: 1,
    ReplicatedRound.lose_primary_of_lagging_replica: 3,
    ReplicatedRound.lose_two_and_return_primary: 2,
    ReplicatedRound.lose_two_and_return_replica: 2,
    ReplicatedRound.cold_start: 2,
    Round.partition: 4,
    ReplicatedRound.partition_replica: 2,
    ReplicatedRound.cut_replica: 2,
    ReplicatedRound.cut_all_replicas: 2,
    ReplicatedRound.outrun_replica: 1,
    ReplicatedRound.outrun_replica_with_tablespace: 1,
    ReplicatedRound.hang_primary_disk: 1,
    ReplicatedRound.hang_primary_disk_and_partition: 1,
    ReplicatedRound.hang_replica_disk: 2,
    ReplicatedRound.fill_primary_disk: 2,
    ReplicatedRound.fill_replica_disk: 2,
    ReplicatedRound.wipe_primary: 1,
    ReplicatedRound.wipe_replica: 2,
    ReplicatedRound.replace_replica_with_other_database: 1,
    Round.kill_database: 3,
    Round.hang_database: 1,
    ReplicatedRound.kill_replica: 2,
    ReplicatedRound.hang_replica: 2,
    Round.kill_daemon: 1,
    Round.hang_daemon: 1,
    Round.kill_guard: 1,
}

WITNESS_WEIGHTS: dict[Fault, int] = {
    Round.move: 2,
    Round.node_standby: 1,
    Round.restart_node: 1,
    ReplicatedRound.pause_and_resume: 1,
    Round.lose_power: 2,
    ReplicatedRound.lose_replica: 1,
    ReplicatedRound.lose_primary_of_lagging_replica: 2,
    ReplicatedRound.lose_two_and_return_primary: 1,
    ReplicatedRound.lose_two_and_return_replica: 1,
    ReplicatedRound.cold_start: 1,
    Round.partition: 2,
    ReplicatedRound.cut_replica: 1,
    ReplicatedRound.hang_primary_disk: 1,
    ReplicatedRound.fill_primary_disk: 1,
    ReplicatedRound.wipe_primary: 1,
    ReplicatedRound.wipe_replica: 1,
    Round.kill_database: 2,
}

FENCING_WEIGHTS: dict[Fault, int] = {
    ReplicatedRound.fence_primary: 2,
    Round.lose_power: 1,
    Round.partition: 2,
    Round.hang_daemon_and_guard: 1,
    Round.pause_host: 1,
    ReplicatedRound.lose_replica: 1,
}
"""The three series together have 100 rounds."""
