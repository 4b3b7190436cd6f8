"""Test the controller with real Redis servers and real daemons, and judge from a Redis client's side."""

import os
import shutil
import signal
import socket
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import covey
import psutil
import pytest
import redis
import yaml
from covey.testing import Cluster, Node, check_controller
from covey_redis.controller import RedisController
from redis.backoff import NoBackoff
from redis.retry import Retry

pytestmark = pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")

CLUSTER_FILE = Path(__file__).resolve().parents[1] / "cluster.yaml"
PASSWORD = 'two "wörds" \\ #1'
MIB = 2**20


class Site:
    """A directory for servers, which the user `redis` can reach. `close` kills the servers and removes it."""

    def __init__(self) -> None:
        self.path = Path(tempfile.mkdtemp(prefix="redis", dir="/tmp"))
        self.path.chmod(0o755)
        self.password = self.path / "password"
        self.password.touch(mode=0o600)
        self.password.write_text(PASSWORD + "\n", encoding="utf-8")
        self._ports: dict[str, int] = {}
        self._reservations = ExitStack()

    def add_server(self, name: str) -> dict[str, Any]:
        """Create a data directory, and return the options of a server that uses it."""
        (self.path / name).mkdir()
        if os.geteuid() == 0:
            shutil.chown(self.path / name, "redis")
        # The kernel assigns a bound port to nobody else, but Redis may share it while this socket does not listen.
        reservation = self._reservations.enter_context(socket.socket())
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        self._ports[name] = reservation.getsockname()[1]
        return {
            "directory": str(self.path / name),
            "password": {"file": str(self.password)},
            "bind": ["127.0.0.1"],
            "port": self._ports[name],
        }

    def command(self, name: str, *words: object, password: str | None = PASSWORD, db: int = 0) -> Any:
        with redis.Redis("127.0.0.1", self._ports[name], db, password, retry=Retry(NoBackoff(), 0)) as client:
            return client.execute_command(*words)

    def close(self) -> None:
        for process in psutil.process_iter(["name", "cwd"]):
            if process.info["name"] == "redis-server" and Path(process.info["cwd"] or "/").parent == self.path:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
        self._reservations.close()
        shutil.rmtree(self.path)


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "the condition was not met"
        time.sleep(0.05)


def apply(node: Node, document: dict[str, Any]) -> None:
    path = node.file.with_name("cluster.yaml")
    path.write_text(yaml.safe_dump(document))
    result = node.covey("cluster", "apply", str(path))
    assert result.code == 0, result


def run(node: Node, name: str, action: str) -> Any:
    return node.call("resources", "run", cls="RedisServer", key=name, of_node=node.number, action=action)


def show(node: Node, name: str, *, fresh: bool = False) -> Any:
    return node.call("resources", "show", cls="RedisServer", key=name, of_node=node.number, fresh=fresh)["attributes"]


def databases(node: Node, name: str) -> list[int]:
    rows = node.call("resources", "ls", cls="RedisDatabase")["items"]
    return sorted(row["key"]["Number"] for row in rows if row["key"]["Server"] == name)


@contextmanager
def suspended(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with closing(Site()) as site:
        yield site


@pytest.fixture(scope="module")
def servers(site: Site) -> dict[str, Any]:
    """The options of the servers, each for one test."""
    names = ("plain", "metrics", "limit", "push", "save", "progress", "hung", "healthy", "invalid")
    servers = {name: site.add_server(name) for name in names}
    servers["limit"]["max_memory"] = "16MiB"
    servers["invalid"]["settings"] = ["no-such-directive 1"]
    return servers


@pytest.fixture(scope="module")
def nodes(site: Site, servers: dict[str, Any]) -> Iterator[Cluster]:
    """Two nodes that see the same data directories, as on shared storage. They poll too rarely to hide a lost push."""
    with closing(Cluster(2)) as cluster:
        for node in cluster:
            settings = yaml.safe_load(node.file.read_text())
            options = {"servers": servers, "runtime_directory": str(site.path / node.name)}
            settings["controllers"]["redis"] = {"options": options, "poll": "1h"}
            node.file.write_text(yaml.safe_dump(settings))
        try:
            cluster.up()
            yield cluster
            for node in reversed(list(cluster)):
                node.stop()  # Failover's guard outlives a daemon that is killed.
        finally:
            cluster.show()


@pytest.fixture
def host(nodes: Cluster) -> Node:
    return nodes[1]


def test_a_server_that_never_ran_is_listed_as_stopped(site: Site) -> None:
    options = {"servers": {"new": site.add_server("new")}, "runtime_directory": str(site.path / "absent")}
    (server,) = check_controller(RedisController, options)
    assert (server["attributes"]["State"], server["attributes"]["UsedMemory"]) == ("stopped", None)


def test_a_server_needs_its_password_and_outlives_the_controller(host: Node, site: Site) -> None:
    run(host, "plain", "Start")
    process = psutil.Process(site.command("plain", "INFO")["process_id"])
    assert process.uids().real != 0
    with pytest.raises(redis.AuthenticationError):
        site.command("plain", "PING", password=None)
    site.command("plain", "SET", "kept", 1)

    assert host.covey("plugin", "restart", "redis").code == 0
    run(host, "plain", "Start")
    assert site.command("plain", "INFO")["process_id"] == process.pid

    for _ in range(2):
        run(host, "plain", "Stop")
        with pytest.raises(redis.ConnectionError):
            site.command("plain", "PING")
    run(host, "plain", "Start")
    assert site.command("plain", "GET", "kept") == b"1"


def test_metrics_count_what_clients_do(host: Node, site: Site) -> None:
    run(host, "metrics", "Start")
    for _ in range(3):
        site.command("metrics", "GET", "absent")
    show(host, "metrics", fresh=True)
    lines = host.covey("metrics", "--once", "--class", "RedisServer", "--timeout", "60s").out.splitlines()
    assert "# TYPE covey_resource_redis_server_misses_total counter" in lines
    assert 'covey_resource_redis_server_misses_total{name="metrics"} 3.0' in lines
    assert 'covey_resource_redis_server_state{name="metrics",state="running"} 1.0' in lines
    unknown = [line for line in lines if line.startswith('covey_resource_redis_server_unknown{name="metrics"')]
    assert unknown == ['covey_resource_redis_server_unknown{name="metrics",attribute="MaxMemory"} 1.0']


def test_a_failed_start_quotes_the_server(host: Node) -> None:
    with pytest.raises(covey.Failed, match="no-such-directive"):
        run(host, "invalid", "Start")


def test_the_memory_limit_applies_at_once_and_at_each_start(host: Node, site: Site) -> None:
    def set_limit(value: str) -> None:
        assert host.covey("resource", "set", "RedisServer", "limit", f"MaxMemory={value}", "--node", "n1").code == 0

    def limit() -> Any:
        return site.command("limit", "INFO")["maxmemory"]

    set_limit("32MiB")
    run(host, "limit", "Start")
    assert limit() == 32 * MIB
    set_limit("64MiB")
    assert limit() == 64 * MIB
    run(host, "limit", "Stop")
    run(host, "limit", "Start")
    assert limit() == 64 * MIB
    set_limit("null")
    assert limit() == 16 * MIB


def test_changes_are_pushed(host: Node, site: Site) -> None:
    run(host, "push", "Start")
    site.command("push", "CONFIG", "SET", "maxmemory", 48 * MIB)
    site.command("push", "SET", "key", 1, db=3)
    wait_until(lambda: show(host, "push")["MemoryLimit"] == 48 * MIB and databases(host, "push") == [3])
    os.kill(site.command("push", "INFO")["process_id"], signal.SIGKILL)
    wait_until(lambda: show(host, "push")["State"] == "stopped" and databases(host, "push") == [])


def test_save_writes_a_snapshot_or_fails(host: Node, site: Site) -> None:
    run(host, "save", "Start")
    site.command("save", "SET", "needle", 1)
    result = host.covey("resource", "run", "RedisServer", "save", "Save", "--node", "n1")
    assert result.code == 0, result
    snapshot = site.path / "save/dump.rdb"
    assert b"needle" in snapshot.read_bytes()

    snapshot.unlink()
    snapshot.mkdir()
    with pytest.raises(covey.Failed, match="did not complete the snapshot"):
        run(host, "save", "Save")
    assert show(host, "save", fresh=True)["SaveFailed"] is True


def test_save_reports_progress(host: Node, site: Site) -> None:
    run(host, "progress", "Start")
    site.command("progress", "SET", "key", 1)
    site.command("progress", "CONFIG", "SET", "rdb-key-save-delay", 600_000_000)  # The save outlasts the test.
    assert host.covey("resource", "run", "RedisServer", "progress", "Save", "--node", "n1", "--detach").code == 0
    wait_until(lambda: "saved 0 of 1 keys" in host.covey("resource", "actions", "--running").out)
    (saving,) = psutil.Process(site.command("progress", "INFO")["process_id"]).children()
    saving.kill()
    wait_until(lambda: "Save" not in host.covey("resource", "actions", "--running").out)


def test_a_hung_server_is_not_stopped_and_does_not_hide_the_others(host: Node, site: Site) -> None:
    for name in ("hung", "healthy"):
        run(host, name, "Start")
        site.command(name, "SET", "key", 1)
    wait_until(lambda: databases(host, "hung") == [0])
    with suspended(site.command("hung", "INFO")["process_id"]):
        result = host.covey("resource", "refresh", "-o", "json")
        assert "hung is unreachable" in result.out + result.err
        wait_until(lambda: show(host, "hung")["State"] == "unreachable")  # Pushed independently of the discovery.
        assert databases(host, "hung") == databases(host, "healthy") == [0]
    wait_until(lambda: show(host, "hung")["State"] == "running")


def test_the_cluster_file_runs_a_service_that_moves_with_its_data(nodes: Cluster, site: Site) -> None:
    document = yaml.safe_load(CLUSTER_FILE.read_text())
    document["controllers"]["redis"]["options"]["servers"]["sessions"] |= site.add_server("sessions")

    def wait_running_on(node: Node) -> None:
        about = {"cls": "RedisServer", "key": "sessions", "of_node": node.number, "fresh": True}
        node.wait(
            "the server", lambda row: row["attributes"].get("State") == "running", ask=("resources", "show"), **about
        )
        assert site.command("sessions", "INFO")["maxmemory"] == 256 * MIB
        path = site.command("sessions", "CONFIG GET", "unixsocket")["unixsocket"]
        assert Path(path).is_relative_to(site.path / node.name)

    def wait_for_service(what: str, holds: Callable[[Any], bool]) -> Any:
        return nodes[1].wait(what, holds, ask=("failover", "why"), name="sessions")

    # The service starts on the node that gets the new controller settings first.
    apply(nodes[1], document)
    owner = wait_for_service("the service to run", lambda service: service["state"] == "running")["node"]
    first, second = sorted(nodes, key=lambda node: node.name != owner)
    wait_running_on(first)
    site.command("sessions", "SET", "cart", "milk")

    ready = {f"{second.name} can take it over.", f"{second.name} can run it after a planned move."}
    wait_for_service("the other node to be ready", lambda service: not ready.isdisjoint(service["explanation"]))
    result = first.covey("failover", "move", "sessions", "--to", second.name)
    assert result.code == 0, result
    wait_running_on(second)
    assert show(first, "sessions", fresh=True)["State"] == "stopped"
    assert site.command("sessions", "GET", "cart") == b"milk"
    assert "settings" not in first.covey("failover", "why", "sessions").out

    assert first.covey("failover", "undefine", "sessions", "--yes").code == 0
    wait_until(lambda: show(second, "sessions", fresh=True)["State"] == "stopped")
