"""Database sessions that an earlier actor cannot use once a later one has begun.

covey cannot recall a statement that is already sent. `CREATE DATABASE` cannot share a transaction with a check of the
fencing token, so whole sessions are fenced instead. Each one has its token in its name, and begins with three steps:

1. It records its token.
2. It gives up if a greater one is recorded. This stops an earlier actor that connects late.
3. It ends the sessions with smaller tokens. This stops an earlier actor that has passed step 2 already.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import covey
import psycopg
from psycopg.rows import DictRow, dict_row

Session = psycopg.Connection[DictRow]

END_EARLIER_SESSIONS = """
    SELECT pg_terminate_backend(pid, 3000) AS has_ended FROM pg_stat_activity
    WHERE usename = current_user AND substring(application_name FROM '^covey ([0-9]+) ')::bigint < %s"""


@contextmanager
def open_session(server: str, password: str, node: covey.Node) -> Iterator[Session]:
    """Yield a fenced session. Raises Retry if the server or the fence is in the way, and Failed for other errors."""
    token = node.fencing_token
    if not token:
        raise covey.Retry("this node is no longer the actor")
    name = f"covey {token} {node.name}"
    try:
        with Session.connect(
            server, password=password, application_name=name, connect_timeout=5, autocommit=True, row_factory=dict_row
        ) as session:
            _fence(session, token)
            yield session
    except psycopg.OperationalError as error:
        raise covey.Retry(str(error)) from error
    except psycopg.Error as error:
        raise covey.Failed(error.diag.message_primary or str(error)) from error


def _fence(session: Session, token: int) -> None:
    session.execute("INSERT INTO covey_tokens VALUES (%s) ON CONFLICT DO NOTHING", [token])
    if session.execute("SELECT token FROM covey_tokens WHERE token > %s", [token]).rowcount:
        raise covey.Retry(f"a later actor has taken over from the fencing token {token}")
    if not all(row["has_ended"] for row in session.execute(END_EARLIER_SESSIONS, [token])):
        raise covey.Retry("a session of an earlier actor is still ending")
