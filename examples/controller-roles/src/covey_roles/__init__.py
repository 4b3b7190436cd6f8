"""A controller for the roles, databases and grants of one PostgreSQL that the whole cluster shares."""

import hashlib
import hmac
from base64 import b64decode
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any

import covey
from psycopg.sql import SQL, Composable, Composed, Identifier, Literal
from pydantic import BaseModel

from .session import Session, open_session

MAX_NAME_BYTES = 63

# What these queries omit is neither listed nor changed. Their columns are the attributes of each class.
ROLES = """
    SELECT rolname AS "Name", rolcanlogin AS "Login", rolconnlimit AS "ConnectionLimit" FROM pg_roles
    WHERE NOT rolsuper AND rolname !~ '^pg_' AND rolname <> current_user"""
DATABASES = """
    SELECT datname AS "Name", pg_get_userbyid(datdba) AS "Owner", pg_encoding_to_char(encoding) AS "Encoding"
    FROM pg_database
    WHERE NOT datistemplate AND datname NOT IN ('postgres', 'template0', 'template1', current_database())"""
GRANTS = f"""
    SELECT DISTINCT datname AS "Database", pg_get_userbyid(grantee) AS "Role", privilege_type AS "Privilege"
    FROM pg_database, aclexplode(coalesce(datacl, acldefault('d', datdba)))
    WHERE datname IN (SELECT "Name" FROM ({DATABASES}) AS databases)
    AND pg_get_userbyid(grantee) IN (SELECT "Name" FROM ({ROLES}) AS roles)"""

PRIVILEGES = {"CONNECT": SQL("CONNECT"), "CREATE": SQL("CREATE"), "TEMPORARY": SQL("TEMPORARY")}


class Options(BaseModel, extra="forbid"):
    """`server` is a libpq connection string without the password."""

    server: str
    password: covey.Secret


class Roles(covey.Controller):
    """All its classes have `scope: cluster`, so covey calls it on one node at a time."""

    description = "roles.yaml"
    options: Options

    def discover(self) -> Iterator[covey.Found]:
        """List the three classes. A password cannot be read back."""
        with self._session() as session:
            for class_name, query in (("Role", ROLES), ("Database", DATABASES)):
                for row in session.execute(query):
                    name = row.pop("Name")
                    yield covey.Found(class_name, key={"Name": name}, **row)
            for row in session.execute(GRANTS):
                yield covey.Found("Grant", key=row)

    @covey.secret_check
    def has_password(self, role: covey.Resource, attribute: str, password: str | None) -> bool:
        """Compare a password with the role's hash, so that covey notices when somebody has changed it."""
        with self._session() as session:
            row = session.execute("SELECT rolpassword FROM pg_authid WHERE rolname = %s", [role.key["Name"]]).fetchone()
        hashed = row["rolpassword"] if row else None
        return _matches_scram(password, hashed) if password and hashed else not (password or hashed)

    def read(self, resource: covey.Resource) -> dict[str, Any]:
        """Return a database's size."""
        query = 'SELECT pg_database_size(oid) AS "Size" FROM pg_database WHERE datname = %s'
        with self._session() as session:
            row = session.execute(query, [resource.key["Name"]]).fetchone()
        if row is None:
            raise covey.Gone(f"the database {resource.key['Name']} was dropped")
        return row

    def define(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        """Create a resource in one statement, so that a takeover never finds half of it."""
        with self._session() as session:
            if resource.class_name == "Role":
                name = resource.key["Name"]
                statement = SQL("CREATE ROLE {} {}").format(_quote(name), _role_options(session, name, values))
            elif resource.class_name == "Database":
                template = SQL("CREATE DATABASE {} OWNER {} TEMPLATE template0")
                statement = template.format(_quote(resource.key["Name"]), _quote(values["Owner"]))
                if values.get("Encoding"):
                    statement += SQL(" ENCODING {}").format(Literal(values["Encoding"]))
            else:
                statement = SQL("GRANT {} ON DATABASE {} TO {}").format(*_grant_parts(session, resource))
            session.execute(statement)

    def set(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        """Change a role or a database. A grant has only its key."""
        name = resource.key["Name"]
        with self._session() as session:
            if resource.class_name == "Role":
                role = _quote_managed(session, ROLES, name)
                session.execute(SQL("ALTER ROLE {} {}").format(role, _role_options(session, name, values)))
            else:
                database = _quote_managed(session, DATABASES, name)
                session.execute(SQL("ALTER DATABASE {} OWNER TO {}").format(database, _quote(values["Owner"])))

    def undefine(self, resource: covey.Resource) -> None:
        """Remove a resource. The server refuses a database that is in use, and a role that owns something."""
        with self._session() as session:
            if resource.class_name == "Role":
                statement = SQL("DROP ROLE {}").format(_quote_managed(session, ROLES, resource.key["Name"]))
            elif resource.class_name == "Database":
                statement = SQL("DROP DATABASE {}").format(_quote_managed(session, DATABASES, resource.key["Name"]))
            else:
                statement = SQL("REVOKE {} ON DATABASE {} FROM {}").format(*_grant_parts(session, resource))
            session.execute(statement)

    def _session(self) -> AbstractContextManager[Session]:
        return open_session(self.options.server, self.options.password.get_secret_value(), self.node)


def _matches_scram(password: str, hashed: str) -> bool:
    """`hashed` is SCRAM-SHA-256$ITERATIONS:SALT$STORED_KEY:SERVER_KEY, as in RFC 5803."""
    if not hashed.startswith("SCRAM-SHA-256$"):
        return False
    if not password.isascii():  # The server may have normalized it, so a mismatch would prove nothing.
        return True
    _, iterations, salt, _, server_key = hashed.replace("$", ":").split(":")
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), b64decode(salt), int(iterations))
    return hmac.compare_digest(hmac.digest(salted, b"Server Key", "sha256"), b64decode(server_key))


def _quote(name: str) -> Identifier:
    """Refuse a name that the server would cut short, since it would then mean another object."""
    if len(name.encode()) > MAX_NAME_BYTES or not name.isprintable():
        raise covey.Failed(f"invalid name {name!r}", f"use printable characters, at most {MAX_NAME_BYTES} bytes")
    return Identifier(name)


def _quote_managed(session: Session, query: str, name: str) -> Identifier:
    """Refuse a name that a query does not list."""
    if name not in [row["Name"] for row in session.execute(query)]:
        raise covey.Failed(f"{name!r} does not exist, or is protected")
    return Identifier(name)


def _grant_parts(session: Session, grant: covey.Resource) -> tuple[SQL, Identifier, Identifier]:
    database = _quote_managed(session, DATABASES, grant.key["Database"])
    role = _quote_managed(session, ROLES, grant.key["Role"])
    return PRIVILEGES[grant.key["Privilege"]], database, role


def _role_options(session: Session, name: str, values: dict[str, Any]) -> Composed:
    options: list[Composable] = []
    if "Login" in values:
        options.append(SQL("LOGIN" if values["Login"] else "NOLOGIN"))
    if "ConnectionLimit" in values:
        options.append(SQL("CONNECTION LIMIT {}").format(Literal(values["ConnectionLimit"])))
    if values.get("Password"):  # The server may log the statement, so it gets only the hash.
        hashed = session.pgconn.encrypt_password(values["Password"].encode(), name.encode(), b"scram-sha-256")
        options.append(SQL("PASSWORD {}").format(Literal(hashed.decode())))
    elif "Password" in values:
        options.append(SQL("PASSWORD NULL"))
    return SQL(" ").join(options)
