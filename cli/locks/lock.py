"""`covey lock`, which runs a command under a lock, and `covey registry locks`."""

from dataclasses import asdict
from typing import Any

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.imports import permanent_imports
from covey.cli.core.options import DURATION, settings
from covey.cli.core.output import Block, Table, print_error
from covey.cli.core.session import Session, run_in_session, run_query
from covey.errors import CoveyError, LockBusy, Timeout

from .command_line import LockCommandLine


@click.command(
    "lock",
    cls=LockCommandLine,
    examples=[
        "covey lock backup -- ./backup.sh",
        "covey lock db --ttl 30s --no-wait -- ./migrate --all",
        "covey lock nightly --no-wait --conflict-exit-code 0 --hold 1m -- ./report.sh",
    ],
)
@click.argument("name")
@click.argument("words", metavar="[--] COMMAND…", nargs=-1, required=True)
@click.option(
    "--ttl", type=DURATION, default="10s", show_default=True, metavar="TIME", help="The lease's time to live."
)
@click.option(
    "--grace",
    type=DURATION,
    metavar="TIME",
    help="Time between SIGTERM and SIGKILL (default: a fifth of --ttl, at most 10s).",
)
@click.option("--no-wait", is_flag=True, help="Do not wait if the lock is held.")
@click.option(
    "--conflict-exit-code",
    type=click.IntRange(0, 255),
    metavar="N",
    help="Exit code if the lock is held (default: 5 with --no-wait, 7 after --timeout). With 0, nothing is printed.",
)
@click.option("--hold", type=DURATION, metavar="TIME", help="Keep the lock until this long after acquiring it.")
def command(
    name: str,
    words: tuple[str, ...],
    ttl: float,
    grace: float | None,
    no_wait: bool,
    conflict_exit_code: int | None,
    hold: float | None,
) -> int:
    """Run a command while holding a cluster-wide lock.

    Waits for the lock, in order of arrival, for up to --timeout (default: indefinitely). COMMAND runs in its own
    process group, with the fencing token in COVEY_FENCING_TOKEN and the lock's registry key in COVEY_LOCK_KEY. Signals
    are passed on to it, and its exit code is returned. Processes that it leaves in the group are terminated. Put
    covey's options before COMMAND.

    If the lock cannot be renewed, the group gets SIGTERM and then SIGKILL before anybody else can acquire the lock, and
    the exit code is 6. The group is also terminated if this process is killed or stopped.
    """
    with permanent_imports():
        from covey.components.client.connection import connect

        from .run_locked import LockedCommand

    timeout, as_json = settings().timeout, settings().output == "json"
    wait = False if no_wait else True if timeout is None else timeout

    async def run_locked(session: Session) -> int:
        if no_wait or not session.bus.node.number:
            await session.registry().status()  # Its error explains why this node has no registry.
        async with connect(session.settings.state_directory) as bus:
            return await LockedCommand(bus, name, ttl, grace, wait).run(words, hold or 0.0)

    # Errors are printed here, because the root command would take `-o json` in COMMAND for its own option.
    try:
        return run_in_session(run_locked, endless=True)
    except LockBusy as busy:
        conflict = busy if no_wait else Timeout(f"gave up after {wait:g} s: {busy.message}", "the command was not run")
        if "hold" in busy.details:  # This is no conflict, because no other process runs the command either.
            conflict_exit_code = None
        if conflict_exit_code != 0:
            print_error(conflict, as_json=as_json)
        return conflict.exit_code if conflict_exit_code is None else conflict_exit_code
    except CoveyError as error:
        print_error(error, as_json=as_json)
        return error.exit_code


@standalone_command("locks", examples=["covey registry locks", "covey registry locks db -o json"])
@click.argument("prefix", default="")
def locks(prefix: str) -> int:
    """List the locks whose names start with PREFIX, and their holders.

    TOKEN is the holder's fencing token, and WAITING the number of processes queued behind it.
    """

    async def fetch(session: Session) -> Any:
        from covey.components.client.locks.queue import escape_name, holders
        from covey.components.client.registry.watch import read_listing
        from covey.components.records.registry_keys import LOCKS_PREFIX

        items, _ = await read_listing(session.registry(), LOCKS_PREFIX + escape_name(prefix))
        return [asdict(holder) for holder in holders(items)]

    def render(data: list[dict[str, Any]]) -> list[Block]:
        columns = ("name", "node", "pid", "token", "lease", "waiting", "value")
        return [
            Table(
                columns, [tuple(holder[column] for column in columns) for holder in data], "no locks are held", cut=True
            )
        ]

    return run_query(fetch, render)
