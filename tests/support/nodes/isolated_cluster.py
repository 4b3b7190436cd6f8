"""A cluster of three systemd hosts that reach no package index, and a workstation that reaches it through SSH.

The hosts are installed as the manual says, with the unit of `covey node install`. A power cut loses unsynced writes.
"""

import json
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil

from support.failover.site import NAMES
from support.ha import hosts as ha_hosts
from support.waiting import block_until

SPARE = "n4"
"""A host that is booted, but has no node until `install` is called for it."""

WAIT_SECONDS = 300

NODE_FILE = """\
node: {adapters: [eth0]}
cluster:
  name: prod
  servers: [n1, n2, n3]
  secret: {file: cluster.secret}
"""

BOOT_SCRIPT = """\
attach {directory}/$(hostname)/srv /srv
mount -t tmpfs tmpfs {directory}/workstation
mkdir /run/sshd
systemd-run --unit=sshd --property=Type=notify /usr/sbin/sshd -D -f {directory}/ssh/sshd_config
"""
"""Gives a host its own `/srv`, and hides the workstation's files from it."""

SSHD_CONFIG = """\
HostKey {directory}/host_key
AuthorizedKeysFile {directory}/user_key.pub
PasswordAuthentication no
StrictModes no
"""

SSH_CONFIG = """\
IdentityFile {directory}/user_key
UserKnownHostsFile {directory}/known_hosts
BatchMode yes
ServerAliveInterval 2
"""


def unavailable() -> str:
    """Return why the cluster cannot be built here, or ""."""
    if not (Path("/usr/sbin/sshd").exists() and shutil.which("ssh")):
        return "needs the Debian packages openssh-client and openssh-server"
    return ha_hosts.unavailable()


class Workstation:
    """The admin's machine. Commands run in `home`, and install only from the directory `wheels`."""

    def __init__(self, hosts: ha_hosts.Hosts) -> None:
        self._network = hosts.network
        self._ssh_config = hosts.directory / "ssh/ssh_config"
        self._tunnel: subprocess.Popen[Any] | None = None
        self.home = hosts.directory / "workstation"
        self.wheels = self.home / "wheels"
        self.wheels.mkdir(parents=True)
        (self.home / "node/run").mkdir(parents=True)
        self.environment = {
            "PATH": "/usr/bin:/bin",
            "LANG": "C.UTF-8",
            "HOME": str(self.home),
            "COVEY_STATE": str(self.home / "node"),
            "PIP_CONFIG_FILE": "/dev/null",
            "PIP_NO_INDEX": "1",
            "PIP_FIND_LINKS": str(self.wheels),
        }

    def install_uv(self) -> None:
        """Let uv build from now on, instead of pip."""
        (self.home / "bin").mkdir()
        (self.home / "bin/uv").symlink_to(Path(sys.executable).with_name("uv"))
        self.environment["PATH"] += f":{self.home}/bin"
        self.environment |= {"UV_OFFLINE": "1", "UV_FIND_LINKS": str(self.wheels)}

    def connect(self, name: str = "n1") -> None:
        """Forward a node's socket as the manual does, in place of the former one."""
        self.disconnect()
        socket = self.home / "node/run/bus.sock"
        socket.unlink(missing_ok=True)
        self._tunnel = self._network.client.start(
            *("ssh", "-F", str(self._ssh_config), "-N", "-o", "ExitOnForwardFailure=yes"),
            *("-L", f"{socket}:/var/lib/covey/run/bus.sock", f"root@{self._network.address(name)}"),
        )
        block_until(socket.exists, "the forwarded socket")

    def disconnect(self) -> None:
        if self._tunnel is not None:
            self._tunnel.kill()
            self._tunnel.wait()

    def start(self, arguments: str) -> subprocess.Popen[str]:
        """Start a covey command, in a session of its own. Its errors are part of its output."""
        command = ["env", f"--chdir={self.home}", str(Path(sys.executable).with_name("covey")), *shlex.split(arguments)]
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return self._network.client.start(*command, env=self.environment, **options)

    def attempt(self, arguments: str) -> tuple[int, str]:
        """Run a covey command, and return its exit code and output."""
        process = self.start(arguments)
        output, _ = process.communicate(timeout=WAIT_SECONDS + 60)
        return process.returncode, output

    def covey(self, arguments: str) -> str:
        """Run a covey command that must succeed, and return its output."""
        code, output = self.attempt(arguments)
        assert code == 0, f"`covey {arguments}` exited with {code}:\n{output}"
        return output

    def query(self, arguments: str) -> Any:
        """Return the data of a covey command's JSON output."""
        return json.loads(self.covey(f"{arguments} -o json"))["data"]


class IsolatedCluster:
    """`hosts[NAME]` runs scripts on a host, and `hosts` has the power switches. `members` names those with a node."""

    def __init__(self, hosts: ha_hosts.Hosts) -> None:
        self.hosts = hosts
        self.workstation = Workstation(hosts)
        self.members: list[str] = []

    def install(self, name: str) -> None:
        """Give a host the node file, the secret and the unit, and start its node without waiting for it."""
        configuration = self.hosts[name].directory / "etc-covey"
        shutil.copy(self.hosts.directory / "cluster.secret", configuration)
        (configuration / "node.yaml").write_text(NODE_FILE)
        self.hosts[name].run("covey node install /etc/covey/node.yaml --unit /etc/systemd/system/covey.service")
        self.hosts[name].run("systemctl enable --now --no-block covey")
        self.members.append(name)

    def wait_until_ready(self) -> None:
        """Wait until all members have started and are ready, and connect the workstation to n1."""
        for name in self.members:
            self.hosts[name].run("systemctl start covey")
        self.workstation.connect()
        for state in (f"members={len(self.members)}", "servers=3", "ready"):
            self.workstation.covey(f"cluster wait-for {state} --timeout {WAIT_SECONDS}s")

    def find_process(self, name: str, host_pid: int) -> psutil.Process | None:
        """Return the process that has an id on a host, whose ids differ from this machine's."""
        for pid in self.hosts[name].process_ids():
            try:
                status = Path(f"/proc/{pid}/status").read_text()
                (ids,) = (line.split() for line in status.splitlines() if line.startswith("NSpid:"))
                if int(ids[-1]) == host_pid:
                    return psutil.Process(pid)
            except OSError, psutil.NoSuchProcess:
                continue
        return None

    def find_daemon(self, name: str) -> psutil.Process | None:
        return self.find_process(name, int(self.hosts[name].run("systemctl show --value --property=MainPID covey")))

    def path(self, name: str, path: str) -> Path:
        """Return where this process reaches a file of a running host."""
        return Path(f"/proc/{self.hosts[name].pid}/root{path}")


@contextmanager
def isolated_cluster(logs: Path, requirements: Sequence[str] = (), boot_script: str = "") -> Iterator[IsolatedCluster]:
    """Yield a cluster that is ready, and at the end save the hosts' logs in `logs`.

    The workstation gets the wheels of each of the `requirements`, from this machine's index. `boot_script` runs on
    each host at each boot, before its node starts.
    """
    hosts = ha_hosts.Hosts(shared_data=False, names=(*NAMES, SPARE))
    try:
        cluster = IsolatedCluster(hosts)
        for requirement in requirements:  # They may exclude each other.
            download = ["download", "--quiet", "--only-binary=:all:", f"--dest={cluster.workstation.wheels}"]
            subprocess.run([sys.executable, "-m", "pip", *download, requirement], check=True)
        _create_ssh_files(hosts.directory / "ssh")
        hosts.create(early_script=BOOT_SCRIPT.format(directory=hosts.directory) + boot_script)
        hosts["n1"].run(f"covey cluster secret new {hosts.directory}/cluster.secret")
        for name in NAMES:
            cluster.install(name)
        cluster.wait_until_ready()
        yield cluster
    finally:
        hosts.save_logs(logs)
        hosts.close()


def _create_ssh_files(directory: Path) -> None:
    directory.mkdir()
    for key in ("host_key", "user_key"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / key], check=True)
    (directory / "known_hosts").write_text("* " + (directory / "host_key.pub").read_text())
    (directory / "sshd_config").write_text(SSHD_CONFIG.format(directory=directory))
    (directory / "ssh_config").write_text(SSH_CONFIG.format(directory=directory))
