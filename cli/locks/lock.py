"""`covey lock`, which runs a command under a lock, and `covey registry locks`."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

import click

from ...errors import LockBusy, Timeout
from ..core.command_types import standalone_command
from ..core.options import DURATION, settings
from ..core.output import Block, Table
from ..core.session import Session, run_in_session, run_query


@standalone_command(
    "lock", examples=["covey lock backup -- ./backup.sh", "covey lock db --ttl 30s --no-wait -- ./migrate --all"]
)
@click.argument("name")
@click.argument("words", metavar="-- COMMAND…", nargs=-1, required=True)
@click.option(
    "--ttl", type=DURATION, default="10s", show_default=True, metavar="TIME", help="The lease's time to live."
)
@click.option(
    "--grace",
    type=DURATION,
    metavar="TIME",
    help="Time between SIGTERM and SIGKILL (default: a fifth of --ttl, at most 10s).",
)
@click.option("--no-wait", is_flag=True, help="Exit with code 5 if the lock is held.")
def command(name: str, words: tuple[str, ...], ttl: float, grace: float | None, no_wait: bool) -> int:
    """Run a command while holding a cluster-wide lock.

    Waits for the lock, in order of arrival, for up to --timeout (default: indefinitely). COMMAND runs in its own
    process group, with the fencing token in COVEY_FENCING_TOKEN and the lock's registry key in COVEY_LOCK_KEY. Signals
    are passed on to it, and its exit code is returned. Processes that it leaves in the group are terminated.

    If the lock cannot be renewed, the group gets SIGTERM and then SIGKILL before anybody else can acquire the lock, and
    the exit code is 6. The group is also terminated if this process is killed or stopped.
    """
    from ...components.connection import connect
    from .run_locked import LockedCommand

    timeout = settings().timeout
    wait = False if no_wait else True if timeout is None else timeout

    async def work(session: Session) -> int:
        if no_wait or not session.bus.node.number:  # its error says why this node has no registry
            await session.call("registry", "status")
        try:
            async with connect(session.settings.state_directory) as bus:
                return await LockedCommand(bus, name, ttl, grace, wait).run(words)
        except LockBusy as busy:
            if no_wait:
                raise
            raise Timeout(f"gave up after {timeout:g} s: {busy.message}", "the command was not run") from None

    return run_in_session(work, endless=True)


@standalone_command("locks", examples=["covey registry locks", "covey registry locks db -o json"])
@click.argument("prefix", default="")
def locks(prefix: str) -> int:
    """List the locks whose names start with PREFIX, and their holders.

    TOKEN is the holder's fencing token, and WAITING the number of processes queued behind it.
    """

    async def ask(session: Session) -> Any:
        from ...components.registry.locks.queue import LOCKS, escaped, holders

        items = (await session.call("registry", "ls", prefix=LOCKS + escaped(prefix)))["items"]
        return [asdict(holder) for holder in holders(items)]

    def text(data: list[dict[str, Any]]) -> list[Block]:
        columns = ("name", "node", "pid", "token", "lease", "waiting", "value")
        return [
            Table(columns, [tuple(one[column] for column in columns) for one in data], "no locks are held", cut=True)
        ]

    return run_query(ask, text)
