"""Asks before settings are applied, and then applies exactly what was shown."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import click

from ...errors import BadArguments, ChangedMeanwhile, Refused
from ..core.hazards import announce, describe_action, describe_effects
from ..core.options import settings
from ..core.output import Table, align_table, print_note, print_warning
from ..core.session import Session
from ..core.waiting import confirm

if TYPE_CHECKING:
    from ...components.interfaces.cluster_file import Applied, Conditions, Effect, Question

MAX_WARNED_EFFECTS = 20

UPGRADE_HINT = "nothing was changed; run the command on an upgraded node"

if_version_option = click.option(
    "--if-version",
    type=click.IntRange(0, 2**63 - 1),
    metavar="N",
    help="Fail with exit code 3 unless the settings are at this version, which --plan shows.",
)


class _Unconfirmed(Exception):
    """Ends a command whose changes the user must confirm first."""

    def __init__(self, planned: Applied, warnings: list[str]) -> None:
        self.planned = planned
        self.warnings = warnings


@dataclass
class SettingsChange:
    """An apply or a rollback. `send(session, plan, conditions)` calls the daemon.

    The user is asked about the kinds of changes in `questions`, and on a terminal about interruptions, unless `yes`
    is set. `describe` words the question about a plan's changes, or returns "".
    """

    send: Callable[[Session, bool, Conditions], Awaitable[Applied]]
    questions: Sequence[Question]
    describe: Callable[[Applied], str]
    yes: bool
    if_version: int | None = None
    if_safe: bool = False
    undefine: Sequence[tuple[str, str, str]] = ()
    """The resources to remove, each as its class, key and node."""
    _confirmed: Applied | None = None

    async def plan(self, session: Session) -> Applied:
        return await self._call(session, True, {})

    async def commit(self, session: Session) -> Applied:
        """Apply the changes, and warn of interruptions that the user was not asked about.

        Within `run`, this asks first if necessary.
        """
        questions = self._questions_to_ask()
        if self._confirmed is not None and self._confirmed.digest:
            result = await self._call(session, False, {"confirmed": self._confirmed.digest})
        elif self._confirmed is not None:
            result = await self._commit_on_older_node(session)
        elif questions:
            try:
                result = await self._call(session, False, {"ask": questions})
            except BadArguments:
                if self.if_safe:
                    raise Refused("this node runs an older release without --if-safe", UPGRADE_HINT) from None
                result = await self._commit_on_older_node(session)
        else:
            result = await self._call(session, False, {})
        if result.plan:
            raise _Unconfirmed(result, session.warnings)
        if "interruption" not in questions:
            session.warnings += _warn_of_interruptions(result)
        return result

    def run(self, command: Callable[[], int]) -> int:
        """Run a command that calls `commit`. If that needs a confirmation, ask and run the command again.

        The question is asked between two sessions, so that no timeout runs while it waits.
        """
        try:
            return command()
        except _Unconfirmed as unconfirmed:
            planned, warnings = unconfirmed.planned, unconfirmed.warnings
        for warning in warnings if sys.stdin.isatty() else ():
            print_warning(warning)
        self.ask(planned)
        return command()

    def ask(self, planned: Applied, further_question: str = "") -> None:
        """Ask about a plan, if there is anything to ask. After that, `commit` applies this plan or nothing."""
        import asyncio

        questions = [self.describe(planned), further_question]
        if "interruption" in self._questions_to_ask() and planned.raises(["interruption"]):
            names = dict.fromkeys(effect.service for effect in planned.effects or () if effect.interrupts)
            questions.append(f"Interrupt {', '.join(names)}?")
        hazards = describe_effects(effect for effect in planned.effects or () if effect.is_hazard)
        must_confirm = any(questions) and not self.yes
        if hazards and (self.if_safe or not must_confirm):
            asyncio.run(announce(hazards, self.if_safe))
        if must_confirm and planned.effects and sys.stdin.isatty():
            print_note("\n".join(align_table(effects_table(planned.effects))))
        if must_confirm:
            confirm(" ".join(filter(None, questions)), self.yes)
        if must_confirm or hazards:
            self._confirmed = planned

    async def _commit_on_older_node(self, session: Session) -> Applied:
        """An older daemon cannot make an apply depend on its plan, so fetch and check the plan just before it."""
        from msgspec.structs import replace

        planned = await self.plan(session)
        if not planned.changed:
            return replace(planned, plan=False)
        if self._confirmed is None and planned.raises(self._questions_to_ask()):
            return planned
        if self._confirmed is not None and planned.changes != self._confirmed.changes:
            raise ChangedMeanwhile("the changes are no longer those that were confirmed; nothing was changed")
        session.warnings.clear()  # The apply repeats the plan's warnings.
        return await self._call(session, False, {})

    def _questions_to_ask(self) -> list[Question]:
        questions = [] if self.yes else list(self.questions)
        is_interactive = sys.stdin.isatty() and settings().output not in ("json", "yaml")
        if is_interactive and not self.yes:
            questions.append("interruption")
        # Each hazard is an interruption too. An older daemon knows only that question.
        if self.if_safe or (sys.stdin.isatty() and "interruption" not in questions):
            questions.append("hazard")
        return questions

    async def _call(self, session: Session, plan: bool, conditions: Conditions) -> Applied:
        if self.undefine:
            conditions = {**conditions, "undefine": list(self.undefine)}
        if self.if_version is None:
            return await self.send(session, plan, conditions)
        try:
            return await self.send(session, plan, {**conditions, "if_version": self.if_version})
        except BadArguments:
            raise Refused("this node runs an older release without --if-version", UPGRADE_HINT) from None


def deletion_question(planned: Applied) -> str:
    """Return the question about the objects that a plan deletes, or ""."""
    deleted = [f"{change.section}/{change.name}" for change in planned.changes if change.action == "delete"]
    return f"Delete {', '.join(deleted)}?" if deleted else ""


def effects_table(effects: Iterable[Effect]) -> Table:
    """Render what a change does to running services."""
    rows = [(effect.service, effect.node, describe_action(effect), effect.note) for effect in effects]
    return Table(("service", "node", "effect", "note"), rows)


def _warn_of_interruptions(result: Applied) -> list[str]:
    interruptions = [effect for effect in result.effects or () if effect.interrupts]
    warnings = describe_effects(interruptions[:MAX_WARNED_EFFECTS])
    if more := len(interruptions) - len(warnings):
        warnings.append(f"there are {more} more interruptions")
    return warnings
