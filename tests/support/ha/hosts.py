"""Three Debian-like hosts, each with systemd, a state disk, two interfaces, and shared or own data for PostgreSQL."""

import fcntl
import os
import shutil
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil

from support.failover.site import ADDRESS, NAMES, Network, can_create_namespaces
from support.nodes.systemd_hosts import PACKAGED_UNITS, SystemdHost, control_groups

CLUSTER_INTERFACE, SERVICE_INTERFACE = "eth0", "eth1"
SUBNETS = {CLUSTER_INTERFACE: "198.51.100", SERVICE_INTERFACE: "192.0.2"}
POSTGRESQL_PROGRAMS = Path("/usr/lib/postgresql/15/bin")

FILES_BY_PACKAGE = {
    "dbus": PACKAGED_UNITS / "dbus.service",
    "e2fsprogs": Path("/sbin/mkfs.ext4"),
    "iproute2": Path("/bin/ip"),
    "nftables": Path("/usr/sbin/nft"),
    "postgresql-15": POSTGRESQL_PROGRAMS / "postgres",
    "resource-agents": Path("/usr/lib/ocf/resource.d/heartbeat/pgsql"),
    "systemd": PACKAGED_UNITS / "systemd-logind.service",
}

LOOP_MAJOR = 7
EXT4_IOC_SHUTDOWN, WITHOUT_FLUSH = 0x8004587D, struct.pack("I", 2)

UNITS = (
    *("dbus.service", "dbus.socket", "systemd-logind.service", "user.slice"),
    *("systemd-journald.service", "systemd-journald.socket", "systemd-journald-dev-log.socket"),
    *("poweroff.target", "systemd-poweroff.service", "shutdown.target", "umount.target", "final.target"),
    *("postgresql.service", "postgresql@.service", "resource-agents-deps.target"),
)

BOOT_SCRIPT = """\
attach() {{ mkdir -p "$1" "$2"; mount --bind "$1" "$2"; }}
attach {host}/state /var/lib/covey
attach {host}/log /var/log
attach {host}/etc-covey /etc/covey
attach {host}/etc-systemd /etc/systemd/system
attach {database}/data /var/lib/postgresql
attach {database}/config /etc/postgresql
install -d /var/log/journal /run/resource-agents
systemd-tmpfiles --create postgresql-common.conf
ln -s {covey} /usr/local/bin/covey
ln -s /run /var/run
systemctl daemon-reload
systemctl start systemd-journald dbus.socket dbus
journalctl --flush
systemctl log-target journal
{early_script}
systemctl start --no-block multi-user.target
"""


def unavailable() -> str:
    """Return why the hosts cannot be built here, or ""."""
    if not can_create_namespaces():
        return "needs root and namespaces"
    if missing := [package for package, file in FILES_BY_PACKAGE.items() if not file.exists()]:
        return f"needs the Debian packages {', '.join(missing)}"
    if not Path("/dev/loop-control").exists():
        return "needs loop devices"
    try:
        with control_groups(f"cv{psutil.Process().pid}probe") as groups:
            return "" if (groups[-1] / "cgroup.kill").exists() else "needs cgroup.kill (Linux 5.14)"
    except OSError as error:
        return f"needs control groups: {error}"


class Hosts:
    """The hosts, their network and their power switches. `close` removes everything."""

    def __init__(self, shared_data: bool = True, names: Sequence[str] = NAMES) -> None:
        self._shared_data = shared_data
        self._disks = ("state",) if shared_data else ("state", "data")
        self._cleanup = ExitStack()
        self._power_lock = threading.Lock()
        self.network = Network(SUBNETS, names)
        self._cleanup.callback(self.network.close)
        self.directory = self.network.directory
        self.image_directory = "."
        """Where each host's disk images are, in its own mount namespace and relative to its directory."""
        self._hosts: dict[str, SystemdHost] = {}

    def __getitem__(self, name: str) -> SystemdHost:
        return self._hosts[name]

    def create(self, boot_script: str = "", early_script: str = "") -> None:
        """Format the disks and boot the hosts. Both scripts run at each boot, the early one before any node starts."""
        addresses = {name: self.network.address(name) for name in self.network.hosts}
        covey = Path(sys.executable).with_name("covey")
        for name, namespaces in self.network.hosts.items():
            directory = self.directory / name
            database = self.directory / "shared" if self._shared_data else directory
            script = BOOT_SCRIPT.format(host=directory, database=database, covey=covey, early_script=early_script)
            options = [f"--target={namespaces.pid}", "--net", "--mount"]
            self._hosts[name] = SystemdHost(directory, options, addresses, UNITS, script + boot_script)
            self._cleanup.callback(self._hosts[name].power_off)
            # Only the host's own mount namespace has this mount, so the loop device is released together with it.
            for disk in self._disks:
                image = self._image(disk)
                namespaces.run(
                    f"""cd {directory}; truncate -s 4G {image}; mkfs.ext4 -q -m 0 -N 16384 -J size=8 {image}
                    mkdir {disk}; mount -o loop {image} {disk}; rmdir {disk}/lost+found"""
                )
            self.power_on(name)

    def _image(self, disk: str) -> str:
        return f"{self.image_directory}/{disk}.img"

    def disk(self, name: str, disk: str) -> Path:
        """Return the path at which this process can reach a host's disk `state` or `data`."""
        return Path(f"/proc/{self.network.hosts[name].pid}/root{self.directory}/{name}/{disk}")

    def state_directory(self, name: str) -> Path:
        return self.disk(name, "state")

    def has_address(self, name: str) -> bool:
        return self.network.hosts[name].has_address

    def has_mount(self, name: str, mount_point: str) -> bool:
        try:
            return self[name].running and f" {mount_point} " in Path(f"/proc/{self[name].pid}/mountinfo").read_text()
        except OSError:  # The host has been switched off meanwhile.
            return False

    def database_processes(self, name: str) -> list[psutil.Process]:
        return self.processes_named(name, "postgres")

    def postmaster(self, name: str) -> psutil.Process:
        """Return the oldest PostgreSQL process. A new backend briefly has the same command line."""
        return min(self.database_processes(name), key=lambda process: process.create_time())

    def processes_named(self, name: str, program: str) -> list[psutil.Process]:
        """Return a program's processes in any control group of a host, including stopped ones but not zombies."""
        processes = []
        for pid in self[name].process_ids():
            with suppress(OSError, psutil.NoSuchProcess):
                if Path(f"/proc/{pid}/comm").read_bytes() == f"{program}\n".encode():
                    process = psutil.Process(pid)
                    if process.status() != psutil.STATUS_ZOMBIE:
                        processes.append(process)
        return processes

    def power_on(self, name: str) -> None:
        with self._power_lock:
            if not self[name].running:
                self._connect_all(name, True)
                self[name].boot()

    def power_off(self, *names: str) -> None:
        """Cut the power of hosts, so that the others are told nothing. This also cleans up after a halt."""
        with self._power_lock:
            for name in names:
                self._connect_all(name, False)
            for name in names:
                self[name].power_off()
                if self.has_address(name):
                    self.network.hosts[name].run(f"ip addr del {ADDRESS}/24 dev {SERVICE_INTERFACE}")
                if not self._shared_data:
                    for disk in self._disks:
                        self._lose_unsynced_writes(name, disk)

    def set_frozen(self, name: str, frozen: bool) -> None:
        """Stop or continue all processes of a host, unless it is off. Its clocks run on."""
        with self._power_lock:
            if cgroup := self[name].cgroup:
                # The root also has the parent of process 1, which must go on.
                for freeze in cgroup.glob("*/cgroup.freeze"):
                    freeze.write_text(str(int(frozen)))

    @contextmanager
    def paused(self, name: str) -> Iterator[None]:
        """Pause a host like a virtual machine, whose kernel does not acknowledge packets either."""
        self.set_frozen(name, True)
        try:
            self._connect_all(name, False)
            yield
            self._connect_all(name, True)
        finally:
            self.set_frozen(name, False)

    @contextmanager
    def partitioned(self, name: str) -> Iterator[None]:
        """Cut a host off from the others, but not from the client."""
        self.network.connect(name, False, CLUSTER_INTERFACE)
        yield
        self.network.connect(name, True, CLUSTER_INTERFACE)

    def _lose_unsynced_writes(self, name: str, disk: str) -> None:
        """Shut a file system down without flushing its journal or its cache, and mount it again."""
        self.shut_down_disk(name, disk)
        self._remount(name, disk)

    def shut_down_disk(self, name: str, disk: str) -> None:
        """Make a file system fail each access until the host is powered off."""
        descriptor = os.open(self.disk(name, disk), os.O_RDONLY)
        try:
            assert os.major(os.fstat(descriptor).st_dev) == LOOP_MAJOR, "this is a file system of the machine"
            fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, WITHOUT_FLUSH)
        finally:
            os.close(descriptor)

    def snapshot_disk(self, name: str) -> None:
        """Copy a host's data disk as a hypervisor does."""
        with self.frozen_disk(name, "data"):
            self.network.hosts[name].run(f"cd {self.directory / name}; cp {self._image('data')} snapshot.img")

    def revert_disk(self, name: str) -> None:
        """Replace the data disk of a host that is powered off with its snapshot."""
        self._remount(name, "data", meanwhile=f"mv snapshot.img {self._image('data')}")

    def _remount(self, name: str, disk: str, meanwhile: str = "") -> None:
        self.network.hosts[name].run(
            f"""cd {self.directory / name}; until umount {disk}; do sleep 0.1; done
            {meanwhile}
            mount -o loop {self._image(disk)} {disk}; touch {disk}"""
        )

    def _connect_all(self, name: str, connected: bool) -> None:
        for interface in SUBNETS:
            self.network.connect(name, connected, interface)

    @contextmanager
    def frozen_disk(self, name: str, kind: str = "state") -> Iterator[None]:
        """Block all writes to one of a host's disks.

        A process in a session of its own thaws the disk when its input is closed, so also if this process is killed.
        """
        disk = self.directory / name / kind
        script = f"""findmnt -no SOURCE --mountpoint {disk} | grep -q ^/dev/loop
            fsfreeze --freeze {disk}; trap 'fsfreeze --unfreeze {disk}' EXIT; echo frozen; cat"""
        command = self.network.hosts[name].enter("sh", "-ec", script)
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as holder:
            assert holder.stdout is not None and holder.stdout.readline() == b"frozen\n"
            yield

    def save_logs(self, destination: Path) -> None:
        """Copy each host's journal, the logs on its state disk and PostgreSQL's log."""
        for name, host in self._hosts.items():
            (destination / name).mkdir(parents=True, exist_ok=True)
            with (destination / name / "journal.txt").open("w") as journal:
                command = ["journalctl", f"--directory={host.directory}/log/journal", "--output=short-precise"]
                subprocess.run(command, stdout=journal, stderr=journal, check=False)
            state = self.state_directory(name)
            for log in [*state.rglob("*.log"), *state.glob("log*/*"), *host.directory.glob("log/postgresql/*.log")]:
                with suppress(OSError):
                    shutil.copy(log, destination / name)

    def close(self) -> None:
        self._cleanup.close()
