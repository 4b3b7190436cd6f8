"""`covey failover`: define, inspect and move services. It only calls the failover component's RPC methods."""

from __future__ import annotations

from typing import Any

import click

from ...errors import LeasesUnavailable, NoService, NotOnline, NoVerb
from ..core.command_types import CommandGroup
from ..core.output import Block, Table
from ..core.session import Session, run_query
from ..core.waiting import confirm, yes_option
from ..resource.condition import read_text

PATIENCE = 120.0
"""Default timeout in seconds of the commands that wait for resources to stop or start."""

command = CommandGroup(
    "failover",
    help="Run services on one node at a time, and move them when it fails.\n\n"
    "A service is an ordered list of resources with start and stop actions, such as an IP address and a web server.",
)


async def _call(session: Session, method: str, **arguments: Any) -> Any:
    """Call the component, which has no process until it is first needed."""
    try:
        return await session.call("failover", method, **arguments)
    except NoService:
        await session.call("registry", "status")  # explains a node that is offline
    try:
        await session.call("dcm", "component_wake", name="failover", wait=session.remaining_seconds * 0.9)
    except NoVerb:
        hint = "upgrade it, or run the command on an upgraded node"
        raise LeasesUnavailable("this node runs an older release without leases and failover", hint) from None
    try:
        return await session.call("failover", method, **arguments)
    except NoService:
        raise NotOnline(
            "the failover component is not running on this node", "see `covey plugin why failover`"
        ) from None


def _table(rows: list[dict[str, Any]]) -> list[Block]:
    columns = ("name", "state", "node", "failures", "reason")
    return [Table(columns, [[one[column] for column in columns] for one in rows], "no services are defined")]


@command.subcommand("define", examples=["covey failover define web.yaml"])
@click.argument("file")
def define(file: str) -> int:
    """Define or update the services in a YAML file.

    Each service is probed on all nodes and then started on one. Changing the resources of a running service restarts
    it. Use `covey failover ls` to follow the result.
    """
    text, name = read_text(file), "standard input" if file == "-" else file

    async def ask(session: Session) -> Any:
        await _call(session, "ping")
        done = await session.call("dcm", "cluster_apply", text=text, file=name, sections=["failover"])
        session.warnings += done["warnings"]
        changes = {one["name"]: f"{one['action']}d" for one in done["changes"]}
        rows = [one for one in await _call(session, "ls") if one["resources"]]  # an undefined service has none
        rows = [one for one in rows if one["name"] not in done["kept"].get("failover", ())]
        return [one | {"change": changes.get(one["name"], "unchanged")} for one in rows]

    def lines(rows: list[dict[str, Any]]) -> list[Block]:
        terms = "service {name}: {change}; it must stop within {stop_timeout_s:g} s, and its lease is {lease_s:g} s"
        return [terms.format(**one) for one in rows] or ["the file defines no services"]

    return run_query(ask, lines, timeout=60.0)


@command.subcommand("undefine", examples=["covey failover undefine web --yes"])
@click.argument("name")
@yes_option
def undefine(name: str, yes: bool) -> int:
    """Stop a service and remove its definition."""
    confirm(f"Stop and remove the service {name}?", yes)

    def lines(data: dict[str, Any]) -> list[Block]:
        if data["stopped"]:
            return [f"service {name}: stopped and removed"]
        return [f"service {name}: removed, but its node is unreachable; see `covey failover why {name}`"]

    return run_query(lambda session: _call(session, "undefine", name=name), lines, timeout=PATIENCE)


@command.subcommand("ls", examples=["covey failover ls"])
def ls() -> int:
    """List services with their states and nodes."""
    return run_query(lambda session: _call(session, "ls"), _table)


@command.subcommand("why", examples=["covey failover why web"])
@click.argument("name")
def why(name: str) -> int:
    """Explain where a service runs, or why it does not."""
    return run_query(lambda session: _call(session, "why", name=name), lambda data: data["explanation"])


@command.subcommand("move", examples=["covey failover move web --to n2"])
@click.argument("name")
@click.option("--to", required=True, metavar="NODE", help="The node's name or number.")
@click.option("--wait/--no-wait", default=True, help="Wait until the service runs there. Default: wait.")
def move(name: str, to: str, wait: bool) -> int:
    """Stop a service and start it on another node."""
    return run_query(
        lambda session: _call(session, "move", name=name, to=to, wait=wait), lambda row: _table([row]), timeout=PATIENCE
    )


@command.subcommand("pause", examples=["covey failover pause", "covey failover pause web"])
@click.argument("name", required=False)
def pause(name: str | None) -> int:
    """Stop managing a service, or all of them, without stopping it.

    A paused service keeps running when covey stops, for example for an upgrade. It is not monitored or moved.
    """
    return run_query(lambda session: _call(session, "pause", name=name), _table, timeout=PATIENCE)


@command.subcommand("resume", examples=["covey failover resume", "covey failover resume web"])
@click.argument("name", required=False)
def resume(name: str | None) -> int:
    """Manage a paused service, or all of them, again.

    It is probed on all nodes, and adopted without a restart where it is running.
    """
    return run_query(lambda session: _call(session, "resume", name=name), _table)


@command.subcommand("clear", examples=["covey failover clear web", "covey failover clear web --force"])
@click.argument("name", required=False)
@click.option("--force", is_flag=True, help="Assert that it is stopped on unreachable nodes. This skips fencing.")
def clear(name: str | None, force: bool) -> int:
    """Forget the failures of a service, or of all, and lift the block after a failed stop.

    The service is probed again on all nodes. A requested move is forgotten too.
    """
    return run_query(lambda session: _call(session, "clear", name=name, force=force), _table)
