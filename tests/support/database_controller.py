"""A restorable controller for the databases of a real PostgreSQL server. It is installed as a package of its own.

The environment names the server in `PGHOST`, `PGPORT` and `PGUSER`, its programs in `DATABASE_PROGRAMS`, and the
directory of the copies in `DATABASE_COPIES`.
"""

import os
import subprocess
from pathlib import Path
from typing import Any

import covey
import psycopg


def execute(statement: str) -> list[tuple[Any, ...]]:
    try:
        with psycopg.connect(dbname="postgres", autocommit=True) as connection:
            cursor = connection.execute(statement.encode())
            return cursor.fetchall() if cursor.description else []
    except psycopg.Error as error:
        raise covey.Failed(str(error).splitlines()[0]) from None


def run(program: str, *arguments: object) -> None:
    command = [Path(os.environ["DATABASE_PROGRAMS"]) / program, *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise covey.Failed(result.stderr.splitlines()[0])


def read_limits() -> dict[str, int]:
    """Return the connection limit of each database that is not PostgreSQL's own."""
    return dict(execute("SELECT datname, datconnlimit FROM pg_database WHERE datname !~ '^(template|postgres)'"))


def copy_path(resource: covey.Resource, point: covey.SavePoint) -> Path:
    return Path(os.environ["DATABASE_COPIES"]) / f"{resource.key['Name']}.{point}"


class Databases(covey.Controller, covey.Restorable):
    """The class has no `change_deadline`. An empty copy stands for a database that does not exist."""

    scope = "node"

    def describe(self) -> dict[str, Any]:
        attributes = {
            "Name": {"type": "string", "kind": "persistent"},
            "Limit": {"type": "int32", "kind": "persistent", "writable": True, "required": True},
        }
        described = {"version": 1, "scope": self.scope, "key": ["Name"], "attributes": attributes}
        return {"covey": 5, "classes": {"Database": described}}

    def discover(self) -> list[covey.Found]:
        return [covey.Found("Database", key={"Name": name}, Limit=limit) for name, limit in read_limits().items()]

    def define(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        execute(f"CREATE DATABASE {resource.key['Name']} CONNECTION LIMIT {values['Limit']}")

    def set(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        execute(f"ALTER DATABASE {resource.key['Name']} CONNECTION LIMIT {values['Limit']}")

    def undefine(self, resource: covey.Resource) -> None:
        """The server refuses this while a client is connected."""
        execute(f"DROP DATABASE IF EXISTS {resource.key['Name']}")

    def save(self, resource: covey.Resource, point: covey.SavePoint) -> None:
        name, copy = resource.key["Name"], copy_path(resource, point)
        unfinished = copy.with_name(f"{copy.name}.new")
        unfinished.write_bytes(b"")
        if name in read_limits():
            run("pg_dump", "--format=custom", "--file", unfinished, name)
        unfinished.replace(copy)

    def restore(self, resource: covey.Resource, point: covey.SavePoint) -> dict[str, Any] | None:
        """Like most real ones, this ends the sessions of whatever is there, and replaces it."""
        name, copy = resource.key["Name"], copy_path(resource, point)
        execute(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")
        if not copy.stat().st_size:
            return None
        run("pg_restore", "--create", "--exit-on-error", "--dbname=postgres", copy)
        return {"Limit": read_limits()[name]}

    def has_removal_copy(self, resource: covey.Resource) -> bool:
        copy = copy_path(resource, "removal")
        return copy.exists() and copy.stat().st_size > 0


class SharedDatabases(Databases):
    """The same class with `scope: cluster`, for nodes that share the server and the copies."""

    scope = "cluster"
    has_shared_copies = True
