"""Three registry servers at two sites: n1 and n2 are *near*, and n3 is *far*, in another subnet behind a slow line.

    n1, n2 --- br0 --- to_far ---> p3 --- n3
                   <-- to_near ---

The switch's namespace routes between the sites through one device for each direction. There a token bucket limits the
rate, `delay.py` holds the packets back, and nftables drops some. Needs root, iproute2 and nftables.
"""

import ctypes
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from support.nodes.netns_cluster import FIRST_SUBNET, NetCluster, can_build_network, ip

ROUTER = 0
NEAR = 1
FAR = 3
FAR_SUBNET = "10.78.3"
DIRECTIONS = ("to_far", "to_near")


@dataclass(frozen=True)
class Line:
    """The properties of a line. The rate, the loss and the queue apply to each direction."""

    megabits: float
    round_trip_ms: float
    loss_percent: float = 0.0
    mtu: int | None = None
    """Larger packets are dropped without an ICMP message."""
    queue_ms: float = 50.0

    @property
    def bytes_per_second(self) -> float:
        return self.megabits * 1e6 / 8


FAST = Line(megabits=1000, round_trip_ms=0)
LAN = Line(megabits=100, round_trip_ms=1)
REMOTE = Line(megabits=10, round_trip_ms=80)
LOSSY = Line(megabits=10, round_trip_ms=80, loss_percent=1)
LINES = {"lan": LAN, "remote": REMOTE, "lossy": LOSSY}


def can_build_line() -> bool:
    has_tools = all(shutil.which(name) for name in ("tc", "nft"))
    return has_tools and Path("/dev/net/tun").exists() and can_build_network()


class SlowLineCluster(NetCluster):
    """`connect` builds only the network, and `up` also forms the cluster. The line is `FAST` until `set_line`."""

    def __init__(
        self, isolation: str = "process", environment: Mapping[str, str] | None = None, hardware: bool = False
    ) -> None:
        super().__init__(3, 3, environment, isolation=isolation, hardware=hardware)
        self.line = FAST
        self._programs: list[subprocess.Popen[Any]] = []

    def host_address(self, number: int) -> str:
        return f"{_subnet_of(number)}.{number}"

    def choose_adapters(self, number: int) -> list[str]:
        return [f"{self.host_address(number)}/24"]

    def connect(self) -> None:
        super().connect()
        relay = [sys.executable, "-I", str(Path(__file__).with_name("delay.py")), *DIRECTIONS]
        self._relay = self.start_program(ROUTER, *relay, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.set_line(FAST)
        self.run_script(
            ROUTER,
            f"""
            echo 1 > /proc/sys/net/ipv4/ip_forward
            for filter in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $filter; done
            ip link set p{FAR} nomaster
            ip addr add {FIRST_SUBNET}.254/24 dev br0
            ip addr add {FAR_SUBNET}.254/24 dev p{FAR}
            ip link set to_far txqueuelen 10000 up
            ip link set to_near txqueuelen 10000 up
            ip rule add iif br0 table 1
            ip route add {FAR_SUBNET}.0/24 dev to_far table 1
            ip rule add iif p{FAR} table 2
            ip route add {FIRST_SUBNET}.0/24 dev to_near table 2
            """,
        )
        for node in self:
            # Cubic is the default of most distributions, but perhaps not of this host.
            self.run_script(node.number, f"ip route add default via {_subnet_of(node.number)}.254 congctl cubic")

    def set_line(self, line: Line) -> None:
        """Change the line. Connections stay open, and the counters keep their values."""
        self.line = line
        print(line.round_trip_ms / 2000, file=self._relay.stdin, flush=True)
        assert self._relay.stdout.readline(), "delay.py has exited"
        bucket = f"tbf rate {line.megabits}mbit burst 32kb latency {line.queue_ms}ms"
        for device in DIRECTIONS:
            self.run_script(ROUTER, f"tc qdisc replace dev {device} root handle 1: {bucket}")
            self.run_script(ROUTER, f"ip link set {device} gso_max_segs {_segments_per_batch(line)}")
        for node in self:
            # The token bucket would otherwise queue or drop a host's whole batch.
            self.run_script(node.number, f"ip link set eth0 gso_max_segs {_segments_per_batch(line)}")
        ip("netns", "exec", self.namespaces[ROUTER], "nft", _drop_rules(line))

    def count_bytes(self, direction: str | None = None) -> int:
        """Return the bytes of all IP packets that have entered the line, in one of `DIRECTIONS` or in both."""
        queues = json.loads(self.run_script(ROUTER, "tc -statistics -json qdisc show"))
        devices = DIRECTIONS if direction is None else [direction]
        return sum(queue["bytes"] for queue in queues if queue["dev"] in devices)

    def move_primary(self, number: int) -> None:
        """Make a server the registry's primary, and wait until every node knows it."""
        if self[number].call("registry", "status")["primary"] != number:
            self[number].wait("the leadership transfer", lambda _: True, ask=("registry", "hand_over"), to=number)
        for node in self:
            node.wait("the new primary", lambda status: status["primary"] == number, ask=("registry", "status"))

    def run_script(self, number: int, script: str) -> str:
        """Run a shell script in the namespace of a node or of `ROUTER`, and return its output."""
        return ip("netns", "exec", self.namespaces[number], "sh", "-ec", script)

    def start_program(self, number: int, *words: str, **options: Any) -> subprocess.Popen[Any]:
        """Start a program in a node's namespace, with the options of `Popen`. `close` kills it."""
        command = ["ip", "netns", "exec", self.namespaces[number], "setpriv", "--pdeathsig=KILL", *words]
        self._programs.append(subprocess.Popen(command, start_new_session=True, **options))
        return self._programs[-1]

    @contextmanager
    def inside(self, number: int) -> Iterator[None]:
        """Let the sockets that this thread creates in the block belong to a node's namespace."""
        with (
            Path("/proc/thread-self/ns/net").open("rb") as own,
            Path("/run/netns", self.namespaces[number]).open("rb") as other,
        ):
            _join_namespace(other)
            try:
                yield
            finally:
                _join_namespace(own)

    def close(self) -> None:
        for program in self._programs:
            with program:
                program.kill()
        super().close()


@contextmanager
def slow_line_cluster(
    line: Line, *, primary: int = 1, pythons: Mapping[int, str] | None = None, isolation: str = "process"
) -> Iterator[SlowLineCluster]:
    """Yield a ready cluster. `pythons` has the interpreters of the nodes that run another release, by their numbers."""
    with closing(SlowLineCluster(isolation)) as cluster:
        for number, python in (pythons or {}).items():
            cluster[number].python = python
        try:
            cluster.up()
            cluster.move_primary(primary)
            cluster.set_line(line)
            yield cluster
        except Exception:
            cluster.show()
            raise


def _join_namespace(file: IO[bytes]) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0):
        raise OSError(ctypes.get_errno(), f"cannot join {file.name}")


def _subnet_of(number: int) -> str:
    return FAR_SUBNET if number == FAR else FIRST_SUBNET


def _segments_per_batch(line: Line) -> int:
    """Return how many TCP segments may cross the line as one packet: a millisecond's worth, unless some are dropped."""
    if line.loss_percent or line.mtu:
        return 1
    return max(int(line.bytes_per_second / 1000 / 1500), 1)


def _drop_rules(line: Line) -> str:
    rules = []
    if line.loss_percent:
        rules.append(f'iifname "to_*" numgen random mod 10000 < {round(line.loss_percent * 100)} drop;')
    if line.mtu:
        rules.append(f'iifname "to_*" ip length > {line.mtu} drop;')
    chain = f"chain forward {{ type filter hook forward priority 0; {' '.join(rules)} }}"
    return f"add table ip line; delete table ip line; table ip line {{ {chain}; }}"
