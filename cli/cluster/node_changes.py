"""What a cluster file changes on each node, and the option `--undefine`."""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import click
from covey.cli.core.output import Block, Table
from covey.cli.core.session import run_in_session, run_query

from .confirmation import ask, run_confirmed
from .rollout import run_with_rollout

if TYPE_CHECKING:
    from covey.components.interfaces.cluster_file import Applied, NodeChange
    from covey.components.interfaces.hold import Resumed
    from covey.components.operations.settings_change import SettingsChange


undefine_option = click.option(
    "--undefine",
    is_flag=True,
    help="Also remove the resources that are no longer declared, with their data.",
)


def render_node_changes(data: Applied | Resumed) -> Iterator[Block]:
    """Render what the nodes will do."""
    if changes := data.node_changes:
        rows = [
            (", ".join(row.nodes), row.name, f"{row.cls} {row.key}".strip(), _action(row), _note(row))
            for row in changes
        ]
        yield Table(("nodes", "declaration", "resource", "action", "note"), rows)
        for row in changes:
            for reference, value in (row.references or {}).items():
                yield f"{row.name} on {', '.join(row.nodes)} uses {reference}: {value}"
            for attribute, lines in (row.diffs or {}).items():
                yield f"{attribute} of {row.name} on {', '.join(row.nodes)}:"
                yield from (f"      {line}" for line in lines)


def _action(row: NodeChange) -> str:
    """Return the action to display. It is "restore" if --undefine returns the resource to how covey found it."""
    return "restore" if row.action == "undefine" and row.removal == "restore" else row.action


def _note(row: NodeChange) -> str:
    if row.action == "undefine":
        mark = "irreversible" if row.removal_note else "irreversible: its data is lost"
        notes = [mark] if row.is_irreversible else []
        return "; ".join(note for note in (*notes, row.removal_note, row.note) if note)
    if row.is_irreversible and row.action == "unknown":
        return "; ".join(filter(None, ("irreversible: it may be created anew beside a saved copy", row.note)))
    if row.removal == "leave":
        return f"it stays as it is: {row.removal_note}"
    return "it is no longer declared, and stays as it is" if row.action == "release" else row.note


def apply_and_undefine(
    change: SettingsChange, render: Callable[[Applied], Iterator[Block]], plan: bool, wait: bool
) -> int:
    """Apply settings, then undefine the resources that they no longer declare."""
    from covey.components.operations.removals import TIMEOUT_SECONDS, RemovingChange, removal_question

    removing = RemovingChange(change)
    if plan:
        return run_query(removing.plan, render, timeout=TIMEOUT_SECONDS)
    planned = run_in_session(removing.plan, timeout=TIMEOUT_SECONDS)
    ask(change, planned, removal_question(planned))
    return run_confirmed(
        change, lambda: run_with_rollout(removing.commit, render, wait, TIMEOUT_SECONDS, removing.finish)
    )
