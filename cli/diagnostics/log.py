"""`covey log`: read audit and process logs.

Each node serves its own logs; `--node all` merges those of online nodes by time. `log show` reads the local file
directly if the daemon is not running.
"""

from __future__ import annotations

from typing import Any

import click

from ...errors import NoDaemon
from ..core.command_types import CommandGroup
from ..core.node_names import NODE, node_number
from ..core.options import settings
from ..core.output import Block, Stream, Table, one_line, print_note
from ..core.session import Session, print_local_result, run_in_session, run_query
from ..registry.commands import value_text

command = CommandGroup(
    "log",
    help="Read a node's audit log and process log.\n\n"
    "The audit log records each node, cluster and registry server operation requested on the node, with the "
    "operating system user and the outcome. Rejected connections appear as `refused`. Entries are "
    "hash-chained to detect edits and deletions.\n\n"
    "The process log has the messages of the node's components, including failures to reach other nodes.",
)

LEVELS = ("debug", "info", "warning", "error", "critical")
LOOK_SECONDS = 0.5


class Lines(click.IntRange):
    """A line count, with a specific error for durations, which `covey tap --last` accepts."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if str(value)[:1].isdecimal() and not str(value).isdecimal():
            self.fail(f"expected a number of lines such as 50, got {value!r}", param, ctx)
        return super().convert(value, param, ctx)


_select = click.option("-s", "--select", default="", metavar="EXPR", help="Show only entries that match EXPR.")
_node = click.option(
    "--node", type=NODE, metavar="N|all", help="Node number or name, or all online nodes (default: the local node)."
)
_last = click.option(
    "--last", type=Lines(1, 1000), default=100, show_default=True, metavar="N", help="Maximum number of entries."
)


def _which(function: Any) -> Any:
    """Add the options that select nodes and entries."""
    return _select(_node(_last(function)))


@command.subcommand(
    "audit",
    examples=[
        "covey log audit",
        "covey log audit -s 'outcome != \"done\"' --last 20",
        "covey log audit --node all -s 'what =~ \"node_*\" && uid != 0' -o json",
    ],
)
@_which
def audit(select: str, node: str | None, last: int) -> int:
    """Show recent audit log entries, oldest first.

    EXPR can use the fields at, who, uid, what and outcome ("done" or an error code); see `covey tap --help` for the
    syntax. Modified or truncated entries produce a warning. Requires the operator role.
    """

    async def ask(session: Session) -> list[dict[str, Any]]:
        entries = []
        for number in await _asked(session, node):
            told = await session.call("dcm", "log_audit", node=number, select=select, last=last)
            here = session.bus.node.number if number is None else number
            entries += [{"node": here or None, **entry} for entry in told["entries"]]
            session.warnings += [f"node {here}: {_break(found)}" for found in told["breaks"]]
        return sorted(entries, key=lambda entry: str(entry["at"]))[-last:]

    return run_query(ask, _table)


async def _asked(session: Session, node: str | None) -> list[int | None]:
    """Return the node numbers to query; None is the local node, which may have no number."""
    if node is None:
        return [None]
    if node != "all":
        return [await node_number(session, node)]
    nodes = await session.call("dcm", "node_ls")
    away = [f"node {one['number']}" for one in nodes if one["state"] != "online"]
    if away:
        session.warnings.append(f"skipped because not online: {', '.join(away)}")
    return [int(one["number"]) for one in nodes if one["state"] == "online"]


def _break(found: dict[str, Any]) -> str:
    return f"{found['file']}, line {found['line']}: {found['reason']}"


def _table(data: list[dict[str, Any]]) -> list[Block]:
    rows = [
        (
            one["at"],
            one["node"],
            one["who"],
            one["uid"],
            one["what"],
            one["outcome"],
            " ".join(f"{name}={value_text(value)}" for name, value in one.get("with", {}).items() if value is not None),
        )
        for one in data
    ]
    return [Table(("at", "node", "who", "uid", "what", "outcome", "with"), rows, "no entries", cut=True)]


@command.subcommand(
    "show",
    examples=[
        "covey log show",
        "covey log show --level warning --node all",
        "covey log show -f -s 'component == \"registry\"'",
    ],
)
@_which
@click.option("--level", type=click.Choice(LEVELS), default="debug", help="Minimum level (default: debug).")
@click.option("-f", "--follow", is_flag=True, help="Stream new entries until Ctrl-C.")
def show(select: str, level: str, node: str | None, last: int, follow: bool) -> int:
    """Show recent process log entries, oldest first.

    Also works when the local daemon is not running. EXPR can use the fields at, component, level, message, logger and
    cause (the trace id); see `covey tap --help` for the syntax. Requires the operator role.
    """
    wanted: dict[str, Any] = {"select": select, "level": level, "last": last}

    async def ask(session: Session, places: dict[int | None, str]) -> list[dict[str, Any]]:
        lines = []
        for number, after in places.items():
            told = await session.call_with_timeout(
                "dcm", "log_show", session.timeout, node=number, after=after, **wanted
            )
            here = session.bus.node.number if number is None else number
            lines += [{"node": here or None, **line} for line in told["lines"]]
            places[number] = told["next"]
        return sorted(lines, key=lambda line: str(line["at"]))

    async def once(session: Session) -> list[dict[str, Any]]:
        return (await ask(session, dict.fromkeys(await _asked(session, node), "")))[-last:]

    async def on(session: Session) -> int:
        import asyncio

        stream, places = Stream(settings()), dict.fromkeys(await _asked(session, node), "")
        while True:
            for line in await ask(session, places):
                stream.line(line, _line(line))
                for text in _trace(line):
                    stream.remark(text)
            await asyncio.sleep(LOOK_SECONDS)

    if follow:
        return run_in_session(on, endless=True)
    try:
        return run_query(once, _said)
    except NoDaemon:
        from ...components.dcm.rpc.logs import log_lines
        from ...components.dcm.storage.layout import Layout

        found = log_lines(Layout(settings().state_directory).node_log, **wanted)
        if node is not None or not found["next"]:
            raise
        print_note("the daemon is not running; reading its log file")
        return print_local_result([{"node": None, **line} for line in found["lines"]], _said)


def _said(data: list[dict[str, Any]]) -> list[Block]:
    return [text for one in data for text in (_line(one), *_trace(one))] or ["no entries"]


def _line(one: dict[str, Any]) -> str:
    where = "" if one["node"] is None else f" {one['node']}"
    return one_line(f"{one['at']}{where} {one['component']} {one['level']}: {one['message']}")


def _trace(one: dict[str, Any]) -> list[str]:
    return [f"    {one_line(line)}" for line in one.get("trace", "").splitlines()]
