"""`covey condition`: manage alert conditions."""

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from covey import config
from covey.bus.text.display_units import format_duration
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.file_arguments import input_name, read_text
from covey.cli.core.node_names import NODE
from covey.cli.core.options import DURATION
from covey.cli.core.output import Block, Fields, Table, fields_of, format_cell, print_warning
from covey.cli.core.session import Session, print_local_result, run_query
from covey.cli.core.waiting import confirm_subject, yes_option
from covey.components.operations.node_numbers import node_number
from covey.errors import CoveyError, InvalidFile

from .named_nodes import add_names, fetch_names

if TYPE_CHECKING:
    from covey.components.interfaces.conditions import (
        AlertHistory,
        AlertTransition,
        Cleared,
        ConditionDetails,
        ConditionState,
        ConditionSummary,
        Defined,
        Evaluation,
        Problem,
        ResponseDetails,
        Silence,
    )

command = CommandGroup(
    "condition",
    help="Manage alert conditions on resources.\n\n"
    "A condition is an expression over the attributes of a resource class. Each node evaluates it on its own "
    "resources. When it becomes true, the condition fires once and runs its responses (see `covey response`).",
)


@command.subcommand("define", examples=["covey condition define conditions.yaml"])
@click.argument("file")
def define(file: str) -> int:
    """Define the conditions and responses in a YAML file, atomically.

    Use - to read standard input. Definitions with the same name are replaced. A replaced condition keeps its state
    unless its evaluation rules changed.
    """
    return define_file(file)


def define_file(file: str) -> int:
    """Define the conditions and responses in a file and print their names."""
    text, name = read_text(file), input_name(file)

    async def request(session: Session) -> Defined:
        from covey.components.interfaces.conditions import Defined

        result = await session.resources().condition_define(text=text, file=name)
        session.warnings += result.warnings or ()
        return Defined(result.conditions, result.responses)

    def render(data: Defined) -> list[Block]:
        parts = {"conditions": data.conditions, "responses": data.responses}
        return [f"defined {part}: {', '.join(names)}" for part, names in parts.items() if names]

    return run_query(request, render)


@command.subcommand("examples", examples=["covey condition examples > conditions.yaml"])
def examples() -> int:
    """Print example conditions for disks, memory, network interfaces, processes and services.

    Edit the output and pass it to `covey condition define`. Does not need a running node.
    """
    text = Path(config.__file__).with_name("conditions.yaml").read_text(encoding="utf-8")
    return print_local_result(text, lambda _: [text.rstrip("\n")])


@command.subcommand("undefine", examples=["covey condition undefine var-full --yes"])
@click.argument("name")
@yes_option
def undefine(name: str, yes: bool) -> int:
    """Remove a condition and its history, and end its alerts."""

    async def read_definition(session: Session) -> object:
        from covey.components.interfaces.conditions import ConditionDefinition

        shown = await session.resources().condition_show(name=name)
        return [getattr(shown, field) for field in ConditionDefinition.__struct_fields__]

    confirm_subject(f"Remove condition {name}?", yes, read_definition)
    return run_query(
        lambda session: session.resources().condition_undefine(name=name),
        lambda _: [f"condition {name}: removed"],
    )


@command.subcommand("ls", examples=["covey condition ls", "covey condition ls --all -o json"])
@click.option("--all", "built_in", is_flag=True, help="Also list built-in conditions that have no alerts.")
def ls(built_in: bool) -> int:
    """List conditions, their responses and the number of resources for which each is firing.

    The status shows failing responses, alerts whose resources are gone or orphaned, and why a condition is not
    evaluable.
    """

    async def request(session: Session) -> list[ConditionSummary]:
        rows = await session.resources().condition_ls(built_in=built_in)
        alerts = [alert for row in rows for alert in (*row.fired, *(row.gone or ()))]
        failing = [entry for row in rows for entry in row.failing or ()]
        await add_names(session, [*alerts, *failing], [problem for row in rows for problem in row.problems or ()])
        return rows

    def render(data: list[ConditionSummary]) -> list[Block]:
        rows = [
            (
                row.name,
                row.cls,
                row.event,
                row.severity or "warning",
                ", ".join(row.responses or ()) or None,
                len(row.fired),
                _format_status(row),
            )
            for row in data
        ]
        columns = ("name", "class", "event", "severity", "responses", "fired", "status")
        return [Table(columns, rows, "no conditions are defined")]

    return run_query(request, render)


def _format_status(row: ConditionSummary) -> str:
    alerts = [*row.fired, *(row.gone or ())]
    counts = {"gone": len(row.gone or ()), "orphaned": sum(bool(alert.orphaned) for alert in alerts)}
    counts["silenced"] = sum(bool(alert.silenced) for alert in alerts)
    parts = [f"{count} {kind}" for kind, count in counts.items() if count]
    parts += _format_failures(row)
    return "; ".join([*parts, *map(_format_problem, row.problems or ())]) or "ok"


def _format_failures(row: ConditionState) -> list[str]:
    groups: dict[tuple[str, str], list[str]] = {}
    for entry in row.failing or ():
        groups.setdefault((entry.response, entry.reason), []).append(entry.node_name or str(entry.node))
    return [
        f"response {name} is failing{_format_location(nodes)}: {reason}" for (name, reason), nodes in groups.items()
    ]


def _format_location(nodes: Sequence[str]) -> str:
    if not nodes:
        return ""
    noun = "nodes" if len(nodes) > 1 else "node"
    return f" on {noun} {', '.join(nodes)}"


def _format_problem(problem: Problem) -> str:
    location = _format_location(problem.node_names or ())
    return f"{'undecided' if problem.kind == 'unknown' else 'not evaluable'}{location}: {problem.reason}"


@command.subcommand("show", examples=["covey condition show var-full", "covey condition show resource-unreadable"])
@click.argument("name")
def show(name: str) -> int:
    """Show a condition with its recent transitions and response results for each resource."""

    async def request(session: Session) -> ConditionDetails:
        details = await session.resources().condition_show(name=name)
        await add_names(session, [*details.records, *(details.failing or ())], details.problems or ())
        return details

    return run_query(request, _render_condition)


@command.subcommand(
    "clear", examples=["covey condition clear disk-full", "covey condition clear disk-full /mnt --node n2"]
)
@click.argument("name")
@click.argument("key", required=False, default="")
@click.option("--node", type=NODE, metavar="NODE", help="Node number or name.")
def clear(name: str, key: str, node: str | None) -> int:
    """Acknowledge the alerts of a condition whose resources are gone.

    A resource that disappears while its alert is active has not recovered, so the alert stays listed as gone until the
    resource returns or you clear it. KEY selects one resource, as in `covey resource show`.
    """

    async def request(session: Session) -> Cleared:
        number = await node_number(session, node) if node else None
        result = await session.resources().condition_clear(name=name, key=key, of_node=number)
        await add_names(session, result.cleared)
        return result

    def render(data: Cleared) -> list[Block]:
        rows = [(row.node_name, row.cls, row.key) for row in data.cleared]
        return [Table(("node", "class", "cleared"), rows, f"{name} has no alerts whose resources are gone")]

    return run_query(request, render)


_node_option = click.option("--node", type=NODE, metavar="NODE", help="Only the alerts about this node.")
_resource_option = click.option("--resource", metavar="KEY", help="Only the alerts of this service or other resource.")


@command.subcommand(
    "silence",
    examples=[
        "covey condition silence --node n2 --for 2h --reason 'new disks'",
        "covey condition silence --resource shop --for 30m --reason upgrade",
        "covey condition silence disk-full --node n2 --for 1d --reason known",
    ],
)
@click.argument("name", required=False)
@_node_option
@_resource_option
@click.option("--for", "seconds", type=DURATION, required=True, help="How long the silence lasts; at most 30d.")
@click.option("--reason", metavar="TEXT", required=True, help="Why the alerts are expected.")
def silence(name: str | None, node: str | None, resource: str | None, seconds: float, reason: str) -> int:
    """Hold back the notifications of a condition, node or resource during maintenance.

    The alerts that match everything you pass are still recorded and listed. Those that still fire when the silence
    ends are sent then. The end of an alert that was already sent is not held back. Repeat the command to change the
    expiry.
    """

    async def request(session: Session) -> Silence:
        number = await node_number(session, node) if node is not None else None
        result = await session.resources().condition_silence(
            seconds=seconds, reason=reason, name=name, of_node=number, resource=resource
        )
        with suppress(CoveyError):  # The silence is already stored, and this lookup only serves a warning.
            if resource is not None and not await _has_resource(session, resource):
                print_warning(f"no resource has the key value {resource!r}, so the silence covers nothing yet")
        return (await _with_node_names(session, [result]))[0]

    return run_query(request, lambda data: [_silence_table([data])])


async def _has_resource(session: Session, value: str) -> bool:
    resources = session.resources()
    for cls in dict.fromkeys(("FailoverService", *(row.cls for row in (await resources.classes()).items))):
        if any(value in map(str, row.key.values()) for row in (await resources.ls(cls=cls, gone=True)).items):
            return True
    return False


@command.subcommand("unsilence", examples=["covey condition unsilence --node n2"])
@click.argument("name", required=False)
@_node_option
@_resource_option
def unsilence(name: str | None, node: str | None, resource: str | None) -> int:
    """End a silence early, and send the alerts that still fire.

    Pass the same condition, node and resource as to `covey condition silence`.
    """

    async def request(session: Session) -> Silence:
        number = await node_number(session, node) if node is not None else None
        result = await session.resources().condition_unsilence(name=name, of_node=number, resource=resource)
        return (await _with_node_names(session, [result]))[0]

    return run_query(request, lambda data: [f"the silence has ended: {format_cell(data.reason)}"])


@command.subcommand("silences", examples=["covey condition silences"])
def silences() -> int:
    """List the silences that have not expired."""

    async def request(session: Session) -> list[Silence]:
        return await _with_node_names(session, await session.resources().condition_silences())

    return run_query(request, lambda data: [_silence_table(data)])


async def _with_node_names(session: Session, rows: list[Silence]) -> list[Silence]:
    names = await fetch_names(session, {row.node for row in rows if row.node is not None})
    for row in rows:
        if row.node is not None:
            row.node_name = names[row.node]
    return rows


def _silence_table(rows: Sequence[Silence]) -> Table:
    cells = [
        (row.condition or "any", row.node_name or "any", row.resource or "any", row.until, row.reason) for row in rows
    ]
    return Table(("condition", "node", "resource", "until", "reason"), cells, "no alerts are silenced")


@command.subcommand(
    "test", examples=["covey condition test var-full", "covey condition test var-full --recording week.txt"]
)
@click.argument("name")
@click.option("--recording", metavar="FILE", help="Output of `covey resource watch CLASS -o json`; - for stdin.")
def test(name: str, recording: str | None) -> int:
    """Evaluate a condition on the current resources without firing it.

    With --recording, show when it would have fired and re-armed. A recording contains only changes, so only changes
    count towards `samples: N of M`.
    """
    samples = None if recording is None else tuple(_read_recording(recording))

    async def request(session: Session) -> list[Evaluation]:
        results = await session.resources().condition_test(name=name, samples=samples)
        await add_names(session, results)
        return results

    def render(data: list[Evaluation]) -> list[Block]:
        if recording is None:
            rows = [(row.node_name, row.key, row.holds, row.values) for row in data]
            return [Table(("node", "key", "holds", "values"), rows, "no matching resources")]
        transitions = [(row.at, row.what, row.node_name, row.key, row.values) for row in data]
        return [Table(("at", "what", "node", "key", "values"), transitions, "the condition would not have fired")]

    return run_query(request, render)


RECORDING_HINT = "record with `covey resource watch CLASS -o json`"


def _read_recording(file: str) -> list[Any]:
    samples = []
    for number, line in enumerate(read_text(file).splitlines(), 1):
        try:
            samples.append(json.loads(line))
        except ValueError:
            raise InvalidFile(f"{input_name(file)}:{number}: invalid JSON", RECORDING_HINT) from None
    if not samples:
        raise InvalidFile(f"{input_name(file)} is empty", RECORDING_HINT)
    return samples


def _render_condition(data: ConditionDetails) -> list[Block]:
    rows = [
        (
            record.node_name if record.node else None,
            f"{record.cls} {format_cell(record.key)}" if data.cls == "*" else record.key,
            transition.at,
            transition.what + (_qualifier(record) if transition is record.last[-1] else ""),
            transition.values or transition.reason or None,
            _format_outcomes(record, transition),
        )
        for record in data.records
        for transition in reversed(record.last)
    ]
    columns = ("node", "resource", "at", "what", "values", "responses")
    problems = [f"{_format_problem(problem)}\n  {problem.hint}" for problem in data.problems or ()]
    problems += _format_failures(data)
    table = Table(columns, rows, "the condition has never fired", cut=True)
    return [
        definition_fields(data, "records", "evaluable", "problems", "pending", "failing"),
        *(["", *problems] if problems else []),
        "",
        table,
    ]


def _qualifier(record: AlertHistory) -> str:
    """Qualify the last transition if it is not the current state."""
    if record.state != record.last[-1].what:
        return " (not evaluable)" if record.state == "not_evaluable" else " (earlier definition)"
    if record.orphaned:
        return " (orphaned)"
    return " (stale)" if record.stale else ""


def definition_fields(data: ConditionDetails | ResponseDetails, *without: str) -> Fields:
    """Render a definition, omitting the fields in `without`."""
    durations = {"for", "deadline", "repeat", "retry_for"}
    pairs: list[tuple[str, Any]] = []
    for name, value in fields_of(data).items():
        if name == "webhook":
            pairs += [(f"webhook.{key}", _format_nested(part)) for key, part in value.items()]
        elif name not in without:
            pairs.append((name, format_duration(value) if name in durations else value))
    return Fields(pairs)


def _format_nested(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _format_outcomes(record: AlertHistory, transition: AlertTransition) -> str:
    retrying = {
        name: f"retrying: {failure.reason}"
        for name, failure in (record.failures or {}).items()
        if failure.number == transition.number
    }
    outcomes = {name: retrying.get(name, "due") for name in transition.due or ()} | (transition.outcomes or {})
    return "; ".join(f"{name}: {format_cell(outcome)}" for name, outcome in outcomes.items())
