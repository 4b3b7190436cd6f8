"""A real PostgreSQL database, replicated by the nodes of a test cluster of any release since 0.4.0."""

import itertools
import json
import shutil
import tempfile
import threading
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from pathlib import Path
from subprocess import CalledProcessError
from typing import Any

import psycopg
from covey.testing import Cluster, Node
from support.failover.flags import kill_guard, remove_cgroups
from support.postgresql import Database
from support.waiting import block_until

SERVICE = "db"
UNUSED_CONTROLLERS = ("adapter", "filesystem", "network", "process", "service")
WRITE_INTERVAL_SECONDS = 0.05


class Databases:
    """One server for each node. The database is on n1, and the data directories of the others are absent."""

    def __init__(self, cluster: Cluster) -> None:
        """`cluster` was made with `hardware=True`, and is not started."""
        self._cluster = cluster
        self.directory = Path(tempfile.mkdtemp(prefix="cv"))  # The user postgres cannot enter that of the cluster.
        self.directory.chmod(0o755)
        self.servers: dict[str, Database] = {}
        for node in cluster:
            (self.directory / node.name).mkdir()
            (self.directory / node.name).chmod(0o755)
            # No other test has this address, and the nodes' ports are above 20,000.
            server = Database(node.address.partition(":")[0], node.port - 10_000, self.directory / node.name)
            self.servers[node.name] = server
            controllers: dict[str, Any] = {name: {"enabled": False} for name in UNUSED_CONTROLLERS}
            controllers["postgresql"] = {"options": server.options()}
            node.file.write_text(f"{node.file.read_text()}controllers: {json.dumps(controllers)}\n")
        self.servers["n1"].create()

    def service(self, **settings: Any) -> dict[str, Any]:
        """Return the section `failover` of a cluster file."""
        replicated = {"class": "PostgresqlInstance", "key": "main"}
        return {SERVICE: {"nodes": list(self.servers), "replicated": replicated, **settings}}

    def wait_until_redundant(self, caller: Node, primary: str) -> None:
        """Wait until the service runs on the node `primary`, and every other node can take it over."""

        def is_redundant(rows: Any) -> bool:
            row = next((row for row in rows if row["name"] == SERVICE), None)
            if row is None or (row["state"], row["node"]) != ("running", primary):
                return False
            successors = {each["node"] for each in row["instances"] if each["in_sync"] and each["can_take_over"]}
            return successors >= self.servers.keys() - {primary}

        caller.wait(f"the primary on {primary}, with all replicas", is_redundant, 120, ask=("failover", "ls"))

    def power_off(self, node: Node) -> None:
        """End a node, its guard and its server, none of them gracefully."""
        if node.log.exists() and node.ended is None:
            node.kill()
        kill_guard(node.state)
        server = self.servers[node.name]
        if (server.data / "postmaster.pid").exists():
            with suppress(CalledProcessError):  # The server has left the file behind.
                server.run("pg_ctl", "stop", "--mode=immediate", "-D", server.data)
        remove_cgroups(node.state)

    def close(self) -> None:
        """End the nodes, their guards and the servers, and remove the data."""
        for node in self._cluster:
            self.power_off(node)
            for log in (node.state / "failover" / "guard.log", self.servers[node.name].data / "server.log"):
                with suppress(OSError):
                    print(f"the end of {log}:\n{log.read_text()[-6000:]}")
        shutil.rmtree(self.directory)

    def check_rows(self, rows: Collection[int]) -> None:
        """Wait until each server whose node is running has these rows."""
        for node in self._cluster:
            if node.ended is None:
                block_until(partial(_has_rows, self.servers[node.name], rows), f"all rows on {node.name}")


def _has_rows(server: Database, rows: Collection[int]) -> bool:
    with suppress(psycopg.OperationalError):  # A replica restarts when it is rewound.
        return set(rows) <= set(server.read())
    return False


class DatabaseClient:
    """Inserts rows wherever the primary is. `acknowledged` has the node that committed each row."""

    def __init__(self, databases: Databases) -> None:
        self.acknowledged: dict[int, str] = {}
        self._names = {server.address: name for name, server in databases.servers.items()}
        self._target = (
            f"host={','.join(self._names)} port={databases.servers['n1'].port} user=app dbname=postgres "
            "target_session_attrs=read-write connect_timeout=5"
        )
        self._closed = threading.Event()
        threading.Thread(target=self._write, daemon=True).start()

    def _write(self) -> None:
        rows = itertools.count(1)
        while not self._closed.wait(WRITE_INTERVAL_SECONDS):
            with suppress(psycopg.Error), psycopg.connect(self._target, autocommit=True) as connection:
                while not self._closed.wait(WRITE_INTERVAL_SECONDS):
                    row = next(rows)
                    connection.execute("INSERT INTO rows VALUES (%s)", [row])
                    self.acknowledged[row] = self._names[connection.info.host]

    def wait_for_commits(self, node: str) -> None:
        """Wait until a node has acknowledged ten more rows."""

        def count() -> int:
            return list(self.acknowledged.values()).count(node)

        wanted = count() + 10
        block_until(lambda: count() >= wanted, f"commits on {node}")

    def close(self) -> None:
        """Begin no further commit. One that waits for a replica ends with its server."""
        self._closed.set()
