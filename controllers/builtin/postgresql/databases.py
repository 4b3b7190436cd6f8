"""Checks that this host has the locales and libraries that the user's databases need. Replay needs neither."""

import time

from covey.errors import Failed

from .access import PASSWORDLESS_METHODS, find_owner_method
from .server import Server
from .session import Refused, Session, literal

FIRST_CHECK_SECONDS = 3.0
"""The delay before the first check. A takeover starts a new controller, and must not wait for these checks."""

CHECK_SECONDS = 60.0
RECHECK_SECONDS = 10.0
"""How often a database is checked: without a problem, and with one."""

_DATABASES = "SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate AND datconnlimit > -2 ORDER BY 1"

_LIBRARIES = """
SELECT DISTINCT probin FROM pg_proc JOIN pg_depend ON (classid, objid, deptype) = (pg_proc.tableoid, pg_proc.oid, 'e')
WHERE probin <> '' ORDER BY 1
"""
"""The libraries of the extensions. Only loading one shows whether the libraries that it needs in turn are there."""

_LOAD_ERRORS = ("could not access file", "could not load library", "incompatible library")


class Databases:
    """The databases of one server. Each call connects to at most one, so that it takes little time."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._due_at: dict[str, float] = {}
        self._problems: dict[str, str] = {}

    def find_problems(self, session: Session, rules: str) -> list[str]:
        """Return what is known to be missing. Databases to which pg_hba.conf does not admit the owner are left out."""
        owner, now = self._server.data.owner().pw_name, time.monotonic()
        names = [row["datname"] for row in session.rows(_DATABASES)]
        names = [name for name in names if find_owner_method(rules, owner, name) in PASSWORDLESS_METHODS]
        self._due_at = {name: self._due_at.get(name, now + FIRST_CHECK_SECONDS) for name in names}
        name = min(names, key=self._due_at.__getitem__, default="")
        if name and self._due_at[name] < now:
            self._problems[name] = self._find_problem(name)
            self._due_at[name] = now + (RECHECK_SECONDS if self._problems[name] else CHECK_SECONDS)
        self._problems = {name: self._problems.get(name, "") for name in names}
        return [f"the database {name} cannot be used here: {text}" for name, text in self._problems.items() if text]

    def _find_problem(self, name: str) -> str:
        try:
            with self._server.connect(name) as session:
                for row in session.rows(f"SET lc_messages = 'C'; {_LIBRARIES}"):
                    session.rows(f"LOAD {literal(row['probin'])}")
        except Refused as error:
            return error.message
        except Failed as error:  # A busy database or a locked catalog says nothing about this host.
            return error.message if any(text in error.message for text in _LOAD_ERRORS) else ""
        return ""
