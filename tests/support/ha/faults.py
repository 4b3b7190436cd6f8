"""The faults. Each one injects itself, waits until the client is served as it should be, and then undoes itself."""

import os
import random
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise

import psutil

from support.failover.site import NAMES

from .cluster import SERVICE, UNIT, DatabaseCluster
from .hosts import CLUSTER_INTERFACE, SERVICE_INTERFACE

OBSERVATION_SECONDS = 15
"""How long a fault lasts if it need not move the service. This is longer than the default lease."""

SLOW_STOP_SECONDS = 25

GUARD_MODULE = "covey.components.management.failover.guard"
KEEPER_MODULE = "covey.components.management.failover.keeper"
DAEMON_MODULE = "covey.cli"

INEFFECTIVE_STOP = """\
[Service]
ExecStop=
KillSignal=SIGCONT
TimeoutStopSec=1
SendSIGKILL=no
"""
"""Makes the unit ignore a stop, although `systemctl stop` succeeds."""

DROP_IN_DIRECTORY = "/run/systemd/system/postgresql@15-main.service.d"


def send_signal(processes: Iterable[psutil.Process], number: signal.Signals) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


@contextmanager
def suspended(processes: list[psutil.Process]) -> Iterator[None]:
    assert processes
    send_signal(processes, signal.SIGSTOP)
    try:
        yield
    finally:
        send_signal(processes, signal.SIGCONT)


def command_line(process: psutil.Process) -> str:
    try:
        return " ".join(process.cmdline())
    except psutil.NoSuchProcess:
        return ""


class Round:
    """One fault on a settled cluster. The public methods are the faults; all but `lose_standby` hit the owner."""

    observation_seconds = OBSERVATION_SECONDS

    def __init__(self, cluster: DatabaseCluster, standby: str) -> None:
        self.cluster, self.hosts = cluster, cluster.hosts
        self.owner, self.standby = cluster.owner, standby
        self.server_start = cluster.client.writes[-1].server_start
        self.lost: str | None = None
        """The host that the fault has left unable to confirm a stop. No other host may be fenced."""
        self.must_not_restart = False

    # Planned stops

    def move(self) -> None:
        self.cluster.run_covey(self.owner, f"failover move {SERVICE} --to {self.standby} --no-wait")
        self._wait_for_takeover()

    def stop_and_start(self) -> None:
        self.cluster.run_covey(self.standby, f"failover stop {SERVICE}")
        owned_resources = self.cluster.checker.owned_resources
        self.cluster.wait(lambda: not any(owned_resources(SERVICE, name) for name in NAMES), "the service to stop")
        self.cluster.run_covey(self.standby, f"failover start {SERVICE}")
        self._wait_for_restart()

    def restart_service(self) -> None:
        self.cluster.run_covey(self.standby, f"failover restart {SERVICE}")
        self._wait_for_restart()
        assert self.cluster.owner == self.owner, "a restart has moved the service"

    def restart_node(self) -> None:
        self.must_not_restart = True
        self.cluster.run_covey(self.owner, "node restart")
        self._observe()

    def node_standby(self) -> None:
        self.cluster.run_covey(self.standby, f"failover standby {self.owner}")
        self._wait_for_takeover()
        self.cluster.run_covey(self.standby, f"failover unstandby {self.owner}")

    def node_offline(self) -> None:
        self.cluster.run_covey(self.owner, "node offline --wait")
        self._wait_for_takeover()
        self.cluster.run_covey(self.owner, "node online")

    def stop_daemon(self) -> None:
        with self._daemon_stopping():
            self._wait_for_takeover()

    def shut_down(self) -> None:
        # This signal is what `systemctl poweroff` amounts to, but it cannot reach any other systemd than the host's.
        os.kill(self.hosts[self.owner].pid, signal.SIGRTMIN + 4)
        self.cluster.wait(lambda: not self.hosts[self.owner].running, f"{self.owner} to halt")
        self.hosts.power_off(self.owner)
        self._wait_for_takeover()

    # Stops that hang, are slow, or only appear to succeed

    def stuck_stop_and_partition(self) -> None:
        with suspended(self._checkpointer()):
            self.partition()

    def stuck_stop_and_stop_daemon(self) -> None:
        with suspended(self._checkpointer()):
            self.stop_daemon()

    def stuck_stop_and_move(self) -> None:
        with suspended(self._checkpointer()):
            self.move()

    def stuck_stop_and_shut_down(self) -> None:
        with suspended(self._checkpointer()):
            self.shut_down()

    def slow_stop_and_stop_daemon(self) -> None:
        checkpointer = self._checkpointer()
        with suspended(checkpointer), self._daemon_stopping():
            self._observe(SLOW_STOP_SECONDS)
            send_signal(checkpointer, signal.SIGCONT)
            self._wait_for_takeover()

    def partition_during_stuck_stop(self) -> None:
        """The stop begins as a planned one with its long deadline, and then loses its lease."""
        with suspended(self._checkpointer()), self._daemon_stopping():
            self._observe(5)
            self.partition()

    def ineffective_stop_and_move(self) -> None:
        with self._ineffective_stop():
            self.move()

    def ineffective_stop_and_partition(self) -> None:
        with self._ineffective_stop():
            self.partition()

    # The database

    def kill_database(self) -> None:
        send_signal([self._postmaster()], signal.SIGKILL)
        self._wait_for_restart()
        self._clear_failures()

    def hang_database(self) -> None:
        with suspended(self.hosts.database_processes(self.owner)):
            self._wait_for_restart()
        self._clear_failures()

    # covey's own processes

    def kill_daemon(self) -> None:
        """systemd restarts the daemon, which may or may not be in time to keep the lease."""
        self.hosts[self.owner].run("systemctl kill --kill-who=main --signal=KILL covey")
        self._observe()

    def hang_daemon(self) -> None:
        self.lost = self.owner
        with suspended(self._covey_processes(DAEMON_MODULE)):
            self._wait_for_takeover()

    def kill_guard(self) -> None:
        send_signal(self._covey_processes(GUARD_MODULE), signal.SIGKILL)
        self._observe()

    # Networks, disks and power

    def partition(self) -> None:
        """The client can still reach the owner."""
        self.lost = self.owner
        with self._detached(CLUSTER_INTERFACE):
            self._wait_for_takeover()

    def isolate(self) -> None:
        with self._detached(SERVICE_INTERFACE):
            self.partition()

    def lose_carrier(self) -> None:
        self.hosts.network.set_carrier(self.owner, False, SERVICE_INTERFACE)
        self._wait_for_takeover()
        self.hosts.network.set_carrier(self.owner, True, SERVICE_INTERFACE)

    def freeze_disk(self) -> None:
        with self.hosts.frozen_disk(self.owner):
            self._observe()

    def freeze_disk_and_partition(self) -> None:
        with self.hosts.frozen_disk(self.owner):
            self.partition()

    def lose_power(self) -> None:
        self.lost = self.owner
        self.hosts.power_off(self.owner)
        self._wait_for_takeover()

    def lose_standby(self) -> None:
        self.lost, self.must_not_restart = self.standby, True
        self.hosts.power_off(self.standby)
        self._observe()

    # Faults that disable the guard or the kill, and so need a fence command

    def kill_daemon_and_guard(self) -> None:
        """The daemon stays down, because `systemctl stop` cancels its restart."""
        processes = self._covey_processes(DAEMON_MODULE, GUARD_MODULE)
        with suspended(processes):
            self.hosts[self.owner].run("systemctl stop --no-block covey; systemctl kill --kill-who=main -s KILL covey")
            send_signal(processes, signal.SIGKILL)
        self._wait_for_fenced_takeover()

    def hang_daemon_and_guard(self) -> None:
        with suspended(self._covey_processes(DAEMON_MODULE, GUARD_MODULE)):
            self._wait_for_fenced_takeover()

    def hang_guard_and_partition(self) -> None:
        with suspended(self._covey_processes(GUARD_MODULE)), self._detached(CLUSTER_INTERFACE):
            self._wait_for_fenced_takeover()

    def pause_host(self) -> None:
        """All processes stand still, as in a paused virtual machine."""
        self.hosts.set_frozen(self.owner, True)
        self._wait_for_fenced_takeover()

    def escaped_stuck_stop_and_partition(self) -> None:
        self._escape_cgroup()
        self.stuck_stop_and_partition()

    def escaped_hung_database(self) -> None:
        self._escape_cgroup()
        with suspended(self.hosts.database_processes(self.owner)):
            self._wait_for_fenced_takeover()
        self._clear_failures()

    # Building blocks

    def _wait_for_takeover(self) -> None:
        self.cluster.wait_for_takeover(self.owner)

    def _wait_for_fenced_takeover(self) -> None:
        self.lost = self.owner
        self._wait_for_takeover()
        assert not self.hosts[self.owner].running, f"{self.owner} was not fenced"

    def _wait_for_restart(self) -> None:
        self.cluster.wait_for_write(lambda write: write.server_start != self.server_start, "a new postmaster")

    def _observe(self, seconds: float = 0) -> None:
        seconds = seconds or self.observation_seconds
        end = time.monotonic() + seconds
        self.cluster.wait(lambda: time.monotonic() >= end, f"{seconds} s to pass")

    def _clear_failures(self) -> None:
        """The rounds come much faster than failures expire, and would use up the restarts of all nodes."""
        self.cluster.run_covey(self.cluster.owner, f"failover clear {SERVICE}")

    def _postmaster(self) -> psutil.Process:
        return self.hosts.postmaster(self.owner)

    def _checkpointer(self) -> list[psutil.Process]:
        """A shutdown of PostgreSQL waits for this process, but writes do not."""
        return [process for process in self._postmaster().children() if "checkpointer" in command_line(process)]

    def _covey_processes(self, *modules: str) -> list[psutil.Process]:
        """Return the owner's processes that were started as one of these modules, or forked from such a process."""
        processes = []
        for pid in self.hosts[self.owner].process_ids():
            with suppress(psutil.NoSuchProcess):
                process = psutil.Process(pid)
                if set(modules) & set(process.cmdline()):
                    processes.append(process)
        assert processes
        return processes

    def _escape_cgroup(self) -> None:
        """Hide PostgreSQL from the kill: move it to another control group, and end the keeper that is its parent."""
        cgroup = self.hosts[self.owner].cgroup
        assert cgroup is not None
        (cgroup / "escaped").mkdir(exist_ok=True)
        postmaster = self._postmaster()
        (cgroup / "escaped" / "cgroup.procs").write_text(str(postmaster.pid))
        for process in postmaster.children():
            with suppress(ProcessLookupError):
                (cgroup / "escaped" / "cgroup.procs").write_text(str(process.pid))
        if KEEPER_MODULE in (parent := postmaster.parent()).cmdline():
            parent.kill()

    @contextmanager
    def _detached(self, interface: str) -> Iterator[None]:
        self.hosts.network.connect(self.owner, False, interface)
        yield
        self.hosts.network.connect(self.owner, True, interface)

    @contextmanager
    def _daemon_stopping(self) -> Iterator[None]:
        """Have systemd send SIGTERM to the daemon. Afterwards, wait for its exit and start it again."""
        self.hosts[self.owner].run("systemctl stop --no-block covey")
        yield
        if self.hosts[self.owner].running:
            self.hosts[self.owner].run("systemctl stop covey; systemctl start --no-block covey")

    @contextmanager
    def _ineffective_stop(self) -> Iterator[None]:
        """Make the stop action succeed without stopping anything."""
        host = self.hosts[self.owner]
        if self.cluster.variant is UNIT:
            drop_in = f"{DROP_IN_DIRECTORY}/ineffective.conf"
            host.run(f"mkdir -p {DROP_IN_DIRECTORY}; echo '{INEFFECTIVE_STOP}' > {drop_in}; systemctl daemon-reload")
            yield
            host.run(f"rm {drop_in}; systemctl daemon-reload")
        else:
            # Without this file the agent takes the database for stopped. Its next monitor may notice that first.
            host.run("rm /var/lib/postgresql/15/main/postmaster.pid")
            yield
            self._clear_failures()


Fault = Callable[..., None]
"""A method of `Round` or of a subclass."""

WEIGHTS: dict[Fault, int] = {
    Round.move: 7,
    Round.stop_and_start: 2,
    Round.node_standby: 4,
    Round.node_offline: 5,
    Round.stop_daemon: 5,
    Round.shut_down: 5,
    Round.stuck_stop_and_partition: 7,
    Round.stuck_stop_and_stop_daemon: 2,
    Round.stuck_stop_and_move: 1,
    Round.stuck_stop_and_shut_down: 1,
    Round.slow_stop_and_stop_daemon: 2,
    Round.partition_during_stuck_stop: 3,
    Round.ineffective_stop_and_move: 3,
    Round.ineffective_stop_and_partition: 2,
    Round.kill_database: 5,
    Round.hang_database: 2,
    Round.kill_daemon: 4,
    Round.hang_daemon: 4,
    Round.kill_guard: 3,
    Round.partition: 6,
    Round.isolate: 3,
    Round.lose_carrier: 6,
    Round.freeze_disk: 3,
    Round.freeze_disk_and_partition: 6,
    Round.lose_power: 7,
    Round.lose_standby: 2,
}
"""How often each fault occurs in 100 rounds without a fence command. Those that take minutes are rare."""

KILL_WEIGHTS: dict[Fault, int] = {
    Round.stuck_stop_and_partition: 6,
    Round.stuck_stop_and_shut_down: 1,
    Round.partition_during_stuck_stop: 3,
    Round.ineffective_stop_and_move: 2,
    Round.ineffective_stop_and_partition: 2,
    Round.hang_database: 1,
    Round.kill_guard: 3,
    Round.shut_down: 2,
}
"""The faults for which it matters whether covey can find the database's processes."""

FENCING_WEIGHTS: dict[Fault, int] = {
    Round.kill_daemon_and_guard: 2,
    Round.hang_daemon_and_guard: 2,
    Round.hang_guard_and_partition: 1,
    Round.pause_host: 1,
    Round.escaped_stuck_stop_and_partition: 2,
    Round.lose_power: 1,
}

UNIT_FENCING_WEIGHTS = FENCING_WEIGHTS | {Round.hang_database: 1}
AGENT_FENCING_WEIGHTS = FENCING_WEIGHTS | {Round.escaped_hung_database: 1}
"""The unit does not get this fault: systemd would wait an hour for the stop, as Debian's unit specifies."""


def draw_faults(weights: dict[Fault, int], rounds: int, seed: str) -> list[Fault]:
    """Draw without replacement, so that as many rounds as the sum of the weights contain every fault."""
    generator, faults = random.Random(seed), []
    while len(faults) < rounds:
        faults += generator.sample(list(weights), sum(weights.values()), counts=weights.values())
    return faults[:rounds]


@dataclass(frozen=True)
class Result:
    """Seconds: the longest time between two acknowledged writes, and between two samples of the owners."""

    outage: float
    sample_gap: float


def run_round(cluster: DatabaseCluster, fault: Fault, seed: str, round_type: type[Round] = Round) -> Result:
    """Inject a fault, wait for full recovery, and assert that the checker has found nothing."""
    generator = random.Random(seed)
    time.sleep(generator.uniform(0, 2))  # The fault must not be in step with the renewals and the checks.
    cluster.wait_until_settled()
    first_write, cluster.checker.longest_sample_gap = len(cluster.client.writes) - 1, 0.0
    standby = generator.choice([name for name in cluster.nodes if name != cluster.owner])
    cluster.log(f"fault {fault.__name__}; the owner is {cluster.owner}, and the chosen standby {standby}")
    fencings = {name: cluster.switches.count_fencings(name) for name in NAMES}
    current = round_type(cluster, standby)
    fault(current)
    for name in NAMES:
        cluster.switches.power_on(name)
    cluster.wait_until_settled()
    cluster.check_data()
    fencings = {name: cluster.switches.count_fencings(name) - before for name, before in fencings.items()}
    cluster.checker.check_fencings(fencings, current.lost)
    if current.must_not_restart:
        cluster.checker.check_undisturbed(first_write)
    cluster.checker.assert_no_violations()
    outage = max(later.time - earlier.time for earlier, later in pairwise(cluster.client.writes[first_write:]))
    cluster.log(f"recovered after an outage of {outage:.1f} s")
    return Result(outage, cluster.checker.longest_sample_gap)
