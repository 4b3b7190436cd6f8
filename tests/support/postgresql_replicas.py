"""What an administrator does to PostgreSQL's replicas, for the tests of following and rejoining."""

import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest
from covey.controllers.api.replication import Primary
from covey.controllers.builtin.postgresql.directory import DataDirectory
from covey.controllers.builtin.postgresql.monitor import Monitor
from covey.controllers.builtin.postgresql.options import InstanceOptions, PostgresqlOptions
from covey.controllers.builtin.postgresql.server import Server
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


def remove_old_wal(instance):
    """Make a primary remove all WAL that no slot keeps."""
    alter_system(instance, "wal_keep_size", "0")
    for _ in range(2):
        fill_segments(instance, 2)
        instance.driver.sql("CHECKPOINT")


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


def read_options(instance: Instance) -> InstanceOptions:
    """Return the options with which the controller manages an instance."""
    return PostgresqlOptions.model_validate(instance.driver.options()).instances["main"]


@contextmanager
def monitoring(instance: Instance) -> Iterator[Monitor]:
    """Yield a monitor that lasts, as a worker's does. What it finds in the background is in a later status."""
    options = read_options(instance)
    monitor = Monitor(Server(options, DataDirectory(options.data, instance.name)))
    try:
        yield monitor
    finally:
        monitor.disconnect()
        for thread in threading.enumerate():
            if thread.name == "postgresql background":
                thread.join()


def share_backlog(primary: Instance, *replicas: Instance) -> None:
    """Let a primary publish its backlog, and its replicas copy that, as their workers do every few seconds."""
    for instance in (primary, *replicas):
        if instance is not primary:
            instance.catch_up(primary)
        with monitoring(instance) as monitor:
            monitor.backlog.update(monitor.await_state())


class Archive:
    """An archive that refuses to overwrite a file. Its command hangs or fails while a file of that name exists."""

    def __init__(self, instance: Instance) -> None:
        self.path = instance.driver.data.with_name("archive")
        self.path.mkdir()
        shutil.chown(self.path, self.path.parent.owner())
        self.hang, self.fail = self.path / "hang", self.path / "fail"
        checks = f"while test -f {self.hang}; do sleep 0.1; done; test ! -f {self.fail} && test ! -f {self.path}/%f"
        self.settings = ("archive_mode = on", f"archive_command = '{checks} && cp %p {self.path}/%f'")
        self.restore_setting = f"restore_command = 'echo %f >> {self.path}/requests; cp {self.path}/%f %p'"

    def read_requests(self) -> list[str]:
        """Return the files for which restore_command has run."""
        return (self.path / "requests").read_text().split()

    def has(self, names: list[str]) -> bool:
        """Return whether all of these segments are complete."""
        return all((self.path / name).exists() and (self.path / name).stat().st_size == 1 << 20 for name in names)
