"""Start, measure and stop the systems that bus.py compares.

Each system is restarted for every round and listens on loopback only.
"""

from __future__ import annotations

import importlib.util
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

from covey.testing import Cluster

from lib.bus_common import Shared

BENCH = Path(__file__).resolve().parents[1]
COMPARED = ("round_trip", "pipelined", "events")
"""Rows that compare systems."""

LIMIT = 60.0
"""Seconds within which a party must answer."""


class Failed(Exception):
    """A worker exited or did not respond."""


class Worker:
    """A child process that uses the control protocol of bus_common.py."""

    def __init__(self, script: str, role: str, said: dict[str, Any]) -> None:
        self.role = f"{script} {role}"
        self._process = subprocess.Popen(
            [sys.executable, "-m", script, role, json.dumps(said)],
            cwd=BENCH,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.pid = self._process.pid

    def ready(self) -> Worker:
        """Wait until it says so."""
        self.hear()
        return self

    def say(self, **command: Any) -> None:
        """Give a command."""
        assert self._process.stdin
        self._process.stdin.write(json.dumps(command) + "\n")
        self._process.stdin.flush()

    def hear(self, limit: float = LIMIT) -> dict[str, Any]:
        """Return its next line; raises Failed when none comes."""
        assert self._process.stdout
        readable, _, _ = select.select([self._process.stdout], [], [], limit)
        line = self._process.stdout.readline() if readable else ""
        if not line:
            raise Failed(f"{self.role} {'exited' if readable else 'did not respond'}")
        found: dict[str, Any] = json.loads(line)
        return found

    def ask(self, **command: Any) -> dict[str, Any]:
        """Give a command and return the answer."""
        self.say(**command)
        return self.hear()

    def pause(self) -> None:
        """Stop it where it is."""
        self._process.send_signal(signal.SIGSTOP)

    def go_on(self) -> None:
        """Let it go on."""
        self._process.send_signal(signal.SIGCONT)

    def end(self, kill: bool = False) -> None:
        """End it: in order if it lets us, else by force."""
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
    """Return a loopback port that nobody uses at this moment."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


class Started(NamedTuple):
    """A running system: its worker script and the options for each role."""

    script: str
    said: Callable[[str], dict[str, Any]]
    forced: frozenset[str] = frozenset()
    """Roles that do not listen to their input and are ended by force."""


def covey(
    stack: ExitStack, folder: Path, uvloop: bool, nodes: int = 1, mode: str = "curve", async_handler: bool = False
) -> Started:
    """Start real nodes. The client and subscriber use the first, the service and publisher the last."""
    cluster = stack.enter_context(closing(Cluster(nodes, mode=mode, fresh=True, hardware=True)))
    cluster.up()
    stack.callback(lambda: [node.stop() for node in reversed(list(cluster))])  # reaped children count as our CPU time
    shared = {"shared": str(folder / "shared"), "uvloop": uvloop, "async": async_handler}

    def said(role: str) -> dict[str, Any]:
        if nodes > 1 and role in ("client", "subscriber"):
            return {**shared, "state": str(cluster[1].state), "node": nodes}
        return {**shared, "state": str(cluster[nodes].state)}

    return Started("workers.bus_covey", said)


def limit(stack: ExitStack, folder: Path, uvloop: bool) -> Started:
    """libzmq's C loops; their processes know no orderly end."""
    said = {"folder": str(folder), "shared": str(folder / "shared")}
    for role in ("queue", "proxy"):
        started(stack, "workers.bus_limit", role, said, kill=True)
    return Started("workers.bus_limit", lambda role: said, frozenset({"service"}))


def bare(stack: ExitStack, folder: Path, uvloop: bool) -> Started:
    """Covey's shape with everything left out."""
    said = {"endpoint": f"ipc://{folder}/bare", "uvloop": uvloop}
    started(stack, "workers.bus_bare", "broker", said)
    return Started("workers.bus_bare", lambda role: said)


def nats(stack: ExitStack, folder: Path, uvloop: bool) -> Started:
    port = free_port()
    daemon(stack, port, "nats-server", "-a", "127.0.0.1", "-p", str(port))
    said = {"server": f"nats://127.0.0.1:{port}", "shared": str(folder / "shared"), "uvloop": uvloop}
    return Started("workers.bus_nats", lambda role: said)


def redis(stack: ExitStack, folder: Path, uvloop: bool) -> Started:
    port = free_port()
    daemon(stack, port, "redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no")
    said = {"server": f"redis://127.0.0.1:{port}", "shared": str(folder / "shared"), "uvloop": uvloop}
    return Started("workers.bus_redis", lambda role: said)


def mosquitto(stack: ExitStack, folder: Path, uvloop: bool) -> Started:
    port = free_port()
    config = folder / "mosquitto.conf"
    config.write_text(
        f"listener {port} 127.0.0.1\nallow_anonymous true\npersistence false\nset_tcp_nodelay true\n"
        "max_queued_messages 0\nmax_queued_bytes 0\nmax_inflight_messages 0\n"
    )
    daemon(stack, port, "mosquitto", "-c", str(config))
    said = {"port": port, "shared": str(folder / "shared")}
    return Started("workers.bus_mqtt", lambda role: said)


class System(NamedTuple):
    """A system to compare."""

    words: str
    start: Callable[[ExitStack, Path, bool], Started]
    missing: Callable[[], str]
    """Why it cannot be measured here; empty: it can."""
    rows: tuple[str, ...] = COMPARED


def _needs(program: str, package: str) -> Callable[[], str]:
    def missing() -> str:
        if not found(program):
            return f"{program} is not installed"
        if importlib.util.find_spec(package) is None:
            return f"the Python package {package} is not installed (extra `bench`)"
        return ""

    return missing


SYSTEMS = {
    "covey": System("covey, plain handler", covey, lambda: ""),
    "covey-async": System(
        "covey, async handler", partial(covey, async_handler=True), lambda: "", ("round_trip", "pipelined")
    ),
    "covey-2": System("covey, two nodes", partial(covey, nodes=2, mode="open"), lambda: ""),
    "covey-2-curve": System("covey, two nodes, CURVE", partial(covey, nodes=2), lambda: ""),
    "limit": System("libzmq in C", limit, lambda: ""),
    "bare": System("bare Python", bare, lambda: "", ("round_trip",)),
    "nats": System("NATS, nats-py", nats, _needs("nats-server", "nats")),
    "redis": System("Redis, redis-py", redis, _needs("redis-server", "redis")),
    "mosquitto": System("Mosquitto, paho", mosquitto, _needs("mosquitto", "paho")),
}


def found(program: str) -> str | None:
    """Return where a server is; distributions put them where only root looks."""
    return shutil.which(program) or shutil.which(program, path="/usr/sbin:/sbin:/usr/local/sbin")


def started(stack: ExitStack, script: str, role: str, said: dict[str, Any], kill: bool = False) -> Worker:
    """Start a party, wait until it is ready, and end it when the stack ends."""
    party = Worker(script, role, said)
    stack.callback(party.end, kill)
    return party.ready()


def daemon(stack: ExitStack, port: int, program: str, *arguments: str) -> int:
    """Start a server, wait until it listens, and end it when the stack ends; return its process id."""
    path = found(program)
    assert path
    process = subprocess.Popen([path, *arguments], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def end() -> None:
        process.terminate()
        try:
            process.wait(5)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()

    stack.callback(end)
    given_up = time.monotonic() + 10
    while True:
        try:
            socket.create_connection(("127.0.0.1", port), 1).close()
            return process.pid
        except OSError:
            if process.poll() is not None or time.monotonic() > given_up:
                raise Failed(f"{program} is not listening") from None
            time.sleep(0.01)


@contextmanager
def running(name: str, folder: Path, uvloop: bool) -> Iterator[tuple[ExitStack, Started]]:
    """Run a system in a fresh folder."""
    folder.mkdir(parents=True)
    with ExitStack() as stack:
        yield stack, SYSTEMS[name].start(stack, folder, uvloop)
    shutil.rmtree(folder)


def requests(system: Started, rows: list[str], seconds: float, in_flight: int) -> dict[str, dict[str, float]]:
    """One run of the rows that ask."""
    with ExitStack() as stack:
        started(stack, system.script, "service", system.said("service"), kill="service" in system.forced)
        client = started(stack, system.script, "client", system.said("client"))
        return {row: client.ask(do=row, seconds=seconds, in_flight=in_flight) for row in rows}


def events(system: Started, seconds: float) -> dict[str, float]:
    """One run of the row of events."""
    with ExitStack() as stack:
        Shared(system.said("subscriber")["shared"])
        subscriber = started(stack, system.script, "subscriber", system.said("subscriber"))
        publisher = started(stack, system.script, "publisher", system.said("publisher"))
        subscriber.say(seconds=seconds)
        publisher.say()
        result = subscriber.hear()
        publisher.hear()
        return result
