"""Instances of the `postgresql` controller that keep one controller object, as a worker of failover does."""

import functools
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import ExitStack
from typing import Any

import psycopg
from anyio.from_thread import start_blocking_portal
from covey.controllers.kit.harness import open_harness
from covey.controllers.kit.replication_contract import BLOCKED_SECONDS, Instance

from support.postgresql import on_instances


def on_workers(test: Callable[..., None]) -> Callable[..., None]:
    """Like `on_instances`, but what the controller remembers, such as its session, lasts from call to call."""

    @functools.wraps(test)
    def run(*instances: Instance, **fixtures: Any) -> None:
        with ExitStack() as stack:
            portal = stack.enter_context(start_blocking_portal())
            for instance in instances:
                opening = open_harness(instance._bound, instance._options, instance.driver.directory, instance._node)
                harness = stack.enter_context(portal.wrap_async_context_manager(opening))
                (resource,) = portal.call(harness.discover)
                instance.call = functools.partial(portal.call, harness.replicate, resource)
                stack.callback(delattr, instance, "call")
            test(*instances, **fixtures)

    return on_instances(run)


def connect(instance: Instance, database: str = "postgres") -> psycopg.Connection:
    """Open a client's session."""
    host, port = instance.driver.address, instance.driver.port
    return psycopg.connect(host=host, port=port, user="app", dbname=database, autocommit=True, client_encoding="utf8")


def read_text(instance: Instance, query: str) -> str:
    """Return the first column of a query's result, a row on each line."""
    with connect(instance) as session:
        return "\n".join(row[0] for row in session.execute(query.encode()))


def append(instance: Instance, line: str, file: str = "postgresql.conf") -> None:
    """Add a line to one of the server's files."""
    with (instance.driver.data / file).open("a") as output:
        output.write(f"{line}\n")


def replicate(primary: Instance, *replicas: Instance) -> list[str]:
    """Create a primary with the row 1 and replicas for which its commits wait. Return their data ids."""
    target = primary.create_primary()
    data_ids = [replica.rejoin(target) for replica in replicas]
    primary.call("configure_primary", primary.settings(1, *data_ids))
    return data_ids


def await_report(instance: Instance, field: str, text: str) -> None:
    """Wait until a field of the status mentions a text."""
    instance.wait_until(f"report {text!r} in {field}", lambda status: text in str(getattr(status, field)))


def await_health(instance: Instance) -> None:
    """Wait until the status has no complaint but warnings."""
    instance.wait_until(
        "be healthy", lambda status: not (status.refusing or status.recovering or status.unfit or status.alerts)
    )


def begin_waiting_write(instance: Instance, row: int) -> Any:
    """Begin a write, and require that it is not acknowledged."""
    write = instance.begin_write(row)
    assert not wait([write], BLOCKED_SECONDS).done, f"the commit of row {row} must wait"
    return write


def overflow_savepoints(session: psycopg.Connection) -> None:
    """Leave a transaction open that has more writing savepoints than a snapshot can list."""
    session.execute("BEGIN")
    for _ in range(70):
        session.execute("SAVEPOINT s; INSERT INTO rows VALUES (-1)")
