"""Inject process, disk and file faults into real registry servers under load.

Clients on every node write, read and watch. After each fault all servers must vote again, and after each round the
clients' history is checked for linearizability. `--seed` fixes the order of faults. Full-disk faults need root, to
mount a small file system per server. With `--engine etcd`, etcd's members fail instead of the servers' files.
"""

import argparse
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from covey.errors import CoveyError
from covey.testing import Cluster, Node

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from lib.rounds import Log, progress_log
from support.registry.etcd import Etcd, running_etcd
from support.registry.workload import Workload

RETRY_TIMEOUT_SECONDS = 60.0
FAULTS_PER_ROUND = 12
"""The history is checked and restarted after each round, because checking a long one is slow."""

DISK_SIZE_MIB = 96


class Chaos:
    """A cluster and the faults injected into it."""

    def __init__(self, nodes: int, servers: int, seed: int, isolation: str, log: Log) -> None:
        self.random = random.Random(seed)
        self.seed = seed
        self.log = log
        self.cluster = Cluster(nodes, servers=servers, isolation=isolation)
        self.servers = servers
        self.counts: Counter[str] = Counter()
        self.outages: dict[str, list[float]] = defaultdict(list)
        self.mounted: list[Path] = []

    def mount_disks(self) -> None:
        """Give each server its own small file system, if this process is allowed to mount."""
        for number in range(1, self.servers + 1):
            mount_point = self.cluster[number].state
            mount_point.mkdir(exist_ok=True)
            mount_options = ["-o", f"size={DISK_SIZE_MIB}m,mode=700", "none", str(mount_point)]
            if subprocess.run(["mount", "-t", "tmpfs", *mount_options], capture_output=True, check=False).returncode:
                return
            self.mounted.append(mount_point)

    def close(self) -> None:
        for node in self.cluster:
            if node._child is not None and node.ended is None:
                self.thaw(node)
        for node in self.cluster:
            if node._child is not None:
                node.kill()
        for mount_point in self.mounted:
            subprocess.run(["umount", str(mount_point)], check=True)
        self.cluster.close()

    @property
    def observer(self) -> Node:
        """The node that receives the test's own calls: the last one, which is not a server unless all are."""
        return self.cluster[len(list(self.cluster))]

    def status(self) -> Any:
        return self.observer.call("registry", "status")

    def primary(self) -> Node:
        """Wait for a primary, and return its node."""
        status = self.observer.wait("a primary", lambda status: bool(status["primary"]), ask=("registry", "status"))
        return self.cluster[status["primary"]]

    def followers(self) -> list[Node]:
        """Return the other servers in random order."""
        primary = self.primary()
        remaining = [self.cluster[number] for number in range(1, self.servers + 1) if number != primary.number]
        self.random.shuffle(remaining)
        return remaining

    def wait_for_recovery(self, seconds: float = 90.0) -> None:
        """Wait until all nodes are online and all servers vote."""
        self.cluster.wait_online(seconds)
        expected = set(range(1, self.servers + 1))

        def all_servers_vote(status: Any) -> bool:
            votes = {server["number"] for server in status["servers"] if server["state"] in ("primary", "follower")}
            return bool(status["writable"]) and votes == expected and len(status["servers"]) == len(expected)

        self.observer.wait("all servers to vote", all_servers_vote, seconds, ask=("registry", "status"))

    def replica_directory(self, node: Node) -> Path:
        (directory,) = node.state.glob("*/configuration/registry")
        return directory

    # Faults

    def kill_primary(self, load: Workload) -> None:
        node = self.primary()
        node.kill()
        load.wait_for_writes()
        node.start()

    def kill_follower(self, load: Workload) -> None:
        node = self.followers()[0]
        node.kill()
        load.wait_for_writes()
        node.start()

    def kill_minority(self, load: Workload) -> None:
        """Kill as many servers as the cluster tolerates, including the primary."""
        nodes = [self.primary(), *self.followers()][: (self.servers - 1) // 2]
        for node in nodes:
            node.kill()
        load.wait_for_writes()
        for node in nodes:
            node.start()

    def kill_majority(self, load: Workload) -> None:
        """Kill enough servers to lose quorum."""
        nodes = [self.primary(), *self.followers()][: self.servers // 2 + 1]
        for node in nodes:
            node.kill()
        time.sleep(self.random.uniform(0.5, 3))
        for node in nodes:
            node.start()
        load.wait_for_writes(seconds=90)

    def kill_all(self, load: Workload) -> None:
        nodes = list(self.cluster)
        for node in nodes:
            os.kill(node.pid, signal.SIGKILL)  # Signal all nodes first, so that they die almost simultaneously.
        for node in nodes:
            node.kill()
        for node in nodes:
            node.start()
        load.wait_for_writes(seconds=90)

    def stop_all(self, load: Workload) -> None:
        nodes = list(self.cluster)
        for node in nodes:
            os.kill(node.pid, signal.SIGTERM)
        for node in nodes:
            node.wait_end()
        for node in nodes:
            node.start()
        load.wait_for_writes(seconds=90)

    def end_primary(self, load: Workload) -> None:
        """Stop the primary gracefully, so that it transfers leadership."""
        node = self.primary()
        node.stop()
        load.wait_for_writes()
        node.start()

    def freeze(self, node: Node) -> None:
        for pid in (node.pid, *(pid for pid in node.processes() if pid != node.pid)):
            os.kill(pid, signal.SIGSTOP)

    def thaw(self, node: Node) -> None:
        for pid in (*(pid for pid in node.processes() if pid != node.pid), node.pid):
            os.kill(pid, signal.SIGCONT)

    def pause_primary(self, load: Workload) -> None:
        """Pause the primary for longer than an election takes. It must not serve stale reads when it resumes."""
        node = self.primary()
        self.freeze(node)
        time.sleep(self.random.uniform(2, 6))
        self.thaw(node)
        load.wait_for_writes(seconds=60)

    def pause_shortly(self, load: Workload) -> None:
        """Pause the primary repeatedly, each time for about as long as an election takes."""
        for _ in range(4):
            node = self.primary()
            self.freeze(node)
            time.sleep(self.random.uniform(0.3, 1.8))
            self.thaw(node)
        load.wait_for_writes(seconds=60)

    def pause_and_kill(self, load: Workload) -> None:
        """Restart a follower while the primary is paused."""
        frozen, dead = self.primary(), self.followers()[0]
        self.freeze(frozen)
        dead.kill()
        time.sleep(self.random.uniform(0.5, 2))
        dead.start()
        time.sleep(self.random.uniform(1, 4))
        self.thaw(frozen)
        load.wait_for_writes(seconds=90)

    def hand_over(self, load: Workload) -> None:
        for _ in range(3):
            try:
                self.observer.call("registry", "hand_over", to=self.followers()[0].number)
            except CoveyError as error:
                self.log(f"    leadership transfer failed: {error}")
            load.wait_for_writes()

    def change_servers(self, load: Workload) -> None:
        """Remove a server and add it again, sometimes while another one is down."""
        removed, *remaining = [self.primary(), *self.followers()] if self.random.random() < 0.5 else self.followers()
        dead = None
        if self.servers > 3 and remaining and self.random.random() < 0.5:
            dead = self.random.choice(remaining)
            dead.kill()
            load.wait_for_writes()
        self.call_with_retries("registry_undefine_server", number=removed.number)
        load.wait_for_writes()
        self.call_with_retries("registry_define_server", number=removed.number)
        load.wait_for_writes()
        if dead:
            dead.start()

    def stop_server(self, load: Workload) -> None:
        removed = self.random.choice([self.primary(), *self.followers()])
        self.call_with_retries("registry_offline", number=removed.number)
        load.wait_for_writes()
        self.call_with_retries("registry_online", number=removed.number)

    def call_with_retries(self, method: str, **arguments: Any) -> Any:
        """Call a method of the DCM until it succeeds."""
        deadline = time.monotonic() + RETRY_TIMEOUT_SECONDS
        while True:
            try:
                return self.observer.call("dcm", method, timeout=20.0, **arguments)
            except CoveyError as error:
                if time.monotonic() > deadline:
                    raise
                self.log(f"    {method} {arguments}: {error.code} {error}")
                time.sleep(0.5)

    def lose_files(self, load: Workload) -> None:
        """Kill a minority of the servers, and delete their replicas, flip a bit or truncate a file."""
        nodes = self.followers()[: max(1, (self.servers - 1) // 2)]
        if self.random.random() < 0.3:
            nodes[0] = self.primary()
        for node in nodes:
            node.kill()
        load.wait_for_writes()
        for node in nodes:
            description = self.damage_replica(node)
            self.log(f"    node {node.number}: {description}")
            node.start()
        for node in nodes:
            node.wait_up()
        load.wait_for_writes()

    def damage_replica(self, node: Node) -> str:
        directory = self.replica_directory(node)
        damage = self.random.choice(("delete", "flip", "truncate", "empty"))
        if damage == "delete":
            shutil.rmtree(directory)
            return "its directory was deleted"
        path = self.random.choice(
            [path for path in sorted(directory.iterdir()) if path.is_file() and path.stat().st_size]
        )
        size = path.stat().st_size
        offset = self.random.randrange(size)
        if damage == "flip":
            with path.open("r+b") as file:
                file.seek(offset)
                byte = file.read(1)[0]
                file.seek(offset)
                file.write(bytes([byte ^ 1 << self.random.randrange(8)]))
            return f"byte {offset} of {path.name} was flipped"
        os.truncate(path, 0 if damage == "empty" else offset)
        return f"{path.name} truncated from {size} to {0 if damage == 'empty' else offset} bytes"

    def fill_disk(self, load: Workload) -> None:
        """Fill the disk of the primary or of a follower for a few seconds."""
        node = self.random.choice((self.primary(), self.followers()[0]))
        if node.state not in self.mounted:
            return
        ballast = node.state / "ballast"
        with ballast.open("wb", buffering=0) as file, suppress(OSError):
            while True:
                file.write(bytes(4096))
        self.log(f"    the disk of node {node.number} is full")
        time.sleep(self.random.uniform(1, 5))
        try:
            load.wait_for_writes(seconds=30)
        finally:
            ballast.unlink()

    FAULTS: tuple[str, ...] = (
        "kill_primary",
        "kill_follower",
        "kill_minority",
        "kill_majority",
        "kill_all",
        "stop_all",
        "end_primary",
        "pause_primary",
        "pause_shortly",
        "pause_and_kill",
        "hand_over",
        "change_servers",
        "stop_server",
        "lose_files",
        "fill_disk",
    )

    def run_round(self, faults: Sequence[str], round_number: int) -> dict[str, int]:
        """Inject the faults in sequence under load, and then check the clients' history."""
        load = Workload([node.state for node in self.cluster], f"/app/chaos{round_number}/", self.seed)
        load.start_and_wait()
        for name in faults:
            start_time = time.monotonic()
            self.log(f"  {name}")
            getattr(self, name)(load)
            self.wait_for_recovery()
            load.wait_for_writes()
            self.counts[name] += 1
            self.outages[name].append(load.longest_write_gap(start_time))
            elapsed = time.monotonic() - start_time
            self.log(f"    recovered in {elapsed:.1f} s; longest write outage {self.outages[name][-1]:.2f} s")
        return load.stop_and_check()


class EtcdChaos(Chaos):
    """Runs on three etcd members, and injects faults into those too."""

    FAULTS = (
        *(name for name in Chaos.FAULTS if name not in ("lose_files", "fill_disk")),
        "kill_member",
        "kill_etcd_leader",
        "kill_etcd_leader_and_primary",
        "kill_etcd_majority",
        "pause_member",
    )

    def __init__(self, etcd: Etcd, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.etcd = etcd
        etcd.configure(self.cluster)

    def mount_disks(self) -> None:
        """Do nothing: the servers have no replicas."""

    def member_in_use(self) -> int:
        """Return the member that the primary is connected to."""
        url = self.primary().call("registry", "status")["etcd"]["endpoint"]
        return next(member.number for member in self.etcd.members if member.url == url)

    def etcd_leader(self) -> int:
        for member in self.etcd.members:
            (endpoint,) = json.loads(self.etcd.ctl("endpoint", "status", "-w", "json", member=member.number))
            if endpoint["Status"].get("leader") == endpoint["Status"]["header"]["member_id"]:
                return member.number
        return self.member_in_use()  # An election is in progress.

    def restart_member(self, member: int, load: Workload) -> None:
        self.etcd.kill(member)
        load.wait_for_writes(seconds=90)
        self.etcd.start(member)
        self.etcd.wait()

    def kill_member(self, load: Workload) -> None:
        self.restart_member(self.member_in_use(), load)

    def kill_etcd_leader(self, load: Workload) -> None:
        self.restart_member(self.etcd_leader(), load)

    def kill_etcd_leader_and_primary(self, load: Workload) -> None:
        node, member = self.primary(), self.etcd_leader()
        node.kill()
        self.restart_member(member, load)
        node.start()

    def kill_etcd_majority(self, load: Workload) -> None:
        members = self.random.sample((1, 2, 3), self.random.choice((2, 3)))
        self.etcd.kill(*members)
        time.sleep(self.random.uniform(0.5, 8))
        self.etcd.start(*members)
        self.etcd.wait()
        load.wait_for_writes(seconds=90)

    def pause_member(self, load: Workload) -> None:
        """Pause the member in use. The writes that it holds arrive late, after they were retried elsewhere."""
        pid = self.etcd.pids[self.member_in_use()]
        os.kill(pid, signal.SIGSTOP)
        try:
            time.sleep(self.random.uniform(2, 6))
            load.wait_for_writes(seconds=90)
        finally:
            os.kill(pid, signal.SIGCONT)
        self.etcd.wait()


def measure(options: argparse.Namespace, log: Log) -> dict[str, Any]:
    arguments = (options.nodes or options.servers, options.servers, options.seed, options.isolation, log)
    with ExitStack() as stack:
        on_etcd = options.engine == "etcd"
        chaos = EtcdChaos(stack.enter_context(running_etcd(3, ())), *arguments) if on_etcd else Chaos(*arguments)
        return run_rounds(chaos, options, log)


def run_rounds(chaos: Chaos, options: argparse.Namespace, log: Log) -> dict[str, Any]:
    """Inject rounds of faults until the time is over."""
    totals: Counter[str] = Counter()
    start_time, round_number = time.monotonic(), 0
    names = options.only.split(",") if options.only else list(chaos.FAULTS)
    try:
        chaos.mount_disks()
        if not chaos.mounted and "fill_disk" in names:
            log("cannot mount file systems: skipping full-disk faults")
        chaos.cluster.up()
        while time.monotonic() - start_time < options.minutes * 60 and (
            not options.rounds or round_number < options.rounds
        ):
            round_number += 1
            faults = names[:] if options.only else chaos.random.sample(names, min(FAULTS_PER_ROUND, len(names)))
            log(f"round {round_number}")
            result = chaos.run_round(faults, round_number)
            log(f"  checked: {result}")
            totals.update(result)
            for node in chaos.cluster:
                assert "Traceback (most recent call last)" not in node.log.read_text(), node.log
    except BaseException:
        print(f"seed {options.seed}; faults injected: {dict(chaos.counts)}", file=sys.stderr)
        if options.keep:
            shutil.copytree(
                chaos.cluster.folder, options.keep, dirs_exist_ok=True, ignore=shutil.ignore_patterns("run", "ballast")
            )
        chaos.cluster.show()
        raise
    finally:
        chaos.close()
    return {
        "schema": "covey/bench.registry_chaos/1",
        "engine": options.engine,
        "seed": options.seed,
        "nodes": options.nodes or options.servers,
        "servers": options.servers,
        "load": round(os.getloadavg()[0], 2),
        "faults": dict(chaos.counts),
        "longest_without_a_write": {name: round(max(values), 2) for name, values in chaos.outages.items()},
        "judged": dict(totals),
    }


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        description="Inject faults into registry servers under load and check linearizability."
    )
    parser.add_argument("--engine", choices=("embedded", "etcd"), default="embedded")
    parser.add_argument("--servers", type=int, choices=(3, 5), default=3, help="registry servers (default 3)")
    parser.add_argument("--nodes", type=int, default=0, help="nodes (default: as many as servers)")
    parser.add_argument("--minutes", type=float, default=5.0, help="duration; the last round is completed (default 5)")
    parser.add_argument("--rounds", type=int, default=0, help="maximum number of rounds")
    parser.add_argument(
        "--only",
        default="",
        help=f"faults to inject, in order: {', '.join(dict.fromkeys((*Chaos.FAULTS, *EtcdChaos.FAULTS)))}",
    )
    parser.add_argument("--seed", type=int, default=0, help="seed for the fault sequence (default: random)")
    parser.add_argument("--isolation", choices=("process", "inline"), default="process")
    parser.add_argument("--keep", default="", help="directory to save the nodes' files in on failure")
    parser.add_argument("--json", action="store_true", help="print JSON; progress goes to standard error")
    options = parser.parse_args(arguments)
    options.seed = options.seed or random.SystemRandom().randrange(1, 1_000_000)

    log = progress_log(options.json)

    log(f"seed {options.seed}")
    result = measure(options, log)
    if options.json:
        print(json.dumps(result))
        return
    print(f"faults: {result['faults']}")
    print(f"longest write outage in seconds, including recovery: {result['longest_without_a_write']}")
    print(f"responses checked and client errors: {result['judged']}")


if __name__ == "__main__":
    main()
