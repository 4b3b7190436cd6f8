"""Connections to PostgreSQL on which every wait has a deadline, even if the server's processes are stopped.

psycopg's own connections wait for a response without a limit, so this uses its wrapper of libpq.
"""

import select
import time
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Self

from covey.controllers.api.progress import cancelled
from covey.errors import Cancelled, Failed
from psycopg import OperationalError, pq

from .directory import quote_parameter

RESPONSE_TIMEOUT_SECONDS = 3.0
POLL_SECONDS = 0.01

_SETTINGS = {
    "statement_timeout": "0",
    "idle_session_timeout": "0",
    "default_transaction_read_only": "off",
    "default_transaction_isolation": "read\\ committed",
    "search_path": "pg_catalog",
    "client_encoding": "SQL_ASCII",
    "role": "none",
    "jit": "off",
    "exit_on_error": "off",
}
"""What every session depends on. Settings that are given with the connection override a role's and a database's."""

SUPERUSER_SETTINGS = {
    "lock_timeout": "200ms",
    "session_replication_role": "replica",
    "log_statement": "none",
    "log_min_error_statement": "panic",
    "log_min_duration_statement": "-1",
    "log_min_duration_sample": "-1",
    "log_transaction_sample_rate": "0",
    "log_duration": "off",
    "log_disconnections": "off",
    "pg_stat_statements.track": "none",
    "pgaudit.log": "none",
}
"""With these, a session does not queue for locks, fires no ordinary event trigger, and records no password's hash."""

SUPERUSER_SETTINGS_SINCE_17 = {"event_triggers": "off", "transaction_timeout": "0"}

_COMMIT_LEVEL_WITHOUT_ROLE = r"""lower(coalesce(
    substring(pg_read_file('postmaster.opts') FROM 'synchronous.commit=(\w+)'),
    (SELECT CASE WHEN applied THEN setting ELSE 'unknown' END FROM pg_file_settings
        WHERE lower(name) = 'synchronous_commit' ORDER BY seqno DESC LIMIT 1),
    'on'))"""


class NoResponse(Failed):
    """The server did not respond in time."""


class Refused(Failed):
    """The server admits no session."""


def poll(timeout: float = float("inf"), failure: str = "", interval: float = POLL_SECONDS) -> Iterator[None]:
    """Yield at short intervals. Raises Failed with the message `failure` after the timeout, or Cancelled."""
    deadline = time.monotonic() + timeout
    while True:
        yield
        if time.monotonic() > deadline:
            raise Failed(failure)
        if cancelled(interval):
            raise Cancelled("the call was cancelled while it waited for PostgreSQL")


def connection_string(**parameters: object) -> str:
    """Return a connection string for libpq."""
    return " ".join(f"{name}={quote_parameter(str(value))}" for name, value in parameters.items())


def literal(text: str) -> str:
    """Quote text for SQL."""
    return "E'" + text.replace("\\", "\\\\").replace("'", "''") + "'"


class Session:
    """One connection. Its socket is opened within the context `identity`."""

    def __init__(
        self,
        target: str,
        identity: AbstractContextManager[None] | None = None,
        settings: Mapping[str, str] | None = None,
        database: str = "postgres",
    ) -> None:
        options = " ".join(f"-c {name}={value}" for name, value in {**_SETTINGS, **(settings or {})}.items())
        common = connection_string(dbname=database, application_name="covey", options=options)
        with identity or nullcontext():
            self._connection = pq.PGconn.connect_start(f"{target} {common}".encode())
        deadline = time.monotonic() + RESPONSE_TIMEOUT_SECONDS
        state: int = pq.PollingStatus.WRITING
        while state != pq.PollingStatus.OK:
            if self._connection.status == pq.ConnStatus.BAD:
                raise Refused(self._close_broken().message)
            self._wait(select.POLLIN if state == pq.PollingStatus.READING else select.POLLOUT, deadline)
            state = self._connection.connect_poll()
        self.pid = self._connection.backend_pid

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._connection.finish()

    def send(self, statements: str) -> None:
        """Start statements without waiting for their result."""
        try:
            self._connection.send_query(statements.encode())
        except OperationalError:
            raise self._close_broken() from None

    def is_idle(self) -> bool:
        """Return whether the statements that were sent have ended, and discard their results."""
        try:
            self._connection.consume_input()
        except OperationalError:
            raise self._close_broken() from None
        while not self._connection.is_busy():
            if self._connection.get_result() is None:
                return True
        return False

    def rows(self, statements: str, timeout: float = RESPONSE_TIMEOUT_SECONDS) -> list[dict[str, str]]:
        """Run statements in one transaction, and return the rows of the last as text. NULL becomes empty."""
        deadline = time.monotonic() + timeout
        self.send(statements)
        results = []
        try:
            while True:
                while self._connection.is_busy():
                    self._wait(select.POLLIN, deadline)
                    self._connection.consume_input()
                if (result := self._connection.get_result()) is None:
                    break
                if result.status == pq.ExecStatus.COPY_OUT:
                    self._discard_copy_data(deadline)
                results.append(result)
        except OperationalError:
            raise self._close_broken() from None
        last = results[-1]
        if last.status == pq.ExecStatus.FATAL_ERROR:
            reason = last.error_field(pq.DiagnosticField.MESSAGE_PRIMARY) or last.error_message
            raise Failed(f"PostgreSQL: {_text(reason)}")
        names = [_text(last.fname(column)) for column in range(last.nfields)]
        return [
            {name: _text(last.get_value(row, column)) for column, name in enumerate(names)}
            for row in range(last.ntuples)
        ]

    def value(self, expression: str) -> str:
        """Return the value of an expression."""
        return self.rows(f"SELECT ({expression}) AS value")[0]["value"]

    def setting(self, name: str) -> str:
        """Return the server's value of a parameter that is not one of this session's settings."""
        if name == "synchronous_commit":
            return self.value(self.commit_level_expression())
        return self.value(f"current_setting({literal(name)})")

    def commit_level_expression(self) -> str:
        """Return SQL for the server's synchronous_commit, which a setting of this session's role or database hides."""
        source = self.value("SELECT source FROM pg_settings WHERE name = 'synchronous_commit'")
        is_hidden = source not in ("default", "configuration file", "command line")
        return _COMMIT_LEVEL_WITHOUT_ROLE if is_hidden else "current_setting('synchronous_commit')"

    def password_verifier(self, user: str, password: str) -> str:
        """Return what the server stores of a password, so that no statement contains the password itself."""
        return self._connection.encrypt_password(password.encode(), user.encode(), b"scram-sha-256").decode()

    def _discard_copy_data(self, deadline: float) -> None:
        while (size := self._connection.get_copy_data(1)[0]) >= 0:
            if size == 0:
                self._wait(select.POLLIN, deadline)
                self._connection.consume_input()

    def _wait(self, event: int, deadline: float) -> None:
        poller = select.poll()
        poller.register(self._connection.socket, event)
        while not poller.poll(100):
            if time.monotonic() > deadline:
                self.close()
                raise NoResponse("PostgreSQL does not respond")
            if cancelled():
                self.close()
                raise Cancelled("the call was cancelled while it waited for PostgreSQL")

    def _close_broken(self) -> Failed:
        reason = " ".join(_text(self._connection.error_message).split())
        self.close()
        return Failed(f"PostgreSQL: {reason}")


def _text(value: bytes | None) -> str:
    return (value or b"").decode(errors="replace")
