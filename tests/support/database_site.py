"""A real PostgreSQL server for the controller in database_controller.py, and clients that see it from outside."""

import itertools
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psycopg
from covey.testing import _place

from support.nodes.fake_packages import put_package
from support.postgresql import PROGRAMS, Database
from support.waiting import block_until

WRITE_INTERVAL_SECONDS = 0.1


class Server(Database):
    """Each of its databases has the table `rows`."""

    def install_controller(self, name: str = "Databases") -> dict[str, str]:
        """Return the environment in which a node has the controller of this name."""
        site, copies = self.directory / "site", self.directory / "copies"
        copies.mkdir()
        source = Path(__file__).with_name("database_controller.py").read_text()
        put_package(site, "covey-databases", {"covey_databases.py": source}, {"databases": f"covey_databases:{name}"})
        return {
            "PYTHONPATH": str(site),
            "PGHOST": self.address,
            "PGPORT": str(self.port),
            "PGUSER": "app",
            "DATABASE_PROGRAMS": str(PROGRAMS),
            "DATABASE_COPIES": str(copies),
        }

    def connect(self, database: str) -> psycopg.Connection[Any]:
        return psycopg.connect(host=self.address, port=self.port, user="app", dbname=database, autocommit=True)

    def execute(self, database: str, statement: str) -> None:
        with self.connect(database) as connection:
            connection.execute(statement.encode())

    def rows(self, database: str) -> list[int] | None:
        """Return the rows of a database, or None if it does not exist."""
        if database not in self.sql("SELECT datname FROM pg_database"):
            return None
        with self.connect(database) as connection:
            return [number for (number,) in connection.execute("SELECT number FROM rows ORDER BY 1")]


@contextmanager
def running_server() -> Iterator[Server]:
    ((adapter, *_),), port = _place(1)
    with tempfile.TemporaryDirectory(prefix="cv") as name:  # The user postgres cannot enter those of pytest.
        Path(name).chmod(0o755)
        server = Server(adapter.partition("/")[0], port, Path(name))
        server.options()  # This creates the parent of the data directory.
        server.create()
        with (server.data / "postgresql.conf").open("a") as file:
            file.write("fsync = off\nautovacuum = off\n")
        server.start_by_hand()
        try:
            server.execute("template1", "CREATE TABLE rows (number int)")
            yield server
        finally:
            server.run("pg_ctl", "stop", "--mode=immediate", "-D", server.data)


class Writer:
    """A client that stays connected to a database and inserts rows, until it is closed. It reconnects if it must."""

    def __init__(self, server: Server, database: str) -> None:
        self.committed: list[int] = []
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._write, args=(server, database), daemon=True)
        self._thread.start()
        self.wait_for_commits()

    def _write(self, server: Server, database: str) -> None:
        numbers = itertools.count(1)
        while not self._closed.wait(WRITE_INTERVAL_SECONDS):
            with suppress(psycopg.Error), server.connect(database) as connection:
                while not self._closed.wait(WRITE_INTERVAL_SECONDS):
                    number = next(numbers)
                    connection.execute("INSERT INTO rows VALUES (%s)", [number])
                    self.committed.append(number)

    def wait_for_commits(self, count: int = 3) -> None:
        wanted = len(self.committed) + count
        block_until(lambda: len(self.committed) >= wanted, f"{count} more commits")

    def close(self) -> None:
        self._closed.set()
        self._thread.join()
