"""`covey log`: read audit and process logs.

Each node serves its own logs; `--node all` merges those of online nodes by time. `log show` reads the local file
directly if the daemon is not running.
"""

from typing import TYPE_CHECKING, Any, NamedTuple

import click
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.log_lines import format_entry, render_log, traceback_lines
from covey.cli.core.node_names import NODE
from covey.cli.core.options import settings
from covey.cli.core.output import Block, Stream, Table, fields_of, print_note
from covey.cli.core.session import OUTAGES, Session, print_local_result, run_in_session, run_query
from covey.cli.registry.commands import value_text
from covey.components.operations.node_numbers import node_number
from covey.errors import NoDaemon

if TYPE_CHECKING:
    from covey.components.interfaces.plugins import AuditEntry, LogEntry, LogLine

command = CommandGroup(
    "log",
    help="Read a node's audit log and process log.\n\n"
    "The audit log records each node, cluster and registry server operation requested on the node, with the "
    "operating system user and the outcome. Rejected connections appear as `refused`. Entries are "
    "hash-chained to detect edits and deletions.\n\n"
    "The process log has the messages of the node's components, including failures to reach other nodes.",
)

LEVELS = ("debug", "info", "warning", "error", "critical")
FOLLOW_INTERVAL_SECONDS = 0.5


class _Source(NamedTuple):
    """A node whose log is read. `target` is None for the local node, which has no number outside a cluster."""

    target: int | None = None
    number: int | None = None
    name: str | None = None

    def label[Entry: LogEntry](self, entries: list[Entry]) -> list[Entry]:
        """Return the entries with this node's number and name."""
        import msgspec

        return [msgspec.structs.replace(entry, node=self.number, node_name=self.name) for entry in entries]


class LineCount(click.IntRange):
    """A line count, with a specific error for durations, which `covey tap --last` accepts."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if str(value)[:1].isdecimal() and not str(value).isdecimal():
            self.fail(f"expected a number of lines such as 50, got {value!r}", param, ctx)
        return super().convert(value, param, ctx)


_select_option = click.option("-s", "--select", default="", metavar="EXPR", help="Show only entries that match EXPR.")
_node_option = click.option(
    "--node", type=NODE, metavar="N|all", help="Node number or name, or all online nodes (default: the local node)."
)
_last_option = click.option(
    "--last", type=LineCount(1, 1000), default=100, show_default=True, metavar="N", help="Maximum number of entries."
)


def _selection_options(function: Any) -> Any:
    return _select_option(_node_option(_last_option(function)))


@command.subcommand(
    "audit",
    examples=[
        "covey log audit",
        "covey log audit -s 'outcome != \"done\"' --last 20",
        "covey log audit --node all -s 'what =~ \"node_*\" && uid != 0' -o json",
    ],
)
@_selection_options
def audit(select: str, node: str | None, last: int) -> int:
    """Show recent audit log entries, oldest first.

    EXPR can use the fields at, who, uid, what and outcome ("done" or an error code); see `covey tap --help` for the
    syntax. Modified or truncated entries produce a warning. Requires the operator role.
    """

    async def request(session: Session) -> list[AuditEntry]:
        entries = []
        for source in await _nodes_to_query(session, node):
            response = await session.dcm(node=source.target).log_audit(select=select, last=last)
            entries += source.label(response.entries)
            where = f"node {source.name or source.number}" if source.number else "this node"
            session.warnings += [f"{where}: {each.file}, line {each.line}: {each.reason}" for each in response.breaks]
        return sorted(entries, key=lambda entry: entry.at)[-last:]

    return run_query(request, _render_audit)


async def _nodes_to_query(session: Session, node: str | None) -> list[_Source]:
    if node is None:
        own = session.bus.node
        return [_Source(None, own.number, own.name) if own.number else _Source()]
    nodes = await session.dcm().node_ls()
    if node != "all":
        number = await node_number(session, node)
        return [_Source(number, number, next((each.name for each in nodes if each.number == number), None))]
    if skipped := [each.name for each in nodes if each.state != "online"]:
        session.warnings.append(f"skipped because not online: {', '.join(skipped)}")
    return [_Source(each.number, each.number, each.name) for each in nodes if each.state == "online"]


def _render_audit(data: list[AuditEntry]) -> list[Block]:
    rows = [
        (
            entry.at,
            entry.node_name or entry.node,
            entry.who,
            entry.uid,
            entry.what,
            entry.outcome,
            " ".join(
                f"{name}={value_text(value)}" for name, value in (entry.details or {}).items() if value is not None
            ),
        )
        for entry in data
    ]
    columns = ("at", "node", "who", "uid", "what", "outcome", "with")
    return [Table(columns, rows, "no entries", has_details=True)]


@command.subcommand(
    "show",
    examples=[
        "covey log show",
        "covey log show --level warning --node all",
        "covey log show -f -s 'component == \"registry\"'",
    ],
)
@_selection_options
@click.option("--level", type=click.Choice(LEVELS), default="debug", help="Minimum level (default: debug).")
@click.option("-f", "--follow", is_flag=True, help="Stream new entries until Ctrl-C.")
def show(select: str, level: str, node: str | None, last: int, follow: bool) -> int:
    """Show recent process log entries, oldest first.

    Also works when the local daemon is not running. EXPR can use the fields at, component, level, message, logger and
    cause (the trace id, in full or as short as the tap shows it); see `covey tap --help` for the syntax. Requires the
    operator role.
    """

    silent: set[_Source] = set()

    async def fetch_entries(session: Session, cursors: dict[_Source, str]) -> list[LogLine]:
        lines = []
        for source, after in cursors.items():
            dcm = session.dcm(node=source.target, timeout=session.timeout)
            try:
                response = await dcm.log_show(select=select, level=level, last=last, after=after)
            except OUTAGES as error:
                if not follow:
                    raise
                if source not in silent:
                    print_note(f"warning: lost the log of {source.name or 'this node'}: {error.message}; reconnecting")
                silent.add(source)
                continue
            silent.discard(source)
            lines += source.label(response.lines)
            cursors[source] = response.next
        return sorted(lines, key=lambda line: line.at)

    async def fetch_once(session: Session) -> list[LogLine]:
        return (await fetch_entries(session, dict.fromkeys(await _nodes_to_query(session, node), "")))[-last:]

    async def follow_log(session: Session) -> int:
        import asyncio

        stream, cursors = Stream(settings()), dict.fromkeys(await _nodes_to_query(session, node), "")
        while True:
            for line in await fetch_entries(session, cursors):
                stream.line(fields_of(line), format_entry(line))
                for text in traceback_lines(line):
                    stream.print_status(text)
            await asyncio.sleep(FOLLOW_INTERVAL_SECONDS)

    if follow:
        return run_in_session(follow_log, endless=True)
    try:
        return run_query(fetch_once, render_log)
    except NoDaemon:
        from covey.components.dcm.storage.layout import Layout
        from covey.components.management.diagnostics.support.handlers import read_log_lines

        result = read_log_lines(Layout(settings().state_directory).node_log, select, level, last)
        if node is not None or not result.next:
            raise
        print_note("the daemon is not running; reading its log file")
        return print_local_result(_Source().label(result.lines), render_log)
