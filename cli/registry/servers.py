"""`covey registry` commands that add, remove, start and stop registry servers."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import TYPE_CHECKING, NamedTuple

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.hazards import if_safe_option
from covey.cli.core.node_names import NODE
from covey.cli.core.output import Table
from covey.cli.core.session import Session, run_query
from covey.cli.core.waiting import ignored_wait_option, wait_option
from covey.components.operations.hazards import IfSafe, guarding, let_force_accept, warn_of_pending_fencings
from covey.components.operations.node_numbers import node_number
from covey.components.operations.waiting import poll_until

if TYPE_CHECKING:
    from covey.components.interfaces.dcm import DcmMethods
    from covey.components.interfaces.registry import RegistryStatus, ServerStatus

TIMEOUT_SECONDS = 60.0
"""Default timeout in seconds, which allows a new server to catch up."""


class Goal(NamedTuple):
    """A state of a server to wait for. `text` completes "waiting for the server to"."""

    text: str
    is_reached: Callable[[ServerStatus], bool]


VOTING = Goal("vote", lambda server: server.state in ("primary", "follower"))
STOPPED = Goal(
    "be offline", lambda server: server.state == "offline" and server.incarnation is None and not server.timed_out
)
"""While a server is stopping, it is offline but still reports a log position."""


def server_name(server: ServerStatus) -> str:
    """Return a server's node name, or its number if the name is unknown."""
    return server.name or str(server.number)


def servers_table(servers: list[ServerStatus]) -> Table:
    """Render each server's state, log position and lag."""
    rows = [
        (server_name(server), _format_state(server), ".".join(map(str, server.incarnation or ())), server.lag)
        for server in servers
    ]
    return Table(("server", "state", "incarnation", "lag"), rows, "no servers known")


def _format_state(server: ServerStatus) -> str:
    """Return a server's state. Offline learners and lagging followers are marked, since no quorum relies on them."""
    if server.timed_out:
        return "unknown (timed out)"
    if server.far_behind:
        return f"{server.state}, far behind"
    return "learner, offline" if server.state == "offline" and not server.voter else server.state


@standalone_command("define-server", examples=["covey registry define-server 2 3", "covey registry define-server n2"])
@click.argument("nodes", type=NODE, metavar="N…", nargs=-1, required=True)
@wait_option
def define_server(nodes: tuple[str, ...], wait: bool) -> int:
    """Add registry servers, one at a time.

    N is a node number or name. A new server starts as a learner and becomes a voter once it has caught up. The
    command returns when all are voters.

    Use 3 or 5 servers. Writes need a majority, so 3 servers tolerate one failure and 2 tolerate none.
    """
    return _change_servers(
        nodes,
        lambda dcm, number: dcm.registry_define_server(number=number),
        VOTING if wait else None,
        starts_server=True,
    )


@standalone_command("undefine-server", examples=["covey registry undefine-server 3"])
@click.argument("node", type=NODE, metavar="N")
@click.option("--if-safe", is_flag=True, expose_value=False, help="No effect: this command never costs the quorum.")
@ignored_wait_option
def undefine_server(node: str) -> int:
    """Remove a node's registry server and quarantine its replica.

    N is a node number or name. The node stays in the cluster. A primary transfers leadership first. Fails for the last
    server, or if the registry would lose quorum.
    """
    return _change_servers(
        (node,),
        lambda dcm, number: dcm.registry_undefine_server(number=number),
        None,
        review=_warn_if_no_failure_is_tolerated,
    )


def _warn_if_no_failure_is_tolerated(session: Session, status: RegistryStatus) -> None:
    """Warn if the registry has too few voting servers to survive the failure of one."""
    # `tolerates` assumes that all voters are healthy. Their reported health could cause a false warning here, because a
    # new primary may not have heard from all of them yet.
    if status.tolerates == 0:
        session.report_warning(
            "the registry now tolerates no server failure; add a server with `covey registry define-server NODE`"
        )


@standalone_command("online", examples=["covey registry online 3 --wait"])
@click.argument("node", type=NODE, metavar="N")
@wait_option
def online(node: str, wait: bool) -> int:
    """Start a registry server that was stopped with `covey registry offline`.

    N is a node number or name. The command returns when the server has caught up and is voting.
    """
    return _change_servers(
        (node,),
        lambda dcm, number: dcm.registry_online(number=number),
        VOTING if wait else None,
        starts_server=True,
    )


@standalone_command("offline", examples=["covey registry offline 3"])
@click.argument("node", type=NODE, metavar="N")
@click.option("--force", is_flag=True, help="Like --allow-outage, unless --if-safe is given.")
@if_safe_option
@click.option("--wait/--no-wait", default=True, help="Wait until the server has stopped (default: wait).")
def offline(node: str, force: bool, if_safe: IfSafe, wait: bool) -> int:
    """Stop a node's registry server until `covey registry online`.

    N is a node number or name. The node stays online, and the server still counts towards the quorum size. It is
    refused if the registry would lose quorum: that blocks all writes, and stops the failover services.
    """
    if_safe = let_force_accept(if_safe, force)
    forced = {"forced": True} if if_safe is False else {}
    return _change_servers(
        (node,),
        lambda dcm, number: dcm.registry_offline(number=number, **forced),
        STOPPED if wait else None,
        lambda session: guarding(session, if_safe, "server", [node], waits=wait),
    )


def _change_servers(
    nodes: tuple[str, ...],
    change: Callable[[DcmMethods, int], Awaitable[object]],
    goal: Goal | None,
    guard: Callable[[Session], AbstractAsyncContextManager[object]] = nullcontext,
    review: Callable[[Session, RegistryStatus], None] | None = None,
    *,
    starts_server: bool = False,
) -> int:
    """Change one server after another, and wait for each to reach `goal` if there is one.

    `review` gets the registry's status after the last change.
    """

    async def request(session: Session) -> dict[str, list[ServerStatus]]:
        numbers = [await node_number(session, node) for node in nodes]
        if starts_server:
            await warn_of_pending_fencings(session)
        async with guard(session):
            for node, number in zip(nodes, numbers, strict=True):
                await change(session.dcm(), number)
                if goal:
                    await _wait_for_server(session, node, number, goal)
        status = await session.registry().status()
        if review:
            review(session, status)
        return {"servers": status.servers}

    return run_query(request, lambda data: [servers_table(data["servers"])], timeout=TIMEOUT_SECONDS)


async def _wait_for_server(session: Session, node: str, number: int, goal: Goal) -> None:
    async def fetch() -> ServerStatus | None:
        servers = (await session.registry().status()).servers
        return next((server for server in servers if server.number == number), None)

    def describe(server: ServerStatus | None) -> str:
        if server is None:
            return f"registry server {node}: not listed"
        lag = f", {server.lag} entries behind" if server.lag else ""
        return f"registry server {server_name(server)}: {server.state}{lag}"

    def is_done(server: ServerStatus | None) -> bool:
        return server is not None and goal.is_reached(server)

    await poll_until(session, fetch, describe, is_done, f"registry server {node} to {goal.text}")


COMMANDS = (define_server, undefine_server, online, offline)
