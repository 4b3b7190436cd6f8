"""Shells on hosts with a real systemd, as the fixtures `systemd_shell` and `two_hosts`."""

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from covey import testing

from support.daemon_logs import following
from support.failover.site import unavailable
from support.nodes.systemd_hosts import PACKAGED_UNITS, systemd_hosts

NODE_FILE = """\
node: {{name: n1, state_dir: /run/covey, adapters: [127.1.0.1/16]}}
security: {{mode: open}}
isolation: {isolation}
"""


class SystemdShell:
    """Runs scripts in the namespaces of a systemd. They start in `directory` and have the command `covey`."""

    def __init__(self, systemd_pid: int, directory: Path) -> None:
        self.systemd_pid = systemd_pid
        self.directory = directory
        self.state = Path(f"/proc/{systemd_pid}/root/run/covey")
        """The state directory of the host's node, as this process reaches it."""

    def run(self, script: str) -> str:
        """Run a script that must succeed, and return its output."""
        result = self._execute(script)
        assert result.returncode == 0, f"{script}: {result.stdout}{result.stderr}"
        return result.stdout.strip()

    def succeeds(self, script: str) -> bool:
        return self._execute(script).returncode == 0

    def covey(self, line: str) -> str:
        """Run a command that only calls the node, and must succeed. It is forked outside the host, which is cheaper."""
        answer = testing.run_covey(shlex.split(line), {**os.environ, "COVEY_STATE": str(self.state)}, 120)
        assert answer.code == 0, f"covey {line}: {answer}"
        return answer.out.strip()

    def show(self, unit: str, name: str) -> str:
        """Return a property of a unit."""
        return self.run(f"systemctl show --value --property={name} {unit}")

    def add_units(self, units: dict[str, str]) -> None:
        """Install unit files and drop-ins, given by their paths relative to the unit directory."""
        for name, text in units.items():
            path = Path(f"/proc/{self.systemd_pid}/root/run/systemd/system", name)
            path.parent.mkdir(exist_ok=True)
            path.write_text(text)
        self.run("systemctl daemon-reload")

    def start_journal(self) -> None:
        """Start journald, with a volatile journal."""
        names = ("systemd-journald.service", "systemd-journald.socket")
        self.add_units({name: (PACKAGED_UNITS / name).read_text() for name in names})
        self.run("systemctl start systemd-journald")

    def start_node(self, isolation: str = "inline", service_settings: str = "") -> None:
        """Install and start `covey.service`, form a cluster of one node, and wait until it is ready."""
        (self.directory / "n1.yaml").write_text(NODE_FILE.format(isolation=isolation))
        self.run("covey node install n1.yaml --unit /run/systemd/system/covey.service")
        self.add_units({"covey.service.d/test.conf": f"[Service]\n{service_settings}\n"})
        self.run("systemctl start covey")
        self.covey("cluster define test --timeout 90s")
        self.covey("cluster wait-for ready")

    def _execute(self, script: str) -> subprocess.CompletedProcess[str]:
        prelude = f"cd {self.directory}; export COVEY_STATE=/run/covey; "
        prelude += f'covey() {{ {sys.executable} -m covey.cli "$@"; }}; '
        command = ["nsenter", f"--target={self.systemd_pid}", "--all", "sh", "-ec", prelude + script]
        return subprocess.run(command, check=False, capture_output=True, text=True, timeout=120)


@contextmanager
def booted(directory: Path, *names: str) -> Iterator[list[int]]:
    """Yield the pid of each host's systemd, or skip the test. At the end, check the logs of the hosts' nodes."""
    if unavailable() or not shutil.which("systemctl"):
        pytest.skip(unavailable() or "needs systemd")
    with ExitStack() as stack:
        try:
            pids = stack.enter_context(systemd_hosts(directory, names))
        except OSError as error:
            pytest.skip(f"no systemd can be booted here: {error}")
        for pid in pids.values():
            stack.enter_context(following(SystemdShell(pid, directory).state, "node.log"))
        yield list(pids.values())


@pytest.fixture
def systemd_shell(tmp_path: Path) -> Iterator[SystemdShell]:
    with booted(tmp_path, "n1") as (pid,):
        yield SystemdShell(pid, tmp_path)


@contextmanager
def clustered(directory: Path, count: int, isolation: str) -> Iterator[list[SystemdShell]]:
    """Yield hosts whose nodes form a cluster."""
    names = [f"n{number}" for number in range(1, count + 1)]
    with booted(directory, *names) as pids:
        hosts = [SystemdShell(pid, directory / name) for name, pid in zip(names, pids, strict=True)]
        for host in hosts:
            host.run("covey --state /run/covey node init node.yaml --adapter eth0")
            host.run(f"sed -i /^isolation:/d node.yaml; echo 'isolation: {isolation}' >> node.yaml")
            host.run("covey node install node.yaml --unit /run/systemd/system/covey.service")
            host.run("systemctl daemon-reload; systemctl start covey")
        first, *others = hosts
        first.covey("cluster define test --wait --timeout 90s")
        for number, host in enumerate(others, 2):
            first.covey(f"node define 10.0.0.{number} --wait --timeout 90s --token {host.covey('node prepare')}")
        first.covey("cluster wait-for ready")
        yield hosts


@pytest.fixture
def two_hosts(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[list[SystemdShell]]:
    """Two hosts whose nodes form a cluster. An indirect parameter sets their isolation."""
    with clustered(tmp_path, 2, getattr(request, "param", "process")) as hosts:
        yield hosts
