"""A real PostgreSQL database, replicated by the nodes of a test cluster of any release since 0.4.0."""

from __future__ import annotations

import json
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from subprocess import CalledProcessError
from typing import Any

from covey.testing import Cluster, Node
from support.failover.flags import kill_guard, remove_cgroups
from support.postgresql import Database

SERVICE = "db"
UNUSED_CONTROLLERS = ("adapter", "filesystem", "network", "process", "service")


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

    def close(self) -> None:
        """End the nodes, their guards and the servers, and remove the data."""
        for node in self._cluster:
            if node.log.exists() and node.ended is None:
                node.kill()
            kill_guard(node.state)
            server = self.servers[node.name]
            if (server.data / "postmaster.pid").exists():
                with suppress(CalledProcessError):
                    server.run("pg_ctl", "stop", "--mode=immediate", "-D", server.data)
            remove_cgroups(node.state)
            for log in (node.state / "failover" / "guard.log", server.data / "server.log"):
                with suppress(OSError):
                    print(f"the end of {log}:\n{log.read_text()[-6000:]}")
        shutil.rmtree(self.directory)
