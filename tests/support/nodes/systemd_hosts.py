"""Hosts for deployment tests: each has its own systemd, host name, machine id, system directories and network."""

import os
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil

from support import costs
from support.nodes.netns_cluster import ip

BOX = Path(__file__).with_name("systemd_box.sh")
PACKAGED_UNITS = Path("/lib/systemd/system")
BOOT_TIMEOUT_SECONDS = 120

INTERPRETER = Path(sys.executable).resolve()

ISOLATE = f"""\
mount --bind -o ro {INTERPRETER.parents[1]} /mnt
for empty in /opt /usr/local/bin /etc/systemd/system /lib/systemd/system /lib/systemd/system-generators; do
    mount -t tmpfs -o mode=755 tmpfs "$empty"
done
if [ -e {INTERPRETER} ]; then
    umount /mnt
else
    mkdir -p {INTERPRETER.parents[1]}
    mount --move /mnt {INTERPRETER.parents[1]}
fi
ln -s {INTERPRETER} /usr/local/bin/python3
mount -t tmpfs -o mode=755 tmpfs /mnt
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty /mnt
mount --move /mnt /dev
mount --bind -o ro /proc/sys /proc/sys
cat /proc/sys/kernel/random/uuid > /dev/.boot_id
mount --bind /dev/.boot_id /proc/sys/kernel/random/boot_id
umount -R /sys
mount -t sysfs -o ro sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
exec sh "$@"
"""
"""Hides this machine's units, devices and kernel settings, so that a host starts only what the test installs and cannot
change the machine. Each boot gets an id of its own, and this Python as its `python3`."""

TARGETS = ("sysinit", "basic", "shutdown", "multi-user", "network-online")

SETUP_UNIT = """\
[Unit]
DefaultDependencies=no
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -e {directory}/setup.sh
StandardOutput=append:{directory}/console
"""

SETUP_SCRIPT = """\
mount -t tmpfs -o mode=755 tmpfs /etc/systemd/system
hostname {name}
for file in hosts machine-id; do touch /etc/$file; mount --bind {directory}/$file /etc/$file; done
{boot_script}
touch {directory}/up
"""


@contextmanager
def control_groups(name: str) -> Iterator[list[Path]]:
    """Create control groups for one systemd, and remove them with all their descendants. Raises OSError."""
    root = Path("/sys/fs/cgroup")
    parents = [root / "systemd", root / "unified"] if (root / "unified").is_dir() else [root]
    groups = [parent / name for parent in parents]
    try:
        for group in groups:
            group.mkdir()
        with costs.counting(groups[-1]):
            yield groups
    finally:
        for group in groups:
            for directory, _, _ in os.walk(group, topdown=False):
                with suppress(FileNotFoundError):
                    Path(directory).rmdir()


class SystemdHost:
    """A systemd that is process 1 of its own namespaces. It can be powered off and booted again.

    The host is named after `directory`. `namespaces` are the options of nsenter(1) that select its network.
    `packaged_units` names the units of this machine that it gets, and `boot_script` runs on it at each boot.
    """

    def __init__(
        self,
        directory: Path,
        namespaces: Sequence[str],
        addresses: dict[str, str],
        packaged_units: Sequence[str] = (),
        boot_script: str = "",
    ) -> None:
        self.name, self.directory = directory.name, directory
        self.pid = 0
        """The id of the host's process 1 on this machine."""
        self.cgroup: Path | None = None
        """The version 2 control group that contains all processes of the host, while it is powered on."""
        self._namespaces = namespaces
        self._box: subprocess.Popen[bytes] | None = None
        self._cleanup = ExitStack()

        units = directory / "units"
        units.mkdir(parents=True)
        for target in TARGETS:
            (units / f"{target}.target").write_text("[Unit]\nDefaultDependencies=no\n")
        for unit in packaged_units:
            shutil.copy(PACKAGED_UNITS / unit, units)
        (units / "tester.service").write_text(SETUP_UNIT.format(directory=directory))
        script = SETUP_SCRIPT.format(name=self.name, directory=directory, boot_script=boot_script)
        (directory / "setup.sh").write_text(script)
        (directory / "machine-id").write_text(secrets.token_hex(16) + "\n")
        (directory / "hosts").write_text("".join(f"{address} {name}\n" for name, address in addresses.items()))

    @property
    def running(self) -> bool:
        return self._box is not None and self._box.poll() is None

    def boot(self) -> None:
        """Start systemd and wait for the boot script. Raises OSError if control groups cannot be created."""
        (self.directory / "up").unlink(missing_ok=True)
        # A cluster that this process keeps for later tests may have a host of the same name.
        groups = self._cleanup.enter_context(control_groups(f"cv{os.getpid()}{self.name}-{secrets.token_hex(4)}"))
        join_groups = "".join(f"echo $$ > {group}/cgroup.procs; " for group in groups)
        command = [
            *("setpriv", "--pdeathsig=KILL"),  # The host must not outlive a test process that is killed.
            *("sh", "-ec", join_groups + 'exec "$@"', "sh", "nsenter", *self._namespaces),
            *("unshare", "--mount", "--pid", "--fork", "--kill-child=KILL", "--mount-proc", "--cgroup", "--uts"),
            *("--ipc", "sh", "-ec", ISOLATE, "sh", str(BOX), f"{self.directory}/units", f"{self.directory}/mounted"),
        ]
        environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
        with (self.directory / "console").open("a") as console:
            self._box = subprocess.Popen(
                command, env=environment, stdin=subprocess.DEVNULL, stdout=console, stderr=console
            )
        deadline = time.monotonic() + BOOT_TIMEOUT_SECONDS
        while not (self.directory / "up").exists():
            assert self.running and time.monotonic() < deadline, (self.directory / "console").read_text()
            time.sleep(0.05)
        (systemd,) = psutil.Process(self._box.pid).children()
        self.pid, self.cgroup = systemd.pid, groups[-1]

    def power_off(self) -> None:
        """Kill the host's process 1, which ends all its other processes."""
        if self._box is not None and self.running:
            with suppress(psutil.NoSuchProcess):
                for systemd in psutil.Process(self._box.pid).children():
                    systemd.kill()
            self._box.wait(60)
        self.cgroup = None
        self._cleanup.close()

    def run(self, script: str, timeout: float = 300) -> str:
        """Run a shell script on the host and return its output. It must succeed."""
        command = ["nsenter", f"--target={self.pid}", "--all", "sh", "-ec", script]
        environment = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}
        result = subprocess.run(
            command,
            env=environment,
            input="",
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
            start_new_session=True,
        )
        assert result.returncode == 0, f"`{script}` failed on {self.name}:\n{result.stdout}{result.stderr}"
        return result.stdout

    def process_ids(self) -> list[int]:
        """Return the ids on this machine of all processes that the host's systemd has started, and their children."""
        pids: list[int] = []
        if cgroup := self.cgroup:
            for directory, _, _ in os.walk(cgroup):
                with suppress(OSError):  # systemd has removed the group meanwhile.
                    pids.extend(map(int, Path(directory, "cgroup.procs").read_bytes().split()))
        return pids


@contextmanager
def systemd_hosts(directory: Path, names: Sequence[str]) -> Iterator[dict[str, int]]:
    """Boot hosts at 10.0.0.1/24 and following, on a bridge of their own. Yield the pid of each one's systemd."""
    addresses = {name: f"10.0.0.{number}" for number, name in enumerate(names, 1)}
    with ExitStack() as stack:
        pids = {}
        for name, namespace in stack.enter_context(bridged_namespaces(addresses)).items():
            host = SystemdHost(directory / name, [f"--net=/run/netns/{namespace}"], addresses)
            stack.callback(host.power_off)
            host.boot()
            pids[name] = host.pid
        yield pids


@contextmanager
def bridged_namespaces(addresses: dict[str, str]) -> Iterator[dict[str, str]]:
    """Create a network namespace for each host, with its address on a common bridge. Yield their names by host."""
    with ExitStack() as stack:
        switch = _add_namespace(stack, "switch")
        ip("-n", switch, "link", "add", "br0", "up", "type", "bridge")
        namespaces = {}
        for name, address in addresses.items():
            namespace = namespaces[name] = _add_namespace(stack, name)
            ip("-n", switch, "link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", namespace)
            ip("-n", switch, "link", "set", name, "master", "br0", "up")
            ip("-n", namespace, "address", "add", f"{address}/24", "dev", "eth0")
            for device in ("lo", "eth0"):
                ip("-n", namespace, "link", "set", device, "up")
        yield namespaces


def _add_namespace(stack: ExitStack, name: str) -> str:
    namespace = f"cv{os.getpid()}{name}"
    ip("netns", "add", namespace)
    stack.callback(ip, "netns", "del", namespace)
    return namespace
