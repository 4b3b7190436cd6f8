"""Fresh Debian hosts for the package tests: systemd-nspawn containers that reach only each other.

To try the manual by hand, this runs three of them until it is interrupted:

    PYTHONPATH=tests python -m support.nodes.debian_hosts ROOT FILE...
"""

import os
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil

from support.nodes.netns_cluster import ip
from support.nodes.systemd_hosts import BOOT_TIMEOUT_SECONDS, INTERPRETER, bridged_namespaces, control_groups
from support.waiting import block_until

PACKAGES = (
    *("ca-certificates", "curl", "dbus", "iproute2", "procps", "systemd", "systemd-sysv"),
    *("nginx-light", "openssh-client", "openssh-server", "python3", "python3-pip", "python3-venv", "resource-agents"),
)
NAMES = ("db1", "db2", "db3")
CLIENT_ADDRESS = "10.0.0.254"
ENVIRONMENT = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin", "LANG": "C.UTF-8", "HOME": "/root"}


def create_root(root: Path) -> None:
    """Install this machine's release of Debian in a directory, unless that has been done. This needs the network."""
    if not all((root / f"usr/share/doc/{package}").exists() for package in PACKAGES):
        partial = root.with_suffix(".partial")
        for directory in (root, partial):
            shutil.rmtree(directory, ignore_errors=True)
        release = platform.freedesktop_os_release()["VERSION_CODENAME"]
        command = ["debootstrap", "--variant=minbase", f"--include={','.join(PACKAGES)}", release, partial]
        subprocess.run(["unshare", "--mount", "--pid", "--fork", *command], check=True, stdout=subprocess.DEVNULL)
        partial.rename(root)
    if not (root / INTERPRETER.relative_to("/")).exists():  # The distribution's Python is too old.
        prefix = INTERPRETER.parents[1]
        shutil.copytree(prefix, root / prefix.relative_to("/"), symlinks=True)
        (root / "usr/local/bin/python3").symlink_to(INTERPRETER)


class DebianHost:
    """A container. Its changes go to an overlay, which this machine sees at `files`."""

    def __init__(self, name: str, address: str, files: Path, namespaces: dict[str, str]) -> None:
        self.name, self.address, self.files = name, address, files
        self.pid = 0
        self.enter_client = ["nsenter", f"--net=/run/netns/{namespaces['client']}"]
        """The words that run a program of this machine at `CLIENT_ADDRESS`, from where it reaches only the hosts."""
        self._namespace = namespaces[name]
        self._power = ExitStack()

    def power_on(self) -> None:
        """Start systemd, without waiting for the units."""
        ip("-n", self._namespace, "link", "set", "eth0", "up")
        self.pid = self._power.enter_context(_boot(self.files, self._namespace))

    def power_off(self) -> None:
        """Kill all processes, in such a way that the other hosts are told nothing."""
        ip("-n", self._namespace, "link", "set", "eth0", "down")
        self._power.close()

    @property
    def enter(self) -> list[str]:
        """The words that run a command as root on the host, in /root."""
        variables = [f"{name}={value}" for name, value in ENVIRONMENT.items()]
        return ["nsenter", f"--target={self.pid}", "--all", "env", "-i", "--chdir=/root", *variables]

    def start(self, script: str) -> subprocess.Popen[str]:
        """Start a shell script, with its standard error merged into its output."""
        return subprocess.Popen(
            [*self.enter, "bash", "-ec", script],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def attempt(self, script: str) -> tuple[int, str]:
        """Run a shell script, and return its exit code and output."""
        process = self.start(script)
        output = process.communicate(timeout=900)[0]
        return process.returncode, output.strip()

    def run(self, script: str) -> str:
        """Run a shell script that must succeed, and return its output."""
        code, output = self.attempt(script)
        assert code == 0, f"`{script}` exited with {code} on {self.name}:\n{output}"
        return output


@contextmanager
def debian_hosts(root: Path, files: Sequence[Path], names: Sequence[str] = NAMES) -> Iterator[list[DebianHost]]:
    """Boot hosts at 10.0.0.1/24 and following, with copies of `files` in /root. Root can use SSH between them."""
    addresses = {name: f"10.0.0.{number}" for number, name in enumerate(names, 1)}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cv")))
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / "id_ed25519"], check=True)
        namespaces = stack.enter_context(bridged_namespaces(addresses | {"client": CLIENT_ADDRESS}))
        hosts = []
        for name, address in addresses.items():
            overlay = stack.enter_context(_overlay(root, directory / name))
            _personalize(overlay, name, addresses, directory / "id_ed25519")
            for file in files:
                (shutil.copytree if file.is_dir() else shutil.copy)(file, overlay / "root" / file.name)
            hosts.append(host := DebianHost(name, address, overlay, namespaces))
            stack.callback(host.power_off)
            host.power_on()
        for host in hosts:
            block_until(lambda host=host: _has_booted(host), timeout=BOOT_TIMEOUT_SECONDS)
        yield hosts


def _has_booted(host: DebianHost) -> bool:
    return host.attempt("systemctl is-active multi-user.target")[0] == 0


@contextmanager
def _overlay(root: Path, directory: Path) -> Iterator[Path]:
    upper, work, merged = (directory / name for name in ("upper", "work", "merged"))
    for each in (upper, work, merged):
        each.mkdir(parents=True)
    options = f"lowerdir={root.resolve()},upperdir={upper},workdir={work},volatile"
    subprocess.run(["mount", "-t", "overlay", "-o", options, "overlay", merged], check=True)
    try:
        yield merged
    finally:
        subprocess.run(["umount", "--lazy", merged], check=True)


def _personalize(files: Path, name: str, addresses: dict[str, str], key: Path) -> None:
    (files / "etc/hostname").write_text(f"{name}\n")
    (files / "etc/machine-id").write_text(os.urandom(16).hex() + "\n")
    (files / "etc/resolv.conf").write_text("")
    lines = (f"{address} {host}\n" for host, address in {"localhost": "127.0.0.1", **addresses}.items())
    (files / "etc/hosts").write_text("".join(lines))
    ssh = files / "root/.ssh"
    ssh.mkdir(mode=0o700, exist_ok=True)
    shutil.copy(key, ssh)
    shutil.copy(key.with_suffix(".pub"), ssh / "authorized_keys")
    (ssh / "known_hosts").write_text("* " + (files / "etc/ssh/ssh_host_ed25519_key.pub").read_text())


@contextmanager
def _boot(files: Path, namespace: str) -> Iterator[int]:
    """Run systemd in a directory, and yield its process id."""
    with control_groups(namespace) as groups, (files.parent / "console").open("w") as console:
        join_groups = "".join(f"echo $$ > {group}/cgroup.procs; " for group in groups)
        command = [
            *("setpriv", "--pdeathsig=TERM", "sh", "-ec", join_groups + 'exec "$@"', "sh"),
            *("systemd-nspawn", "--quiet", "--boot", f"--directory={files}", f"--machine={namespace}"),
            *("--register=no", "--keep-unit", "--link-journal=no", "--resolv-conf=off", "--console=pipe"),
            *("--capability=CAP_NET_ADMIN", "--kill-signal=KILL", f"--network-namespace-path=/run/netns/{namespace}"),
        ]
        environment = ENVIRONMENT | {"SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"}
        with subprocess.Popen(
            command, env=environment, stdin=subprocess.DEVNULL, stdout=console, stderr=console, start_new_session=True
        ) as nspawn:

            def find_systemd() -> int:
                assert nspawn.poll() is None, (files.parent / "console").read_text()
                with suppress(psutil.NoSuchProcess):
                    return sum(each.pid for each in psutil.Process(nspawn.pid).children() if each.name() == "systemd")
                return 0

            try:
                yield block_until(find_systemd, "systemd", BOOT_TIMEOUT_SECONDS)
            finally:
                nspawn.terminate()


def main(root: str, *files: str) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    create_root(Path(root))
    with suppress(KeyboardInterrupt), debian_hosts(Path(root), [Path(file) for file in files]) as hosts:
        for host in hosts:
            print(f"{host.name}: {' '.join(host.enter)} bash", flush=True)
        signal.pause()


if __name__ == "__main__":
    main(*sys.argv[1:])
