"""`covey registry` commands that add, remove, start and stop registry servers."""

from __future__ import annotations

from typing import Any

import click

from ..core.command_types import standalone_command
from ..core.node_names import NODE, node_number
from ..core.output import Block, Table
from ..core.session import Session, run_query
from ..core.waiting import ignored_wait_option, poll_until, should_wait, wait_option

TIMEOUT_SECONDS = 60.0
"""Default timeout in seconds, which allows a new server to catch up."""


def servers_table(servers: list[dict[str, Any]]) -> Table:
    """Render each server's state, log position and lag."""
    rows = [
        (
            server["number"],
            _format_state(server),
            ".".join(map(str, server.get("incarnation") or ())),
            server.get("lag"),
        )
        for server in servers
    ]
    return Table(("server", "state", "incarnation", "lag"), rows, "no servers known")


def _format_state(server: dict[str, Any]) -> str:
    """Return a server's state. Offline learners are marked, since they do not affect the quorum."""
    offline_learner = server["state"] == "offline" and not server.get("voter", True)
    return "learner, offline" if offline_learner else str(server["state"])


@standalone_command("define-server", examples=["covey registry define-server 2 3", "covey registry define-server n2"])
@click.argument("nodes", type=NODE, metavar="N…", nargs=-1, required=True)
@wait_option
def define_server(nodes: tuple[str, ...], wait: bool | None) -> int:
    """Add registry servers, one at a time.

    N is a node number or name. A new server starts as a learner and becomes a voter once it has caught up; --wait
    returns when all are voters.

    Use 3 or 5 servers. Writes need a majority, so 3 servers tolerate one failure and 2 tolerate none.
    """
    return _change_servers("registry_define_server", nodes, should_wait(wait), _is_voting, "vote")


@standalone_command("undefine-server", examples=["covey registry undefine-server 3"])
@click.argument("node", type=NODE, metavar="N")
@ignored_wait_option
def undefine_server(node: str) -> int:
    """Remove a node's registry server and quarantine its replica.

    N is a node number or name. The node stays in the cluster. A primary transfers leadership first. Fails for the last
    server, or if the registry would lose quorum.
    """
    return _change_servers("registry_undefine_server", (node,), False, None, "be gone")


@standalone_command("online", examples=["covey registry online 3 --wait"])
@click.argument("node", type=NODE, metavar="N")
@wait_option
def online(node: str, wait: bool | None) -> int:
    """Start a registry server that was stopped with `covey registry offline`.

    N is a node number or name. --wait returns when the server has caught up and is voting.
    """
    return _change_servers("registry_online", (node,), should_wait(wait), _is_voting, "vote")


@standalone_command("offline", examples=["covey registry offline 3"])
@click.argument("node", type=NODE, metavar="N")
@click.option("--force", is_flag=True, help="Stop the server even if the registry loses quorum.")
@wait_option
def offline(node: str, force: bool, wait: bool | None) -> int:
    """Stop a node's registry server until `covey registry online`.

    N is a node number or name. The node stays online, and the server still counts towards the quorum size. Without
    --force, fails if the registry would lose quorum: that blocks all writes, including the one that brings the server
    back online.
    """
    arguments = {"forced": True} if force else {}
    return _change_servers("registry_offline", (node,), should_wait(wait), _has_stopped, "be offline", **arguments)


def _is_voting(server: dict[str, Any]) -> bool:
    return server["state"] in ("primary", "follower")


def _has_stopped(server: dict[str, Any]) -> bool:
    """Return whether a server has stopped; while stopping, it is offline but still reports a log position."""
    return server["state"] == "offline" and server["incarnation"] is None


def _change_servers(method: str, nodes: tuple[str, ...], wait: bool, is_done: Any, goal: str, **arguments: Any) -> int:
    async def request(session: Session) -> Any:
        for number in [await node_number(session, node) for node in nodes]:
            await session.call("dcm", method, number=number, **arguments)
            if wait:
                await _wait_for_server(session, number, is_done, goal)
        return {"servers": (await session.call("registry", "status"))["servers"]}

    def render(data: dict[str, Any]) -> list[Block]:
        return [servers_table(data["servers"])]

    return run_query(request, render, timeout=TIMEOUT_SECONDS)


async def _wait_for_server(session: Session, number: int, is_done: Any, goal: str) -> None:
    def row(data: dict[str, Any]) -> dict[str, Any]:
        return next((server for server in data["servers"] if server["number"] == number), {"state": "not listed"})

    def describe(data: dict[str, Any]) -> str:
        lag = row(data).get("lag")
        return f"registry server {number}: {row(data)['state']}" + (f", {lag} entries behind" if lag else "")

    await poll_until(
        session,
        lambda: session.call("registry", "status"),
        describe,
        lambda data: bool(is_done(row(data))),
        f"registry server {number} to {goal}",
    )


COMMANDS = (define_server, undefine_server, online, offline)
