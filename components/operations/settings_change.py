"""Applies settings so that the node commits either what needs no confirmation, or exactly what was confirmed."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

import msgspec
from covey.components.interfaces.cluster_file import Applied, Conditions, Question, RolledBack, VersionDiff
from covey.components.policy.irreversible_steps import list_irreversible
from covey.errors import Refused

from .hazards import check_safety, describe_effects
from .operation import Operation
from .overview import has_halted_steps
from .questions import attempt_question, irreversible_question
from .sources import Sources

Send = Callable[[Operation, bool, Conditions], Awaitable[Applied]]
"""Calls the daemon. The second argument says whether only to plan."""

MAX_WARNED_EFFECTS = 20


class Unconfirmed(Exception):
    """Ends a commit whose changes must be confirmed first. Nothing was changed."""

    def __init__(self, planned: Applied, warnings: list[str]) -> None:
        self.planned = planned
        self.warnings = warnings


@dataclass
class SettingsChange:
    """An apply or a rollback."""

    send: Send
    questions: Sequence[Question]
    """The kinds of changes that need a confirmation."""
    describe: Callable[[Applied], str]
    """Words the question about a plan's changes, or returns ""."""
    yes: bool
    """Everything but an irreversible step is confirmed in advance."""
    if_version: int | None = None
    if_safe: bool = True
    """A plan that has a hazard is refused."""
    if_reversible: bool = True
    """The node refuses each plan that has an irreversible step, including the one that it would commit."""
    shows_irreversible: bool = False
    """Despite `if_reversible`, `plan` returns such steps for a person to see, and `confirm` allows them."""
    confirms_interruptions: bool = True
    """Interrupting a service needs a confirmation too."""
    undefine: Sequence[tuple[str, str, str]] = ()
    """The resources to remove, each as its class, key and node."""
    repeats_removals: bool = False
    """Halted removals get another attempt. Halted restores always do, once that is confirmed."""
    _attempts: list[str] = field(default_factory=list)
    """The halted steps that the last plan has shown with another attempt."""
    _confirmed_digest: str | None = None

    async def plan(self, operation: Operation) -> Applied:
        """Return the plan, with another attempt at each halted step that this change may repeat."""
        planned = await self._call(operation, {}, plan=True)
        actions = ("define", "undefine") if self.repeats_removals else ("define",)
        rows = planned.node_changes or ()
        attempts = [row.halted_step for row in rows if row.halted_step and row.next_action in actions]
        if attempts == self._attempts:
            return planned
        self._attempts = attempts
        operation.warnings.clear()  # The second plan repeats them.
        return await self._call(operation, {}, plan=True)

    async def commit(self, operation: Operation) -> Applied:
        """Apply the changes, and warn of interruptions that the user was not asked about.

        Raises Unconfirmed if the caller must first `review` and `confirm` the plan.
        """
        if self._confirmed_digest is None and await has_halted_steps(operation):
            planned = await self.plan(operation)
            if attempt_question(planned) and not self.yes:
                raise Unconfirmed(planned, operation.warnings)
            operation.warnings.clear()  # The apply repeats the plan's warnings.
        questions = self._questions_to_ask()
        conditions: Conditions = {"confirmed": self._confirmed_digest} if self._confirmed_digest else {"ask": questions}
        try:
            result = await self._call(operation, conditions, plan=False)
        except Refused:
            if self.shows_irreversible and self._confirmed_digest is None:
                planned = await self.plan(operation)
                if self._list_irreversible(planned):
                    raise Unconfirmed(planned, operation.warnings) from None
            raise
        if result.plan:
            raise Unconfirmed(result, operation.warnings)
        if "interruption" not in questions:
            operation.warnings += _warn_of_interruptions(result)
        return result

    def review(self, planned: Applied, further_question: str = "") -> str:
        """Return the question to ask before a plan is committed, or "".

        The question is about the plan's changes and interruptions, and includes the caller's `further_question`. There
        is none if the user has confirmed everything in advance (`yes`).

        A *hazard* is a lasting outage that the plan may cause as a side effect. Raises Refused if the plan has hazards
        and `if_safe` is set.
        """
        questions = [self.describe(planned), further_question, attempt_question(planned)]
        questions.append(irreversible_question(self._list_irreversible(planned)))
        must_confirm_interruption = "interruption" in self._questions_to_ask() and planned.raises(["interruption"])
        if must_confirm_interruption:
            names = dict.fromkeys(effect.service for effect in planned.effects or () if effect.interrupts)
            questions.append(f"Interrupt {', '.join(names)}?")
        check_safety(describe_effects(effect for effect in planned.effects or () if effect.is_hazard), self.if_safe)
        return "" if self.yes else " ".join(filter(None, questions))

    def confirm(self, planned: Applied) -> None:
        """Make `commit` apply this plan or nothing."""
        assert planned.digest, "every plan has a digest"
        self._confirmed_digest = planned.digest
        if self.shows_irreversible and self._list_irreversible(planned):
            self.if_reversible = False  # The digest covers these steps, so the node takes no others.

    def _list_irreversible(self, planned: Applied) -> list[str]:
        return list_irreversible(planned.node_changes, self.undefine)

    def _questions_to_ask(self) -> list[Question]:
        questions = [] if self.yes else list(self.questions)
        if self.confirms_interruptions and not self.yes:
            questions.append("interruption")
        if self.if_safe:
            questions.append("hazard")
        return questions

    async def _call(self, operation: Operation, confirmation: Conditions, *, plan: bool) -> Applied:
        if_reversible = self.if_reversible and not (plan and self.shows_irreversible)
        conditions = Conditions(undefine=list(self.undefine), attempts=self._attempts, if_reversible=if_reversible)
        if self.if_version is not None:
            conditions["if_version"] = self.if_version
        return await self.send(operation, plan, conditions | confirmation)


def _warn_of_interruptions(result: Applied) -> list[str]:
    interruptions = [effect for effect in result.effects or () if effect.interrupts or effect.is_hazard]
    warnings = describe_effects(interruptions[:MAX_WARNED_EFFECTS])
    if more := len(interruptions) - len(warnings):
        warnings.append(f"there are {more} more interruptions")
    return warnings


def prepare_apply(text: str, file: str, name: str, *, prune: bool, take_over: bool, undefine: bool) -> Send:
    """Return a function that plans or applies a cluster file, and sends along the source files that it names.

    `text` is the cluster file's content, `file` its path, and `name` the name to use for it in messages.
    """
    sources = Sources(text, file)

    async def send(operation: Operation, plan: bool, conditions: Conditions) -> Applied:
        arguments = await sources.send(operation)
        result = await operation.dcm().cluster_apply(
            text=text, file=name, plan=plan, prune=prune, take_over=take_over, **arguments, **conditions
        )
        if undefine and result.kept.get("resources"):
            operation.warnings.append("the declarations that the file omits are kept; add --prune to undefine them")
        return take_warnings(operation, result)

    return send


def prepare_rollback(version: int | None, owner: str | None) -> Send:
    """Return a function that plans or commits a rollback of the settings to `version`.

    `owner` limits the rollback to one team's entries. If `version` is None, that team's last change is undone.
    """

    async def send(operation: Operation, plan: bool, conditions: Conditions) -> RolledBack:
        nonlocal version
        result = await operation.dcm().cluster_rollback(version=version, owner=owner, plan=plan, **conditions)
        version = result.version  # The call that follows a plan must apply the same version.
        return take_warnings(operation, result)

    return send


def take_warnings[WithWarnings: Applied | VersionDiff](operation: Operation, result: WithWarnings) -> WithWarnings:
    """Move the warnings of a result to the operation, which reports them."""
    operation.warnings += result.warnings or ()
    return msgspec.structs.replace(result, warnings=msgspec.UNSET)
