"""`covey resource`: inspect and manage resources."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.header_option import header_option
from covey.cli.core.node_names import NODE, require_node
from covey.cli.core.options import OUTPUT_FORMATS, GlobalOption, settings
from covey.cli.core.output import Block, Fields, Stream, Table, format_cell
from covey.cli.core.session import Session, run_in_session, run_query
from covey.cli.core.waiting import confirm_subject, yes_option
from covey.components.operations.node_numbers import node_number
from covey.errors import CoveyError, Refused, UsageError

from . import actions
from .assignments import assignment_parameters, read_assignments
from .class_text import class_text
from .column_priority import sort_by_priority
from .declarations import Declarations
from .named_nodes import add_names, fetch_names

if TYPE_CHECKING:
    from covey.components.interfaces.resources import (
        ActionOutcome,
        ClassSummary,
        DiscoveryOutcome,
        KeptResource,
        ResourcesMethods,
    )
    from covey.controllers.schema.queries import Row

command = CommandGroup(
    "resource",
    help="Inspect and manage resources such as hosts, file systems and network interfaces.\n\n"
    "Controller plugins discover and monitor resources. Each resource has a class, which declares its "
    "attributes, and a key, which is unique within that class on its node.",
)

_force_option = click.option("--force", is_flag=True, help="Proceed even if a failover service manages the resource.")
_node_option = click.option("--node", type=NODE, metavar="NODE", help="Node number or name.")
_select_option = click.option(
    "-s", "--select", "select", metavar="EXPR", default="", help="Filter expression, e.g. 'PercentUsed > 90'."
)
_fresh_option = click.option(
    "--fresh", is_flag=True, help="Read dynamic attributes now instead of using cached values."
)


@command.subcommand("classes", examples=["covey resource classes", "covey resource classes -o json"])
def classes() -> int:
    """List resource classes with their version, controller and nodes."""

    async def request(session: Session) -> list[ClassSummary]:
        listing = await session.resources().classes()
        session.warnings += listing.warnings
        await add_names(session, groups=listing.items)
        return listing.items

    def render(data: list[ClassSummary]) -> list[Block]:
        rows = [(row.cls, row.version, row.controller, _format_places(row)) for row in data]
        return [Table(("class", "version", "controller", "nodes"), rows, "no classes yet")]

    return run_query(request, render)


def _format_places(row: ClassSummary) -> object:
    if row.cluster_scoped:
        return f"cluster-wide, by one of {format_cell(row.node_names)}"
    return "cluster-wide" if row.scope == "cluster" else row.node_names


async def _read_timeout(session: Session, fresh: bool, cls: str, of_node: int | None, key: str = "") -> float:
    """Return the timeout of a query. Without --timeout, a fresh one gets as long as its reads may take."""
    if not fresh or session.settings.timeout is not None:
        return session.remaining_seconds
    resources = session.resources(timeout=QUERY_TIMEOUT_SECONDS)
    return QUERY_TIMEOUT_SECONDS + await resources.deadline(cls=cls, key=key, of_node=of_node)


QUERY_TIMEOUT_SECONDS = 10.0
"""Default timeout of a query, apart from fresh reads."""

MAX_QUERY_SECONDS = 86400.0 + 600.0
"""Seconds that fresh reads or a discovery can take at most, including the time to store or list the results."""


@command.subcommand("class", examples=["covey resource class FileSystem"])
@click.argument("name", metavar="CLASS")
@_node_option
def describe(name: str, node: str | None) -> int:
    """Show the attributes and actions of a resource class.

    If nodes have different versions of it, --node picks one. The default is this node's.
    """

    async def request(session: Session) -> dict[str, Any]:
        from covey.controllers.schema.classes import to_wire

        number = await node_number(session, node) if node else None
        details = await session.resources().class_(cls=name, of_node=number)
        return to_wire(details) | {"node_names": list((await fetch_names(session, details.nodes)).values())}

    return run_query(request, class_text)


@command.subcommand(
    "ls",
    examples=[
        "covey resource ls Host",
        "covey resource ls FileSystem --node n2 --fresh -o json",
        "covey resource ls FileSystem -s 'PercentUsed > 90 && Size < 10GiB'",
    ],
)
@click.argument("name", metavar="CLASS")
@_select_option
@_node_option
@_fresh_option
@click.option("--columns", metavar="NAME,…", help="Attributes to show (default: all that fit the terminal).")
def ls(name: str, select: str, node: str | None, fresh: bool, columns: str | None) -> int:
    """List the resources of a class on all nodes.

    `age` is the time since the dynamic attributes were read. Tables use human-readable units; -o json has all
    attributes as raw values. A value that could not be read is `unknown`; `covey resource show` has its last value.

    EXPR filters on the class's attributes and is evaluated on each node. Operators: == != < <= > >=, =~ (glob), like
    (SQL pattern), in (list), && (and), || (or) and ! (not). Numbers are in the attribute's unit unless they have their
    own, as in 10GiB or 30s. An unknown value matches neither a test nor its negation; find it with `X == null`
    or `unreadable()`. Timestamps compare with `now() + 14d`.

    `-o declarations` runs a discovery, and prints a cluster file that adopts the resources as they are.
    """
    if settings().output == "declarations":
        if columns is not None:
            raise click.UsageError("--columns does not apply to -o declarations")
        return _print_declarations(name, select, node)
    declared = Declarations()

    async def request(session: Session) -> list[Row]:
        number = await node_number(session, node) if node else None
        resources = session.resources(timeout=await _read_timeout(session, fresh, name, number))
        listing = await resources.ls(cls=name, of_node=number, fresh=fresh, select=select)
        session.warnings += listing.warnings
        rows = listing.items
        if not rows and number is not None:
            await require_node(session, number)
        await add_names(session, rows)
        await declared.fetch(session, name, rows)
        return rows

    empty = (
        "no resource matches the selection"
        if select
        else "no resources of this class; if you expect some, check its controller with `covey plugin ls`"
    )
    return run_query(
        request,
        lambda data: _render_list(data, declared, columns, empty),
        timeout=MAX_QUERY_SECONDS if fresh else QUERY_TIMEOUT_SECONDS,
    )


_output_option = GlobalOption(
    ["-o", "--output", "output"],
    type=click.Choice((*OUTPUT_FORMATS, "declarations")),
    help="Output format (default: table).",
)
ls.params = [_output_option if each.name == "output" else each for each in ls.params]


def _print_declarations(cls: str, select: str, node: str | None) -> int:
    from covey.cli.cluster.settings_file import as_yaml

    from .adoption import TIMEOUT_SECONDS, fetch_cluster_file

    async def request(session: Session) -> dict[str, Any]:
        return await fetch_cluster_file(session, cls, await node_number(session, node) if node else None, select)

    return run_query(request, lambda data: [as_yaml(data)], timeout=TIMEOUT_SECONDS)


def _render_list(data: list[Row], declared: Declarations, requested: str | None, empty: str) -> list[Block]:
    keys = list(dict.fromkeys(name for row in data for name in row.key))
    names = list(dict.fromkeys(name for row in data for name in row.attributes if name not in keys))
    if requested is not None and data:
        names = _parse_columns(requested, [*names, *keys], keys)
    note_column = ["note"] if any(map(_row_note, data)) else []
    rows = []
    for row in data:
        age = row.age_s
        cells = [declared.format_attribute(row, name) for name in (*keys, *names)]
        rows.append(
            (row.node_name, *cells, None if age is None else f"{age:.0f}s", *(_row_note(row) for _ in note_column))
        )
    columns = ["node", *keys, *names, "age", *note_column]
    first = 1 + len(keys)
    by_priority = sort_by_priority(data[0].cls, names, declared.is_dynamic) if data else []
    fit = [first + names.index(name) for name in by_priority] + [first + len(names)]
    hint = "use --columns NAME,… or `covey resource show`"
    fit = fit if requested is None else []
    return [Table(columns, rows, empty, literal=True, fit=fit, more=hint)]


def _row_note(row: Row) -> str:
    if row.orphaned:
        return "orphaned"
    return f"class version {row.class_version}" if row.class_version else ""


def _parse_columns(requested: str, known: list[str], keys: list[str]) -> list[str]:
    """Return the names of `--columns` that are not in the key, which is always shown; raises UsageError."""
    chosen = [name.strip() for name in requested.split(",") if name.strip()]
    for name in chosen:
        if name not in known:
            raise UsageError(f"unknown attribute {name!r}", f"available: {', '.join(known)}")
    return [name for name in dict.fromkeys(chosen) if name not in keys]


@command.subcommand(
    "show",
    examples=[
        "covey resource show FileSystem /var --node n1",
        "covey resource show GpuDevice 0 --node n2 --fresh -o json",
    ],
)
@click.argument("name", metavar="CLASS")
@click.argument("key")
@_node_option
@_fresh_option
def show(name: str, key: str, node: str | None, fresh: bool) -> int:
    """Show all attributes of a resource.

    KEY is the value of the key attribute, NAME=VALUE,… for a composite key, or the resource id. Use --node if the key
    exists on several nodes.
    """
    declared = Declarations()

    async def request(session: Session) -> Row:
        number = await node_number(session, node) if node else None
        resources = session.resources(timeout=await _read_timeout(session, fresh, name, number, key))
        row = await resources.show(cls=name, key=key, of_node=number, fresh=fresh)
        return await _complete_row(session, row, declared)

    return run_query(
        request,
        lambda data: _render_resource(data, declared),
        timeout=MAX_QUERY_SECONDS if fresh else QUERY_TIMEOUT_SECONDS,
    )


async def _complete_row(session: Session, row: Row, declared: Declarations) -> Row:
    """Fetch what is needed to show a single row, and move its warnings to the session."""
    from msgspec import UNSET

    await add_names(session, [row])
    await declared.fetch(session, row.cls, [row])
    session.warnings += row.warnings or ()
    row.warnings = UNSET
    return row


def _render_resource(data: Row, declared: Declarations) -> list[Block]:
    head: list[tuple[str, Any]] = [("class", data.cls), ("id", data.id), ("node", data.node_name), ("key", data.key)]
    if data.age_s is not None:
        head.append(("age", f"{data.age_s:.0f}s"))
    if data.gone:
        head.append(("gone since", data.since))
    if _row_note(data):
        head.append(("note", _row_note(data)))
    if data.unreadable:
        head += [("unreadable since", data.unreadable_since), ("reason", data.reason)]
    values = [(name, declared.format_attribute(data, name, last=True)) for name in data.attributes]
    return [Fields(head), "", Fields(values)]


@command.subcommand(
    "set",
    examples=[
        "covey resource set GpuDevice 0 PowerLimit=180 --node n2",
        "covey resource set Lamp desk Brightness=80% Colour=red",
    ],
)
@click.argument("name", metavar="CLASS")
@click.argument("key")
@assignment_parameters
@_node_option
@header_option
def set_attributes(name: str, key: str, node: str | None, **assignments: tuple[str, ...]) -> int:
    """Set attributes of a resource.

    The controller applies the change, and persistent attributes are stored in the registry. See `covey resource show
    --help` for KEY, and `covey resource class CLASS` for the writable attributes. Numbers may have a unit (10GiB, 30s);
    lists are comma-separated, maps and records are a=1,b=2 or JSON, and null clears an optional attribute.
    """
    values = read_assignments(**assignments)
    return _change_resource(
        name,
        node,
        lambda resources, number: resources.set(cls=name, key=key, values=values, of_node=number, as_text=True),
    )


@command.subcommand("define", examples=["covey resource define Lamp Name=desk Brightness=80% --node n2"])
@click.argument("name", metavar="CLASS")
@assignment_parameters
@_node_option
@header_option
def define(name: str, node: str | None, **assignments: tuple[str, ...]) -> int:
    """Create a resource, if its controller supports this.

    Pass the key and all required attributes; the others use their defaults. --node defaults to the local node.
    """
    values = read_assignments(**assignments)
    return _change_resource(
        name, node, lambda resources, number: resources.define(cls=name, values=values, of_node=number, as_text=True)
    )


@command.subcommand("undefine", examples=["covey resource undefine Lamp desk --yes"])
@click.argument("name", metavar="CLASS")
@click.argument("key")
@_node_option
@yes_option
@click.option(
    "--if-reversible/--allow-irreversible",
    default=None,
    help="Refuse (exit code 5) to destroy the data of a declared resource, or destroy it. Default: ask on a terminal, "
    "and refuse in a script or with --yes.",
)
@_force_option
@header_option
def undefine(name: str, key: str, node: str | None, yes: bool, if_reversible: bool | None, force: bool) -> int:
    """Permanently remove a resource, if its controller supports this.

    A resource that is declared with `protect: true` is refused. See `covey resource show --help` for KEY.
    """

    async def locate(session: Session) -> tuple[str, int]:
        number = await node_number(session, node) if node else None
        row = await session.resources().show(cls=name, key=key, of_node=number)
        return row.id, row.node

    confirm_subject(f"Remove {name} {key}?", yes, locate, lambda found: f"It is on node {found[1]}.")

    async def remove(resources: ResourcesMethods, number: int | None) -> Row:
        if if_reversible is False:  # A node of 0.10.0 does not know the argument.
            return await resources.undefine(cls=name, key=key, of_node=number, force=force, if_reversible=False)
        return await resources.undefine(cls=name, key=key, of_node=number, force=force)

    def render(data: Row) -> list[Block]:
        return [f"{name} {format_cell(data.key)} on node {data.node_name}: removed"]

    try:
        return _change_resource(name, node, remove, render)
    except Refused as error:
        may_ask = if_reversible is None and not yes
        if not (may_ask and "irreversible" in error.details):
            raise
        confirm_subject(f"{error.message}. Destroy the data for good?", yes, locate)
    if_reversible = False
    return _change_resource(name, node, remove, render)


@command.subcommand("keep", examples=["covey resource keep Lamp desk --node n2"])
@click.argument("name", metavar="CLASS")
@click.argument("key")
@_node_option
def keep(name: str, key: str, node: str | None) -> int:
    """Give up the pending removal or the halted restore of a resource.

    All nodes, or that of --node, then leave the resource as it is. If it is declared, covey adopts it in that state,
    and does not use its saved copy.
    """

    async def request(session: Session) -> KeptResource:
        number = await node_number(session, node) if node else None
        kept = await session.resources().keep(cls=name, key=key, of_node=number)
        await add_names(session, groups=[kept])
        with suppress(CoveyError):  # The removal is given up, so the command must not appear to fail.
            if (await session.resources().rollout_status()).state == "halted":
                session.warnings.append("the rollout is still halted; continue it with `covey cluster rollout retry`")
        return kept

    def render(data: KeptResource) -> list[Block]:
        place = "in the cluster" if data.nodes == [0] else f"on {format_cell(data.node_names)}"
        if data.is_in_flight:
            return [f"covey stops trying to remove {name} {key} {place}, but a call that was sent may still remove it"]
        return [f"{name} {key} stays {place}"]

    return run_query(request, render)


@command.subcommand(
    "run",
    examples=[
        "covey resource run GpuDevice 0 Reset Hard=true --node n2",
        "covey resource run Database shop Backup --detach -o json",
        "covey resource run Database shop SetPassword --prompt Password",
    ],
)
@click.argument("name", metavar="CLASS")
@click.argument("key")
@click.argument("action")
@assignment_parameters
@_node_option
@click.option("--detach", is_flag=True, help="Print the action's id instead of waiting; see `covey resource wait`.")
@_force_option
@header_option
def run_action(
    name: str, key: str, action: str, node: str | None, detach: bool, force: bool, **assignments: tuple[str, ...]
) -> int:
    """Run an action on a resource, showing its progress, and print the result.

    See `covey resource show --help` for KEY, and `covey resource class CLASS` for the actions and their arguments.
    --timeout defaults to the action's deadline plus 10 s. After a timeout or Ctrl-C, an action that is still queued is
    dropped, and one that has started continues; use `covey resource cancel` to stop it.
    """
    arguments = read_assignments(**assignments)

    async def request(session: Session) -> ActionOutcome:
        number = await node_number(session, node) if node else None

        async def submit(resources: ResourcesMethods) -> ActionOutcome:
            return await resources.run(
                cls=name,
                key=key,
                action=action,
                of_node=number,
                arguments=arguments,
                as_text=True,
                detach=detach,
                force=force,
            )

        if detach:
            outcome = await submit(session.resources())
            session.warnings += outcome.warnings or ()
        else:
            timeout = await actions.timeout_for(session, name, key, action, number)
            outcome = await actions.run_attached(
                session, lambda run: submit(session.resources(timeout=timeout, request_id=run))
            )
        return await actions.complete_outcome(session, outcome)

    return run_query(request, actions.render_outcome, timeout=30.0 if detach else actions.MAX_ACTION_SECONDS)


for _subcommand in actions.COMMANDS:
    command.add_command(_subcommand)


def _change_resource(
    cls: str,
    node: str | None,
    change: Callable[[ResourcesMethods, int | None], Awaitable[Row]],
    render: Callable[[Row], list[Block]] | None = None,
) -> int:
    """Call `change` with the node's number. Print the new state of the resource, or render it with `render`."""
    declared = Declarations()

    async def request(session: Session) -> Row:
        from covey.components.interfaces.resources import change_timeout

        if session.settings.timeout is None:
            session.restart_timeout(await change_timeout(session.resources(), cls))
        number = await node_number(session, node) if node else None
        return await _complete_row(session, await change(session.resources(), number), declared)

    return run_query(request, render or (lambda data: _render_resource(data, declared)), timeout=30.0)


@command.subcommand(
    "watch",
    examples=["covey resource watch FileSystem", "covey resource watch FileSystem -s 'Type == \"ext4\"' -o json"],
)
@click.argument("name", metavar="CLASS")
@_select_option
@click.option("--count", type=click.IntRange(min=1), metavar="N", help="Stop after N lines.")
@_node_option
def watch(name: str, select: str, node: str | None, count: int | None) -> int:
    """Stream changes to the resources of a class on all nodes until Ctrl-C.

    Nodes report changes from polling, discovery and commands, including dynamic attributes. With --select, only
    resources that match after the change are shown; see `covey resource ls --help` for the syntax.
    """
    stream = Stream(settings())

    async def follow(session: Session) -> int:
        from .watch import Watch

        number = await node_number(session, node) if node else None
        if number is not None:
            await require_node(session, number)
        stream.print_status(f"watching {name}; press Ctrl-C to stop")
        return await Watch(session, stream, name, select, count, number).run()

    return run_in_session(follow, endless=True)


@command.subcommand("refresh", examples=["covey resource refresh"])
def refresh() -> int:
    """Rediscover this node's resources, and those with `scope: cluster`, and wait for the result.

    Discovery also runs at every join and at each class's declared interval. Exits with code 1 if a controller has
    failed, and otherwise with code 7 if one has not finished in time.
    """

    def exit_code(data: list[DiscoveryOutcome]) -> int:
        states = {row.state for row in data}
        return 1 if "failed" in states else 7 if "late" in states else 0

    return run_query(
        lambda session: session.resources().refresh(), _render_refresh, code=exit_code, timeout=MAX_QUERY_SECONDS
    )


def _render_refresh(data: list[DiscoveryOutcome]) -> list[Block]:
    rows = [(row.name, row.state, row.reason) for row in data]
    return [Table(("controller", "outcome", "reason"), rows, "no controllers are running")]
