"""Start, measure and stop the systems that bus.py compares.

Each system is restarted for every round and listens on loopback only.
"""

import importlib.metadata
import json
import select
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import psutil
from covey.testing import Cluster

from lib.bus_common import SharedProgress
from lib.costs import CostMeter

BENCH = Path(__file__).resolve().parents[1]
COMPARED_ROWS = ("round_trip", "pipelined", "events")
"""Rows that compare systems."""

BLOCKING_ROWS = ("round_trip", "events")
ROLES = ("service", "client", "subscriber", "publisher")

RESPONSE_TIMEOUT_SECONDS = 60.0


class WorkerError(Exception):
    """A worker exited or did not respond."""


class Worker:
    """A child process that uses the control protocol of bus_common.py. The option `python` names its interpreter."""

    def __init__(self, module: str, role: str, options: dict[str, Any]) -> None:
        self.role = f"{module} {role}"
        self._process = subprocess.Popen(
            [options.get("python", sys.executable), "-m", module, role, json.dumps(options)],
            cwd=BENCH,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.pid = self._process.pid

    def wait_ready(self) -> Worker:
        self.receive()
        return self

    def send(self, **command: Any) -> None:
        assert self._process.stdin
        self._process.stdin.write(json.dumps(command) + "\n")
        self._process.stdin.flush()

    def receive(self, timeout: float = RESPONSE_TIMEOUT_SECONDS) -> dict[str, Any]:
        """Return the worker's next response. Raises WorkerError if it exits or times out."""
        assert self._process.stdout
        readable, _, _ = select.select([self._process.stdout], [], [], timeout)
        line = self._process.stdout.readline() if readable else ""
        if not line:
            raise WorkerError(f"{self.role} {'exited' if readable else 'did not respond'}")
        response: dict[str, Any] = json.loads(line)
        return response

    def request(self, **command: Any) -> dict[str, Any]:
        self.send(**command)
        return self.receive()

    def pause(self) -> None:
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def stop(self, kill: bool = False) -> None:
        """Close the worker's input so that it exits, and kill it if it does not."""
        assert self._process.stdin and self._process.stdout
        self._process.stdin.close()
        if kill:
            self._process.kill()
        try:
            self._process.wait(5)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._process.stdout.close()


def free_port() -> int:
    """Return a loopback port that is currently unused."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


class RunningSystem(NamedTuple):
    """A running system: its worker module and the options for each role."""

    module: str
    options_for: Callable[[str], dict[str, Any]]
    killed_roles: frozenset[str] = frozenset()
    """Roles that do not read their input, and so must be killed."""
    blocking_roles: frozenset[str] = frozenset()
    """Roles that use the blocking client. Their module's name ends in `_blocking`."""

    def start(self, stack: ExitStack, role: str, **options: object) -> Worker:
        """Start the worker for a role."""
        module = f"{self.module}_blocking" if role in self.blocking_roles else self.module
        return start_worker(stack, module, role, self.options_for(role) | options, kill=role in self.killed_roles)

    def with_blocking(self, *roles: str) -> RunningSystem:
        """Return the same system, with the blocking client in these roles."""
        return self._replace(blocking_roles=frozenset(roles))


def start_covey(
    stack: ExitStack,
    directory: Path,
    uvloop: bool,
    nodes: int = 1,
    mode: str = "curve",
    async_handler: bool = False,
    python: str = sys.executable,
) -> RunningSystem:
    """Start real nodes. The client and subscriber use the first, the service and publisher the last."""
    cluster = stack.enter_context(closing(Cluster(nodes, mode=mode, fresh=True, hardware=True)))
    for node in cluster:
        node.python = python
    cluster.up()
    stack.callback(lambda: [node.stop() for node in reversed(list(cluster))])  # reaped children count as our CPU time
    common = {"shared": str(directory / "shared"), "uvloop": uvloop, "async": async_handler, "python": python}

    def options_for(role: str) -> dict[str, Any]:
        if nodes > 1 and role in ("client", "subscriber"):
            return {**common, "state": str(cluster[1].state), "node": nodes}
        return {**common, "state": str(cluster[nodes].state)}

    return RunningSystem("workers.bus_covey", options_for)


def start_libzmq(stack: ExitStack, directory: Path, uvloop: bool) -> RunningSystem:
    """Start libzmq's proxies, which never return and so must be killed."""
    options = {"folder": str(directory), "shared": str(directory / "shared")}
    for role in ("queue", "proxy"):
        start_worker(stack, "workers.bus_limit", role, options, kill=True)
    return RunningSystem("workers.bus_limit", lambda role: options, frozenset({"service"}))


def start_bare(stack: ExitStack, directory: Path, uvloop: bool) -> RunningSystem:
    """Start a minimal broker with the same topology as covey's."""
    options = {"endpoint": f"ipc://{directory}/bare", "uvloop": uvloop}
    start_worker(stack, "workers.bus_bare", "broker", options)
    return RunningSystem("workers.bus_bare", lambda role: options)


def start_nats(stack: ExitStack, directory: Path, uvloop: bool) -> RunningSystem:
    port = free_port()
    start_server(stack, port, "nats-server", "-a", "127.0.0.1", "-p", str(port))
    options = {"server": f"nats://127.0.0.1:{port}", "shared": str(directory / "shared"), "uvloop": uvloop}
    return RunningSystem("workers.bus_nats", lambda role: options)


def start_nats_core(stack: ExitStack, directory: Path, uvloop: bool) -> RunningSystem:
    return start_nats(stack, directory, uvloop)._replace(module="workers.bus_nats_core")


def start_zenoh(stack: ExitStack, directory: Path, uvloop: bool) -> RunningSystem:
    options = {"endpoint": f"tcp/127.0.0.1:{free_port()}", "shared": str(directory / "shared")}
    start_worker(stack, "workers.bus_zenoh", "router", options)
    return RunningSystem("workers.bus_zenoh", lambda role: options)


def start_nats_pair(stack: ExitStack, directory: Path, uvloop: bool) -> RunningSystem:
    """Start two servers with mutual TLS between them. As with covey, a client's own connection is not encrypted."""
    certificate, key = make_certificate(directory)
    tls = {"cert_file": str(certificate), "key_file": str(key), "ca_file": str(certificate)}
    servers: list[str] = []
    routes: list[str] = []
    for number in (1, 2):
        port = free_port()
        route_port = free_port()
        cluster = {"name": "bench", "listen": f"127.0.0.1:{route_port}", "tls": tls, "routes": routes}
        config = directory / f"nats-{number}.conf"
        config.write_text(json.dumps({"listen": f"127.0.0.1:{port}", "cluster": cluster}, indent=2))
        start_server(stack, port, "nats-server", "-c", str(config))
        servers.append(f"nats://127.0.0.1:{port}")
        routes.append(f"nats://127.0.0.1:{route_port}")
    wait_for_nats_route(port)

    def options_for(role: str) -> dict[str, Any]:
        server = servers[0] if role in ("client", "subscriber") else servers[1]
        return {"server": server, "shared": str(directory / "shared"), "uvloop": uvloop}

    return RunningSystem("workers.bus_nats", options_for)


def make_certificate(directory: Path) -> tuple[Path, Path]:
    """Write a self-signed certificate for the loopback address, and return its file and that of its key."""
    certificate = directory / "certificate.pem"
    key = directory / "key.pem"
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=bench -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*command.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True)
    return certificate, key


def wait_for_nats_route(port: int) -> None:
    """Wait until a NATS server lists a second one in its greeting."""
    deadline = time.monotonic() + 10
    while time.monotonic() < deadline:
        with socket.create_connection(("127.0.0.1", port), 5) as connection, connection.makefile() as lines:
            greeting = json.loads(lines.readline().removeprefix("INFO"))
        if len(greeting.get("connect_urls", ())) > 1:
            return
        time.sleep(0.05)
    raise WorkerError("the NATS servers have not connected to each other")


def start_redis(stack: ExitStack, directory: Path, uvloop: bool) -> RunningSystem:
    port = free_port()
    start_server(
        stack, port, "redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"
    )
    options = {"server": f"redis://127.0.0.1:{port}", "shared": str(directory / "shared"), "uvloop": uvloop}
    return RunningSystem("workers.bus_redis", lambda role: options)


def start_covey_blocking(stack: ExitStack, directory: Path, uvloop: bool) -> RunningSystem:
    return start_covey(stack, directory, uvloop).with_blocking(*ROLES)


def start_covey_app(stack: ExitStack, directory: Path, uvloop: bool, python: str = sys.executable) -> RunningSystem:
    return start_covey(stack, directory, uvloop, python=python)._replace(module="workers.bus_covey_app")


def start_faststream(stack: ExitStack, directory: Path, uvloop: bool) -> RunningSystem:
    return start_nats(stack, directory, uvloop)._replace(module="workers.bus_faststream")


def start_redis_blocking(stack: ExitStack, directory: Path, uvloop: bool) -> RunningSystem:
    return start_redis(stack, directory, uvloop).with_blocking(*ROLES)._replace(killed_roles=frozenset({"service"}))


def start_mosquitto(stack: ExitStack, directory: Path, uvloop: bool) -> RunningSystem:
    port = free_port()
    config = directory / "mosquitto.conf"
    config.write_text(
        f"listener {port} 127.0.0.1\nallow_anonymous true\npersistence false\nset_tcp_nodelay true\n"
        "max_queued_messages 0\nmax_queued_bytes 0\nmax_inflight_messages 0\n"
    )
    start_server(stack, port, "mosquitto", "-c", str(config))
    options = {"port": port, "shared": str(directory / "shared")}
    return RunningSystem("workers.bus_mqtt", lambda role: options)


class System(NamedTuple):
    """A system to compare."""

    title: str
    start: Callable[[ExitStack, Path, bool], RunningSystem]
    missing_requirement: Callable[[], str]
    """Returns why the system cannot be measured here, or ""."""
    rows: tuple[str, ...] = COMPARED_ROWS


def _requirement_check(program: str | None, package: str) -> Callable[[], str]:
    def check() -> str:
        if program and not find_program(program):
            return f"{program} is not installed"
        try:
            importlib.metadata.version(package)
        except importlib.metadata.PackageNotFoundError:
            return f"the Python package {package} is not installed (extra `bench`)"
        return ""

    return check


SYSTEMS = {
    "covey": System("covey, plain handler", start_covey, lambda: ""),
    "covey-async": System(
        "covey, async handler", partial(start_covey, async_handler=True), lambda: "", ("round_trip", "pipelined")
    ),
    "covey-blocking": System("covey, blocking", start_covey_blocking, lambda: "", BLOCKING_ROWS),
    "covey-app": System("covey, app", start_covey_app, lambda: ""),
    "covey-2": System("covey, two nodes", partial(start_covey, nodes=2, mode="open"), lambda: ""),
    "covey-2-curve": System("covey, two nodes, CURVE", partial(start_covey, nodes=2), lambda: ""),
    "limit": System("libzmq in C", start_libzmq, lambda: ""),
    "bare": System("bare Python", start_bare, lambda: "", ("round_trip",)),
    "nats": System("NATS, nats-py", start_nats, _requirement_check("nats-server", "nats-py")),
    "nats-core": System(
        "NATS, nats-core", start_nats_core, _requirement_check("nats-server", "nats-core"), ("pipelined", "events")
    ),
    "zenoh": System("Zenoh, through a router", start_zenoh, _requirement_check(None, "eclipse-zenoh"), BLOCKING_ROWS),
    "nats-2-tls": System("NATS, two servers, TLS", start_nats_pair, _requirement_check("nats-server", "nats-py")),
    "faststream": System("NATS, FastStream", start_faststream, _requirement_check("nats-server", "faststream")),
    "redis": System("Redis, redis-py", start_redis, _requirement_check("redis-server", "redis")),
    "redis-blocking": System(
        "Redis, blocking redis-py", start_redis_blocking, _requirement_check("redis-server", "redis"), BLOCKING_ROWS
    ),
    "mosquitto": System("Mosquitto, paho", start_mosquitto, _requirement_check("mosquitto", "paho-mqtt")),
}


def find_program(program: str) -> str | None:
    """Return a program's path. Servers are often in directories that only root has in its PATH."""
    return shutil.which(program) or shutil.which(program, path="/usr/sbin:/sbin:/usr/local/sbin")


def start_worker(stack: ExitStack, module: str, role: str, options: dict[str, Any], kill: bool = False) -> Worker:
    """Start a worker and wait until it is ready. It is stopped when the stack closes."""
    worker = Worker(module, role, options)
    stack.callback(worker.stop, kill)
    return worker.wait_ready()


def start_server(stack: ExitStack, port: int, program: str, *arguments: str) -> int:
    """Start a server, wait until it listens, and return its process id. It is stopped when the stack closes."""
    path = find_program(program)
    assert path
    process = subprocess.Popen([path, *arguments], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def stop() -> None:
        process.terminate()
        try:
            process.wait(5)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()

    stack.callback(stop)
    deadline = time.monotonic() + 10
    while True:
        try:
            socket.create_connection(("127.0.0.1", port), 1).close()
            return process.pid
        except OSError:
            if process.poll() is not None or time.monotonic() > deadline:
                raise WorkerError(f"{program} is not listening") from None
            time.sleep(0.01)


@contextmanager
def running_system(name: str, directory: Path, uvloop: bool) -> Iterator[tuple[ExitStack, RunningSystem]]:
    """Run a system in a new directory."""
    directory.mkdir(parents=True)
    with ExitStack() as stack:
        yield stack, SYSTEMS[name].start(stack, directory, uvloop)
    shutil.rmtree(directory)


def list_descendants() -> set[int]:
    return {process.pid for process in psutil.Process().children(recursive=True)}


def start_cost_meter() -> CostMeter:
    """Count what the running system uses: its servers, or every process of its nodes, and its clients."""
    return CostMeter(list_descendants())


def measure_requests(
    system: RunningSystem, rows: list[str], seconds: float, in_flight: int
) -> dict[str, dict[str, float]]:
    """Measure the request rows once."""
    with ExitStack() as stack:
        system.start(stack, "service")
        client = system.start(stack, "client")
        results = {}
        for row in rows:
            meter = start_cost_meter()
            result = results[row] = client.request(do=row, seconds=seconds, in_flight=in_flight)
            if "total" in result:
                result |= meter.read().per_request(result["total"])
        return results


def measure_events(system: RunningSystem, seconds: float) -> dict[str, float]:
    """Measure the event rate once."""
    with ExitStack() as stack:
        shared = Path(system.options_for("subscriber")["shared"])
        shared.unlink(missing_ok=True)  # An earlier measurement has set its stop flag.
        SharedProgress(shared)
        subscriber = system.start(stack, "subscriber")
        publisher = system.start(stack, "publisher")
        meter = start_cost_meter()
        subscriber.send(seconds=seconds)
        publisher.send()
        result = subscriber.receive()
        published = publisher.receive()["published"]
        return result | meter.read().per_request(published)
