"""What an administrator does to PostgreSQL's replicas, for the tests of following and rejoining."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest
from covey.controllers.api.replication import Primary
from covey.controllers.kit.replication_contract import Instance
from covey.errors import Diverged

from support.postgresql import Database


def configure(instance: Instance, *lines: str) -> None:
    """Append lines to postgresql.conf."""
    with (instance.driver.data / "postgresql.conf").open("a") as file:
        file.write("".join(f"{line}\n" for line in lines))


def create_primary(instance: Instance, *settings: str) -> Primary:
    """Create the primary of term 1 with these settings and the row 1."""
    instance.driver.create()
    configure(instance, *settings)
    instance.call("start_instance")
    primary = instance.promote(1)
    instance.write(1)
    return primary


def add_member(primary: Instance, replica: Instance) -> str:
    """Clone a replica in term 1, make commits wait for it, and return its data id."""
    data_id = replica.rejoin(Primary(primary.name, primary.driver.address, 1))
    primary.call("configure_primary", primary.settings(1, data_id))
    return data_id


def diverge(first: Instance, second: Instance) -> Primary:
    """Leave the former primary stopped with the row 2, and the new one running with the row 3 instead."""
    second.catch_up(first)
    second.call("start_instance")
    first.write(2)
    first.call("stop_instance")
    primary = second.promote(2)
    second.write(3)
    return primary


def refusal(instance: Instance, primary: Primary) -> Diverged:
    """Return why a copy cannot follow a primary."""
    with pytest.raises(Diverged) as raised:
        instance.call("follow", primary)
    return raised.value


def alter_system(instance: Instance, name: str, value: str) -> None:
    """Set a parameter in the running server."""
    instance.driver.sql(f"ALTER SYSTEM SET {name} = $${value}$$")
    instance.driver.sql("SELECT pg_reload_conf()")


def fill_segments(instance: Instance, count: int) -> list[str]:
    """Finish WAL segments, and return their names."""
    switch = "SELECT pg_walfile_name(pg_switch_wal()) FROM pg_logical_emit_message(false, 'test', '')"
    return [instance.driver.sql(switch)[0] for _ in range(count)]


def connect(instance: Instance, **options: str) -> psycopg.Connection:
    """Open a client's connection."""
    server = instance.driver
    return psycopg.connect(
        host=server.address, port=server.port, user="app", dbname="postgres", autocommit=True, **options
    )


def copy_files(source: Path, destination: Path) -> None:
    """Copy a directory over another one, without emptying that."""
    subprocess.run(["cp", "-aT", source, destination], check=True)


@contextmanager
def running_by_hand(server: Database) -> Iterator[None]:
    """Run a server that no instance of the test manages."""
    server.start_by_hand()
    try:
        yield
    finally:
        server.run("pg_ctl", "stop", "-D", server.data, "-m", "immediate")
