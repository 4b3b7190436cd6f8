"""A database client that inserts rows through the floating address, and records which were acknowledged."""

import json
import select
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from support.failover.site import ADDRESS, Host

from .hosts import POSTGRESQL_PROGRAMS

REPLY_TIMEOUT_SECONDS = 3.0
INSERT_INTERVAL_SECONDS = 0.1

CREATE_TABLE = "CREATE TABLE writes (id bigint PRIMARY KEY)"
INSERT = "INSERT INTO writes VALUES ({}) RETURNING rtrim(pg_read_file('/proc/sys/kernel/hostname'), E'\\n'), {};\n"
START_TIME = "extract(epoch FROM pg_postmaster_start_time())"


@dataclass(frozen=True)
class Write:
    """An acknowledged row. `host` and `server_start` identify the postmaster that committed it.

    A write to a replicated database also has its `timeline`, and the time at which it was `sent`.
    """

    row: int
    time: float
    host: str
    server_start: str
    timeline: int = 0
    sent: float = 0.0


class Client:
    """Keeps one connection for as long as it works, so that it also writes to an owner that should have stopped."""

    def __init__(self, host: Host) -> None:
        self.writes: list[Write] = []
        self.failed_attempts: list[float] = []
        """The time at which each failed insert began."""
        self._host = host
        self._rows = count(1)
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def query(self, statement: str, address: str = ADDRESS, user: str = "postgres") -> list[str] | None:
        """Run a statement on a new connection, and return the lines of its result, or None if it fails."""
        psql = self._psql(address, user)
        result = subprocess.run(psql, input=statement, capture_output=True, text=True, timeout=60, check=False)
        return None if result.returncode else result.stdout.splitlines()

    @contextmanager
    def session(self, statements: str, address: str = ADDRESS, user: str = "postgres") -> Iterator[None]:
        """Send statements on a new connection without waiting for their results, and keep it open."""
        pipe, null = subprocess.PIPE, subprocess.DEVNULL
        with subprocess.Popen(self._psql(address, user), stdin=pipe, stdout=null, stderr=null, bufsize=0) as psql:
            assert psql.stdin is not None
            try:
                psql.stdin.write(f"{statements};\n".encode())
                yield
            finally:
                psql.kill()

    def close(self) -> None:
        self._closing.set()
        self._thread.join()

    def _psql(self, address: str = ADDRESS, user: str = "postgres") -> list[str]:
        connection = f"host={address} user={user} dbname=postgres sslmode=disable connect_timeout=10"
        return self._host.enter(f"{POSTGRESQL_PROGRAMS}/psql", "-XAtq", "--set=ON_ERROR_STOP=1", connection)

    def _run(self) -> None:
        while not self._closing.wait(INSERT_INTERVAL_SECONDS):
            pipe, null = subprocess.PIPE, subprocess.DEVNULL
            with subprocess.Popen(self._psql(), stdin=pipe, stdout=pipe, stderr=null, bufsize=0) as psql:
                while self._insert_row(psql) and not self._closing.wait(INSERT_INTERVAL_SECONDS):
                    pass
                psql.kill()

    def _insert_row(self, psql: subprocess.Popen[bytes]) -> bool:
        """Return whether the row was acknowledged. psql prints a result only after the commit."""
        assert psql.stdin is not None and psql.stdout is not None
        row, started = next(self._rows), time.monotonic()
        try:
            psql.stdin.write(INSERT.format(row, START_TIME).encode())
            readable, _, _ = select.select([psql.stdout], [], [], REPLY_TIMEOUT_SECONDS)
            reply = psql.stdout.readline().decode() if readable else ""
        except BrokenPipeError:
            reply = ""
        if not reply:
            self.failed_attempts.append(started)
            return False
        host, server_start = reply.strip().split("|")
        self.writes.append(Write(row, time.monotonic(), host, server_start))
        return True


class Writers(Client):
    """Concurrent writers, one for each of `addresses`, which wait for a commit for as long as its connection lasts."""

    def __init__(self, host: Host, addresses: list[str]) -> None:
        script = str(Path(__file__).with_name("writers.py"))
        pipe = subprocess.PIPE
        self._process = host.start(sys.executable, script, *addresses, stdin=pipe, stdout=pipe, text=True)
        super().__init__(host)

    def close(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        super().close()

    def _run(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            for record in map(json.loads, lines):
                if "row" in record:
                    self.writes.append(Write(**record))
                else:
                    self.failed_attempts.append(record["sent"])
