"""Real PostgreSQL servers on loopback addresses, for the tests of the `postgresql` controller."""

import functools
import inspect
import os
import shutil
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import psycopg
import pytest
from covey.controllers.builtin.postgresql import Postgresql
from covey.controllers.kit.replication_contract import CHECKS
from covey.testing import InstanceDriver, replication_contract

_NEWEST = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=Path("/absent/initdb")).parent
PROGRAMS = Path(os.environ.get("COVEY_TEST_POSTGRESQL") or _NEWEST)
"""The directory of the PostgreSQL version to test."""

PASSWORD = "it's a s3cret: \\"

needs_postgresql = pytest.mark.skipif(not PROGRAMS.exists(), reason="needs Debian's postgresql")


class Database(InstanceDriver):
    """One node's server, as an operator and a client see it. The controller gets in only by peer authentication."""

    @property
    def data(self) -> Path:
        return self.directory / "pg/main"

    def options(self) -> dict[str, Any]:
        self.data.parent.mkdir(exist_ok=True)
        if os.getuid() == 0:
            shutil.chown(self.data.parent, "postgres", "postgres")
        password = self.directory / "password"
        password.touch(0o600)
        password.write_text(PASSWORD)
        instance = {
            "data": str(self.data),
            "port": self.port,
            "programs": str(PROGRAMS),
            "replication_password": {"file": str(password)},
            "listen_addresses": self.address,
            "socket_directory": str(self.data.parent),
        }
        return {"instances": {"main": instance}}

    def run(self, program: str, *arguments: object, input: str = "") -> None:
        """Run one of PostgreSQL's programs as the owner."""
        user: dict[str, Any] = {"user": "postgres", "group": "postgres"} if os.getuid() == 0 else {}
        command = [str(PROGRAMS / program), *map(str, arguments)]
        subprocess.run(command, input=input, text=True, check=True, cwd="/", stdout=subprocess.DEVNULL, **user)

    def create(self) -> None:
        options = ("--wal-segsize=1", "--locale=C", "--encoding=UTF8", "--auth-local=peer", "--auth-host=reject")
        self.run("initdb", "--no-sync", *options, self.data)
        (self.data / "pg_hba.conf").write_text("local all all peer\nhost all app 127.0.0.0/8 trust\n")
        with (self.data / "postgresql.conf").open("a") as file:
            file.write("shared_buffers = 4MB\nmax_connections = 20\n")
            # A killed server frees its segments only at its next start. This keeps them in the data directory.
            file.write("dynamic_shared_memory_type = mmap\n")
        setup = "CREATE ROLE app LOGIN SUPERUSER; CREATE TABLE rows (number int)"
        self.run("postgres", "--single", "-F", "-D", self.data, "postgres", input=setup)

    def start_by_hand(self) -> None:
        """Start the server as a primary, as it runs before covey manages it."""
        options = f"-h {self.address} -p {self.port} -k {self.data.parent}"
        self.run("pg_ctl", "start", "-D", self.data, "-o", options, "-l", self.data.parent / "log")

    def sql(self, statement: str) -> list[Any]:
        """Return the first column of a statement's result."""
        with psycopg.connect(host=self.address, port=self.port, user="app", dbname="postgres", autocommit=True) as link:
            cursor = link.execute(statement.encode())
            return [row[0] for row in cursor] if cursor.description else []

    def write(self, row: int) -> None:
        self.sql(f"INSERT INTO rows VALUES ({row})")

    def read(self) -> list[int]:
        return self.sql("SELECT number FROM rows ORDER BY 1")

    def wipe(self) -> None:
        self.close()
        shutil.rmtree(self.data)

    def close(self) -> None:
        """Remove the System V segment of a killed server, whose key and id are the seventh line of its pid file."""
        with suppress(FileNotFoundError, IndexError):
            segment = (self.data / "postmaster.pid").read_text().splitlines()[6].split()[1]
            subprocess.run(["ipcrm", "--shmem-id", segment], stderr=subprocess.DEVNULL, check=False)


def on_instances(test: Callable[..., None]) -> Callable[..., None]:
    """Decorate a test whose first three parameters are new instances, as in the contract. Others are fixtures."""

    @functools.wraps(test)
    def run(**fixtures: Any) -> None:
        with patch.dict(CHECKS, {test.__name__: functools.partial(test, **fixtures)}):
            replication_contract(Postgresql, Database)(test.__name__)

    signature = inspect.signature(test)
    run.__signature__ = signature.replace(parameters=list(signature.parameters.values())[3:])  # type: ignore[attr-defined]
    return run
