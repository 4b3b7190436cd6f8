"""Asks before settings are applied, and then applies exactly what was shown."""

import sys
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

import click
from covey.cli.core.options import settings
from covey.cli.core.output import Table, align_table, print_note, print_warning
from covey.cli.core.waiting import confirm
from covey.components.operations.hazards import IfSafe, describe_action

if TYPE_CHECKING:
    from covey.components.interfaces.cluster_file import Applied, Effect, Question
    from covey.components.operations.settings_change import Send, SettingsChange


if_version_option = click.option(
    "--if-version",
    type=click.IntRange(0, 2**63 - 1),
    metavar="N",
    help="Fail with exit code 3 unless the settings are at this version, which --plan shows.",
)

if_reversible_option = click.option(
    "--if-reversible/--allow-irreversible",
    default=None,
    help="Refuse (exit code 5) a plan that has an irreversible step, or take the step. Default: ask on a terminal, and "
    "refuse in a script or with --yes.",
)


def create_change(
    send: Send,
    kinds_to_confirm: Sequence[Question],
    format_question: Callable[[Applied], str],
    yes: bool,
    if_version: int | None = None,
    if_safe: IfSafe = None,
    if_reversible: bool | None = None,
    *,
    plan: bool = False,
) -> SettingsChange:
    """Return a `SettingsChange` for a command.

    `kinds_to_confirm` are the kinds of changes that need the user's confirmation, such as "deletion".
    `format_question` takes the plan and returns the text of the prompt, or "" if there is nothing to ask.

    On a terminal, the user is also asked before a failover service is interrupted, unless the output is JSON or YAML.

    Unless `if_reversible` is given, an irreversible step is shown by a `plan`, or left to the user at a prompt.
    """
    from covey.components.operations.settings_change import SettingsChange

    change = SettingsChange(send, kinds_to_confirm, format_question, yes, if_version, if_safe is not False)
    will_prompt = sys.stdin.isatty() and not yes
    change.if_reversible = if_reversible is not False
    change.shows_irreversible = if_reversible is None and (plan or will_prompt)
    change.confirms_interruptions = sys.stdin.isatty() and settings().output not in ("json", "yaml")
    return change


def run_confirmed(change: SettingsChange, command: Callable[[], int]) -> int:
    """Run a command that commits a change. If that needs a confirmation, ask and run the command again.

    The question is asked between two sessions, so that no timeout runs while it waits.
    """
    from covey.components.operations.settings_change import Unconfirmed

    try:
        return command()
    except Unconfirmed as unconfirmed:
        planned = unconfirmed.planned
        warnings = unconfirmed.warnings
    if sys.stdin.isatty():
        for warning in warnings:
            print_warning(warning)
    ask(change, planned)  # This records the confirmation in `change`, so the second run commits.
    return command()


def ask(change: SettingsChange, planned: Applied, further_question: str = "") -> None:
    """Ask about a plan, if there is anything to ask. After that, the change commits this plan or nothing."""
    if question := change.review(planned, further_question):
        if planned.effects and sys.stdin.isatty():
            print_note("\n".join(align_table(effects_table(planned.effects))))
        confirm(question, yes=False)
        change.confirm(planned)


def effects_table(effects: Iterable[Effect]) -> Table:
    """Render what a change does to running services."""
    rows = [(effect.service, effect.node, describe_action(effect), effect.note) for effect in effects]
    return Table(("service", "node", "effect", "note"), rows)
