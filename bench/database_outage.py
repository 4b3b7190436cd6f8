"""The longest gap between commits when a replicated PostgreSQL database loses a part: covey and Patroni.

Needs root, and Debian's postgresql, patroni, python3-etcd and etcd-server. Three hosts and the client are network
namespaces on one bridge. The client tries to commit a row on each host every 20 ms, so no system needs an address.
Patroni runs in synchronous mode with an etcd member on each host, with its default timers or its fastest documented.
"""

import argparse
import asyncio
import json
import os
import random
import shutil
import signal
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

import covey
from support.failover.site import NAMES, Network, can_create_namespaces
from support.postgresql import PROGRAMS
from support.waiting import block_until

EVENTS = ("primary_lost", "crash", "switchover", "replica_lost")
HBA = ["local all all peer", "host all all 192.0.2.0/24 trust", "host replication replicator 192.0.2.0/24 trust"]
AS_POSTGRES = ("setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups")

WRITER = """
import itertools, os, sys, threading, time, psycopg
numbers = itertools.count()
def write(name, address):
    notices = []
    while True:
        try:
            with psycopg.connect(host=address, user="postgres", autocommit=True, tcp_user_timeout=1000,
                                 keepalives_idle=1, keepalives_interval=1) as link:
                link.add_notice_handler(notices.append)  # "committed locally" is no acknowledgement
                while True:
                    time.sleep(0.02)
                    notices.clear()
                    if link.pgconn.parameter_status(b"in_hot_standby") == b"on":
                        link.execute("SELECT 1")
                        continue
                    link.execute("INSERT INTO rows VALUES (%s)", [number := next(numbers)])
                    if not notices:
                        os.write(1, f"{time.monotonic()} {name} {number}\\n".encode())
        except psycopg.Error:
            time.sleep(0.05)
for host in sys.argv[1:]:
    threading.Thread(target=write, args=host.split("=")).start()
"""


class Site(Network):
    """Adds the writer. `commits` has the time, host and row of each acknowledged commit."""

    def __init__(self) -> None:
        super().__init__({"eth0": "192.0.2"})
        self.directory.chmod(0o755)
        self.commits: list[tuple[float, str, int]] = []
        for name, host in self.hosts.items():
            host.run(f"install -d -o postgres -g postgres /run/postgresql {self.data(name).parent}")
        hosts = [f"{name}={self.address(name)}" for name in NAMES]
        self._writer = self.client.start(sys.executable, "-c", WRITER, *hosts, stdout=subprocess.PIPE, text=True)
        threading.Thread(target=self._listen, daemon=True).start()

    def _listen(self) -> None:
        assert self._writer.stdout is not None
        for line in self._writer.stdout:
            at, name, row = line.split()
            self.commits.append((float(at), name, int(row)))

    def data(self, name: str) -> Path:
        return self.directory / f"{name}-postgresql" / "data"

    def sql(self, name: str, statement: str) -> list[str]:
        """Return the lines of a result, or none if the statement fails."""
        psql = self.client.enter(f"{PROGRAMS}/psql", "-XAt", "-h", self.address(name), "-U", "postgres", "-c")
        return subprocess.run([*psql, statement], capture_output=True, text=True, check=False).stdout.splitlines()

    def primary(self) -> str:
        """Wait for new commits, and return their host."""
        count = len(self.commits)
        block_until(lambda: len(self.commits) > count + 2, "commits", 120)
        return self.commits[-1][1]

    def power_off(self, name: str) -> None:
        self.connect(name, False)
        self.hosts[name].kill_everything()
        self.data(name).joinpath("postmaster.pid").unlink(missing_ok=True)  # Its process may remain as a zombie.
        self.hosts[name].run("rm -f /run/postgresql/.s.*")

    def crash(self, name: str) -> None:
        os.kill(int(self.data(name).joinpath("postmaster.pid").read_text().split()[0]), signal.SIGKILL)

    def outage(self, cause: Callable[[], object]) -> float:
        """Return the longest gap between commits, from an event until three seconds after they have resumed."""
        first = len(self.commits) - 1
        cause()
        time.sleep(0.5)
        self.primary()
        time.sleep(3)
        self.primary()
        return max(later[0] - earlier[0] for earlier, later in pairwise(self.commits[first:]))

    def count_lost_rows(self) -> int:
        acknowledged = {str(row) for _, _, row in self.commits}
        return len(acknowledged.difference(self.sql(self.primary(), "SELECT number FROM rows")))


class Covey:
    """One replicated service with the default timers."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self._daemons: dict[str, subprocess.Popen[Any]] = {}
        self._run("cluster", "secret", "new", str(site.directory / "secret"))
        (site.directory / "password").touch(0o600)
        (site.directory / "password").write_text("benchmark")
        data = site.data("n1")
        site.hosts["n1"].run(f"cd /; {' '.join(AS_POSTGRES)} {PROGRAMS}/initdb --data-checksums {data}")
        (data / "pg_hba.conf").write_text("\n".join([*HBA, ""]))
        for name in NAMES:
            instance = {"data": str(site.data(name)), "listen_addresses": "*"}
            node = {
                "node": {"name": name, "state_dir": name, "identity": "generated", "adapters": ["eth0"]},
                "cluster": {"name": "db", "servers": list(map(site.address, NAMES)), "secret": {"file": "secret"}},
                "controllers": {
                    "postgresql": {
                        "options": {"instances": {"main": instance | {"replication_password": {"file": "password"}}}}
                    }
                },
            }
            (site.directory / f"{name}.yaml").write_text(json.dumps(node))
        self._start_daemons()
        block_until((site.directory / "n1/run/bus.sock").exists, "the daemon")
        self._run("--state", str(site.directory / "n1"), "cluster", "wait-for", "ready", "--timeout", "100s")
        # With the default window, the crashes of different rounds would add up and move the service.
        service = {"replicated": {"class": "PostgresqlInstance", "key": "main"}, "failure_window": "10s"}
        self._call("n1", "dcm", "cluster_apply", text=json.dumps({"covey": 1, "failover": {"db": service}}))

    def switch_over(self, old: str, new: str) -> None:
        self._call(old, "failover", "move", name="db", to=new)

    def synchronous_replica(self, primary: str) -> str:
        return random.choice([name for name in NAMES if name != primary])

    def recover(self) -> None:
        self._start_daemons()
        block_until(self._is_redundant, "three copies and three registry servers", 180)

    def _is_redundant(self) -> bool:
        time.sleep(0.5)
        try:
            instances = self._call("n1", "failover", "why", name="db")["instances"]
            servers = sorted(server["state"] for server in self._call("n1", "registry", "status")["servers"])
        except covey.CoveyError:
            return False
        return sum(each["in_sync"] is True for each in instances) == 3 and servers == ["follower"] * 2 + ["primary"]

    def _start_daemons(self) -> None:
        for name, host in self.site.hosts.items():
            if name not in self._daemons or self._daemons[name].poll() is not None:
                self.site.connect(name, True)
                file = str(self.site.directory / f"{name}.yaml")
                self._daemons[name] = host.start(sys.executable, "-P", "-m", "covey.cli", "node", "start", file)

    def _run(self, *words: str) -> None:
        self.site.hosts["n1"].run(" ".join([sys.executable, "-P", "-m", "covey.cli", *words]))

    def _call(self, node: str, service: str, method: str, /, **arguments: Any) -> Any:
        async def call() -> Any:
            async with covey.connect(self.site.directory / node) as bus:
                return await bus.call(service, method, arguments, timeout=60)

        return asyncio.run(call())


class Patroni:
    """Patroni in synchronous mode, with one etcd member on each host."""

    def __init__(self, site: Site, **timers: int) -> None:
        self.site = site
        self._daemons: dict[str, subprocess.Popen[Any]] = {}
        shared = {"synchronous_mode": True, "postgresql": {"use_pg_rewind": True}, **timers}
        for name in NAMES:
            address = site.address(name)
            settings = {
                "scope": "db",
                "name": name,
                "restapi": {"listen": f"{address}:8008", "connect_address": f"{address}:8008"},
                "etcd3": {"hosts": [f"{site.address(other)}:2379" for other in (name, *sorted({*NAMES} - {name}))]},
                "bootstrap": {"dcs": shared, "initdb": ["data-checksums"]},
                "watchdog": {"mode": "off"},
                "postgresql": {
                    "listen": f"{address}:5432",
                    "connect_address": f"{address}:5432",
                    "data_dir": str(site.data(name)),
                    "bin_dir": str(PROGRAMS),
                    "pgpass": str(site.data(name).with_name("pgpass")),
                    "pg_hba": HBA,
                    "authentication": {
                        "superuser": {"username": "postgres"},
                        "replication": {"username": "replicator"},
                    },
                },
            }
            (site.directory / f"{name}.yaml").write_text(json.dumps(settings))

    def switch_over(self, old: str, new: str) -> None:
        options = f"--master {old} --candidate {new} --force"
        self.site.client.run(f"patronictl -c {self.site.directory}/{old}.yaml switchover {options}")

    def synchronous_replica(self, primary: str) -> str:
        return self.site.sql(primary, "SELECT application_name FROM pg_stat_replication WHERE sync_state = 'sync'")[0]

    def recover(self) -> None:
        members = ",".join(f"{name}=http://{self.site.address(name)}:2380" for name in NAMES)
        for name, host in self.site.hosts.items():
            if name not in self._daemons or self._daemons[name].poll() is not None:
                self.site.connect(name, True)
                url = f"http://{self.site.address(name)}"
                host.start(
                    *("etcd", "--name", name, "--data-dir", f"{self.site.directory}/{name}.etcd"),
                    *("--listen-client-urls", f"{url}:2379", "--advertise-client-urls", f"{url}:2379"),
                    *("--listen-peer-urls", f"{url}:2380", "--initial-advertise-peer-urls", f"{url}:2380"),
                    *("--initial-cluster", members),
                )
                file = str(self.site.directory / f"{name}.yaml")
                self._daemons[name] = host.start(*AS_POSTGRES, "patroni", file, cwd="/", env={"PATH": os.defpath})
        block_until(self._is_redundant, "a leader, a synchronous standby and a replica", 180)

    def _is_redundant(self) -> bool:
        time.sleep(1)
        command = self.site.client.enter("patronictl", "-c", f"{self.site.directory}/n1.yaml", "list", "-f", "json")
        result = subprocess.run(command, capture_output=True, check=False)
        members = json.loads(result.stdout) if result.returncode == 0 else []
        roles = {member["Role"]: member["Member"] for member in members if member["State"] == "running"}
        if roles.keys() != {"Leader", "Sync Standby", "Replica"}:
            return False
        states = self.site.sql(roles["Leader"], "SELECT state, sync_state FROM pg_stat_replication ORDER BY 2")
        return states == ["streaming|async", "streaming|sync"]


SYSTEMS: dict[str, tuple[str, Callable[[Site], Covey | Patroni]]] = {
    "covey": (f"{PROGRAMS}/postgres", Covey),
    "patroni": ("patroni", Patroni),
    "patroni-fastest": ("patroni", partial(Patroni, ttl=20, loop_wait=1, retry_timeout=3)),
}
"""The program that each system needs, and how to set it up."""


def measure(create_system: Callable[[Site], Covey | Patroni], events: list[str]) -> dict[str, Any]:
    """Return the outages in seconds for each kind of event, and the number of acknowledged rows that were lost."""
    outages: dict[str, list[float]] = {}
    with closing(Site()) as site:
        try:
            system = create_system(site)
            system.recover()
            for name in NAMES:
                site.sql(name, "CREATE TABLE rows (number int)")
            for event in events:
                time.sleep(random.uniform(2, 4))  # The event must not be in step with the heartbeats.
                primary = site.primary()
                replica = system.synchronous_replica(primary)
                causes = {
                    "primary_lost": partial(site.power_off, primary),
                    "crash": partial(site.crash, primary),
                    "switchover": partial(system.switch_over, primary, replica),
                    "replica_lost": partial(site.power_off, replica),
                }
                outages.setdefault(event, []).append(round(site.outage(causes[event]), 2))
                system.recover()
            return {"outages": outages, "lost_rows": site.count_lost_rows()}
        except BaseException:
            site.show()
            raise


def main() -> None:
    """Measure the chosen systems, one after another."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--systems", default=",".join(SYSTEMS), help="default: %(default)s")
    parser.add_argument("--events", default=",".join(EVENTS), help="default: %(default)s")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    if not can_create_namespaces():
        parser.exit(1, "this benchmark needs root and namespaces\n")
    results: dict[str, Any] = {}
    for name in arguments.systems.split(","):
        program, create_system = SYSTEMS[name]
        if not shutil.which(program):
            print(f"{name}: not measured: it is not installed", file=sys.stderr)
            continue
        results[name] = result = measure(create_system, arguments.events.split(",") * arguments.rounds)
        if not arguments.json:
            print(f"{name}: {result['lost_rows']} rows lost")
            for event, gaps in result["outages"].items():
                print(f"  {event}: {statistics.median(gaps):.2f} s ({min(gaps)} to {max(gaps)})", flush=True)
    if arguments.json:
        print(json.dumps(results))


if __name__ == "__main__":
    main()
