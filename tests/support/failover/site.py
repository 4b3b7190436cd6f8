"""Three hosts and a client on one switch, all in namespaces of their own, with a floating address and nginx.

Needs root. A namespace lasts while its `cat` holds a pipe of this process, so none is left behind.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

from support.daemon_logs import following
from support.waiting import block_until

ADDRESS = "192.0.2.100"
NAMES = ("n1", "n2", "n3")
PRIVATE = "/run /dev/shm /var/log /var/lib/corosync /var/lib/pacemaker"

NGINX = """\
pid /run/nginx.pid;
error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path /run; proxy_temp_path /run; fastcgi_temp_path /run; uwsgi_temp_path /run; scgi_temp_path /run;
    server {{ listen 80; return 200 {name}; }}
}}
"""

CLIENT = f"""
import http.client, os, time
while True:
    try:
        connection = http.client.HTTPConnection("{ADDRESS}", timeout=0.1)
        connection.request("GET", "/")
        name = connection.getresponse().read().decode()
    except (OSError, http.client.HTTPException):
        pass
    else:
        # An unbuffered `print` writes each word separately, so a kill could leave half a line.
        os.write(1, f"{{time.monotonic()}} {{name}}\\n".encode())
    connection.close()
    time.sleep(0.02)
"""


def can_create_namespaces() -> bool:
    command = ["unshare", "--net", "--mount", "--uts", "true"]
    return os.geteuid() == 0 and subprocess.run(command, check=False).returncode == 0


def unavailable() -> str:
    """Return why a site cannot be built here, or ""."""
    if not can_create_namespaces():
        return "needs root and namespaces"
    if not (shutil.which("nginx") and shutil.which("ip") and Path("/usr/lib/ocf/resource.d/heartbeat").is_dir()):
        return "needs the packages iproute2, nginx-light and resource-agents"
    return ""


class Host:
    """Network, mount and UTS namespaces. Output goes to `log`."""

    def __init__(self, name: str, log: Path) -> None:
        self.name, self.log = name, log
        script = f"""for folder in {PRIVATE}; do [ ! -d $folder ] || mount -t tmpfs tmpfs $folder || exit; done
            mkdir /run/resource-agents && hostname {name} && ip link set lo up && echo ready && exec cat"""
        words = ["unshare", "--net", "--mount", "--uts", "sh", "-c", script]
        self._holder = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._holder.stdout is not None and self._holder.stdout.readline() == b"ready\n"
        self.pid = self._holder.pid
        self._namespace = Path(f"/proc/{self.pid}/ns/net").readlink()
        assert self._namespace != Path("/proc/self/ns/net").readlink()
        self._children: list[subprocess.Popen[Any]] = []

    def enter(self, *words: str) -> list[str]:
        return ["nsenter", f"--target={self.pid}", "--net", "--mount", "--uts", *words]

    def run(self, script: str) -> None:
        with self.log.open("ab") as log:
            subprocess.run(self.enter("sh", "-ec", script), stdout=log, stderr=log, check=True, timeout=120)

    def start(self, *words: str, **options: Any) -> subprocess.Popen[Any]:
        with self.log.open("ab") as log:
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, "start_new_session": True} | options
            self._children.append(subprocess.Popen(self.enter(*words), **options))
        return self._children[-1]

    @property
    def has_address(self) -> bool:
        return f"-- {ADDRESS}\n" in Path(f"/proc/{self.pid}/net/fib_trie").read_text()

    def kill_everything(self) -> None:
        """Kill the processes in this host's network namespace, all of which were started through this object."""
        while inside := [pid for pid in self._processes() if pid != self.pid]:
            for pid in inside:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.01)
        for child in self._children:
            child.wait()

    def _processes(self) -> list[int]:
        found = []
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if (path / "ns" / "net").readlink() == self._namespace:
                    found.append(int(path.name))
        return found

    def close(self) -> None:
        self.kill_everything()
        self._holder.communicate()


class Network:
    """`hosts` by name and a `client`, whose namespace also has a switch for each of the hosts' interfaces.

    `subnets` has the first three bytes of each interface's addresses.
    """

    def __init__(self, subnets: dict[str, str], names: Sequence[str] = NAMES) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="cv", dir="/tmp"))
        self.client = Host("client", self.directory / "client.log")
        self.hosts = {name: Host(name, self.directory / f"{name}.log") for name in names}
        self._subnets = subnets
        for interface, subnet in subnets.items():
            self.client.run(f"ip link add br-{interface} up type bridge; ip addr add {subnet}.9/24 dev br-{interface}")
            for name, host in self.hosts.items():
                peer = f"peer name {interface} netns {host.pid}"
                self.client.run(f"ip link add {name}-{interface} up master br-{interface} type veth {peer}")
                host.run(f"ip addr add {self.address(name, interface)}/24 dev {interface}; ip link set {interface} up")

    def address(self, name: str, interface: str = "eth0") -> str:
        return f"{self._subnets[interface]}.{name[1:]}"

    def connect(self, name: str, connected: bool, interface: str = "eth0") -> None:
        """Attach an interface to its switch, or detach it without a loss of carrier."""
        self.client.run(f"ip link set {name}-{interface} {f'master br-{interface}' if connected else 'nomaster'}")

    def set_carrier(self, name: str, carrier: bool, interface: str) -> None:
        self.client.run(f"ip link set {name}-{interface} {'up' if carrier else 'down'}")

    def show(self) -> None:
        """Print the ends of all logs."""
        for log in sorted([*self.directory.glob("*.log"), *self.directory.glob("*/failover/guard.log")]):
            print(f"--- {log}", *log.read_text(errors="replace").splitlines()[-40:], sep="\n")

    def close(self) -> None:
        with following(self.directory):
            for host in (self.client, *self.hosts.values()):
                host.close()
        shutil.rmtree(self.directory)


class Site(Network):
    """Adds an HTTP client. `served` has the time and host of each response, and `overlaps` each address conflict."""

    def __init__(self) -> None:
        super().__init__({"eth0": "192.0.2"})
        self.served: list[tuple[float, str]] = []
        self.overlaps: set[tuple[str, str]] = set()
        self._closing = threading.Event()
        for name in NAMES:
            (self.directory / f"{name}.nginx").write_text(NGINX.format(name=name))
        self._requests = self.client.start(sys.executable, "-c", CLIENT, stdout=subprocess.PIPE, text=True)
        self._threads = [threading.Thread(target=job, daemon=True) for job in (self._listen, self._watch)]
        for thread in self._threads:
            thread.start()

    def power_off(self, name: str) -> None:
        """Lose a host without a word. `connect` makes it usable again."""
        self.connect(name, False)
        self.hosts[name].kill_everything()
        self.hosts[name].run(f"ip addr del {ADDRESS}/24 dev eth0 || true; rm -rf /run/*.pid /run/*/* /dev/shm/*")

    def serving(self, other_than: str = "", seconds: float = 120.0) -> str:
        """Wait for a new response from any host but one, and return its name."""
        seen = len(self.served)
        block_until(lambda: len(self.served) > seen and self.served[-1][1] != other_than, "a response", seconds)
        return self.served[-1][1]

    def outage(self, cause: Callable[[str], object]) -> float:
        """Do something to the serving host. Once another serves, return the longest time without a response."""
        old = self.serving()
        first = len(self.served) - 1
        cause(old)
        self.serving(other_than=old)
        return max(later[0] - earlier[0] for earlier, later in pairwise(self.served[first:]))

    def _listen(self) -> None:
        assert self._requests.stdout is not None
        with self._requests.stdout as lines:
            for line in lines:
                at, name = line.split()
                self.served.append((float(at), name))

    def _watch(self) -> None:
        """The samples are not simultaneous, so an overlap counts only if the first host still has the address."""
        while not self._closing.wait(0.01):
            owners = [host for host in self.hosts.values() if host.has_address]
            if len(owners) > 1 and owners[0].has_address:
                self.overlaps.add((owners[0].name, owners[1].name))

    def close(self) -> None:
        self._closing.set()
        self.client.kill_everything()
        for thread in self._threads:
            thread.join()
        super().close()
