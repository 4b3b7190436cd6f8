"""The set-up of examples/failover-postgresql on three hosts, with a client and the checker."""

import asyncio
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import covey
import yaml

from support.failover.site import NAMES

from .checker import Checker, Parts
from .client import CREATE_TABLE, Client, Write
from .hosts import SERVICE_INTERFACE, SUBNETS, Hosts
from .power import PowerSwitches

EXAMPLE = Path(__file__).parents[3] / "examples" / "failover-postgresql"
SERVICE = "db"

WAIT_TIMEOUT_SECONDS = 420
"""The longest legitimate wait is for a hung database: several checks and then its stop run into their deadlines."""

CREATE_DATABASE = f"""\
pg_createcluster 15 main --start-conf=manual --locale=C.UTF-8 -o listen_addresses='*' -- --no-sync
echo 'host all postgres {SUBNETS[SERVICE_INTERFACE]}.0/24 trust' >> /etc/postgresql/15/main/pg_hba.conf
echo '{CREATE_TABLE}' | setpriv --reuid=postgres --regid=postgres --init-groups \\
    /usr/lib/postgresql/15/bin/postgres --single -D /etc/postgresql/15/main postgres
"""

INSTALL_COVEY = """\
covey node install /etc/covey/node.yaml --unit /etc/systemd/system/covey.service
systemctl enable --now --no-block covey
"""

USE_LOGIN_SESSIONS = """\
mount --bind /dev/null /sbin/runuser
touch /lib/systemd/system/dbus.service  # systemd-logind.service has this file as a condition.
systemctl start systemd-logind
"""
"""Without runuser, the pgsql agent uses su, and pam_systemd then moves the postmaster into a login session."""


@dataclass(frozen=True)
class Variant:
    """A way to run the database."""

    name: str
    cluster_file: str
    boot_script: str = ""
    nodes: tuple[str, ...] = NAMES
    lease_seconds: int | None = None


UNIT = Variant("unit", "cluster.yaml")
AGENT = Variant("agent", "cluster-agent.yaml")
AGENT_WITH_SU = Variant("su", "cluster-agent.yaml", USE_LOGIN_SESSIONS)


class DatabaseCluster:
    """Call `start` to build it, and `close` in any case. With `fencing`, the service gets a fence command."""

    client: Client
    checker: Checker
    shared_data = True
    wait_timeout_seconds = WAIT_TIMEOUT_SECONDS

    def __init__(self, variant: Variant, fencing: bool = False) -> None:
        self.variant, self.fencing = variant, fencing
        self.nodes = variant.nodes
        self.events: list[str] = []
        self._cleanup = ExitStack()
        self.hosts = Hosts(self.shared_data)
        self._cleanup.callback(self.hosts.close)
        self.switches = PowerSwitches(self.hosts, self.log)
        self._cleanup.callback(self.switches.close)

    def start(self) -> None:
        self.hosts.create(self.boot_script())
        self.copy_example()
        with ThreadPoolExecutor() as pool:
            jobs = [pool.submit(self.hosts[name].run, INSTALL_COVEY) for name in NAMES]
            self.create_database()
            for job in jobs:
                job.result()
        for name in NAMES:
            self.switches.power_on(name)
            self.hosts[name].run("systemctl start covey || { journalctl -n 20 -u covey; false; }")
        self._wait(self._has_three_voters, "three registry servers")
        self.define_service(self.variant)
        self.client = self.create_client()
        self._cleanup.callback(self.client.close)
        self._wait(lambda: self.client.writes, "the first write")
        if self.variant is AGENT_WITH_SU:
            pid = self.hosts.database_processes(self.owner)[0].pid
            assert "/session-" in Path(f"/proc/{pid}/cgroup").read_text(), "needs the Debian package libpam-systemd"
        self.checker = Checker(self.client, self.service_parts(), self.read_state)
        self._cleanup.callback(self.checker.close)
        self.wait_until_settled()

    def close(self) -> None:
        self._cleanup.close()

    def boot_script(self) -> str:
        return self.variant.boot_script

    def create_database(self) -> None:
        self.hosts["n1"].run(CREATE_DATABASE)

    def create_client(self) -> Client:
        return Client(self.hosts.network.client)

    def check_data(self) -> None:
        self.wait(self.checker.check_rows, "the list of rows")  # A late effect of the fault can still interrupt it.

    def extend_cluster_file(self, content: dict[str, Any]) -> None:
        """Add what the example's cluster file lacks for fencing."""
        content["failover"][SERVICE]["fence"] = [str(self.switches.command), "{node}"]

    def service_parts(self) -> dict[str, Parts]:
        return {SERVICE: {"the address": self.hosts.has_address, "PostgreSQL": self.hosts.database_processes}}

    @property
    def cluster_file(self) -> Path:
        return self.hosts["n1"].directory / "etc-covey" / self.variant.cluster_file

    def copy_example(self) -> None:
        self.hosts["n1"].run("covey cluster secret new /etc/covey/cluster.secret")
        secret = self.hosts["n1"].directory / "etc-covey" / "cluster.secret"
        for name in NAMES:
            configuration = self.hosts[name].directory / "etc-covey"
            shutil.copytree(EXAMPLE, configuration, dirs_exist_ok=True)
            if name != "n1":
                shutil.copy(secret, configuration)

    def define_service(self, variant: Variant) -> None:
        """Apply the example's cluster file, which is unchanged unless the cluster has fencing or its own lease."""
        self.variant = variant
        content = yaml.safe_load(self.cluster_file.read_text())
        if self.fencing:
            self.extend_cluster_file(content)
        elif "replicated" not in content["failover"][SERVICE]:
            content["failover"][SERVICE]["fence"] = "none"
        if variant.lease_seconds:
            content["failover"][SERVICE]["lease"] = f"{variant.lease_seconds}s"
        self.cluster_file.write_text(yaml.safe_dump(content))
        self.run_covey("n1", "cluster wait-for ready --timeout 5m")
        self.run_covey("n1", f"cluster apply /etc/covey/{variant.cluster_file}")

    def log(self, event: str) -> None:
        self.events.append(f"{time.strftime('%T')} {event}")

    def save_logs(self, destination: Path) -> None:
        """Write the logs of the hosts and of the test, and what each node says about the service."""
        self.hosts.save_logs(destination)
        explanations = [f"{name}: {self.call(name, 'failover', 'why', name=SERVICE)}" for name in NAMES]
        (destination / "events.txt").write_text("\n".join([*self.events, *explanations, ""]))

    def run_covey(self, name: str, arguments: str) -> str:
        """Run a command as an operator on a host would. It must succeed."""
        self.log(f"{name}: covey {arguments}")
        return self.hosts[name].run(f"covey {arguments}", self.wait_timeout_seconds)

    def call(self, node: str, service: str, method: str, /, **arguments: Any) -> Any:
        """Call a method on a node's bus, which is much cheaper than a command. Return None if the call fails."""

        async def call() -> Any:
            async with asyncio.timeout(5), covey.connect(self.hosts.state_directory(node)) as bus:
                return await bus.call(service, method, arguments)

        try:
            return asyncio.run(call())
        except covey.CoveyError, TimeoutError:
            return None

    def read_state(self, name: str) -> str:
        """Return the service's state in `covey failover ls` on a node, or "" if the node does not answer."""
        rows = self.call(name, "failover", "ls") or []
        return next((row["state"] for row in rows if row["name"] == SERVICE), "")

    @property
    def owner(self) -> str:
        """The host that has acknowledged the latest write."""
        return self.client.writes[-1].host

    def wait(self, condition: Callable[[], object], description: str) -> None:
        """Wait for a condition, but fail as soon as the checker has found a violation."""
        self._wait(lambda: self.checker.assert_no_violations() or condition(), description)

    def wait_for_write(self, condition: Callable[[Write], bool], description: str) -> None:
        """Wait until the client's latest write is a new one that meets a condition."""
        previous = self.client.writes[-1]
        self.wait(lambda: (write := self.client.writes[-1]) is not previous and condition(write), description)

    def wait_for_takeover(self, old_owner: str) -> None:
        self.wait_for_write(lambda write: write.host != old_owner, f"a host to take over from {old_owner}")

    def wait_until_settled(self) -> None:
        """Wait until the client can write, the other hosts could take over, and all registry servers vote."""

        def is_settled() -> bool:
            row = self.call(self.owner, "failover", "why", name=SERVICE)
            if row is None or (row["state"], row["node"]) != ("running", self.owner):
                return False
            standbys = [line for line in row["explanation"] if line.endswith("can take it over.")]
            return len(standbys) == len(self.nodes) - 1 and self._has_three_voters()

        self.wait(is_settled, "a running service with its standbys")
        self.wait_for_write(lambda _: True, "a write")

    def _has_three_voters(self) -> bool:
        status = self.call("n1", "registry", "status") or {"servers": []}
        return sorted(server["state"] for server in status["servers"]) == ["follower", "follower", "primary"]

    def _wait(self, condition: Callable[[], object], description: str) -> None:
        self.log(f"waiting for {description}")
        deadline = time.monotonic() + self.wait_timeout_seconds
        while not condition():
            assert time.monotonic() < deadline, f"timed out waiting for {description}"
            time.sleep(0.25)
