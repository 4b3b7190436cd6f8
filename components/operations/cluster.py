"""`bus.cluster`: what `covey cluster status`, `apply` and `rollback` do, for programs."""

import os
from collections.abc import Awaitable, Callable
from pathlib import Path

from covey.bus.rpc.client import DEFAULT_TIMEOUT_SECONDS, Client
from covey.bus.threads import run_detached
from covey.components.interfaces.cluster_file import Applied, Question
from covey.config.loading.yaml_text import MAX_TEXT_BYTES, decode_text
from covey.errors import InvalidFile, UsageError
from msgspec.structs import replace

from . import removals
from .logged import operating, refuse_unconfirmed, require_booleans
from .operation import Operation
from .overview import Overview, fetch_overview
from .questions import deletion_question, rollback_question
from .removals import RemovingChange, removal_question
from .rollouts import WAIT_TIMEOUT_SECONDS, follow_rollout
from .settings_change import Send, SettingsChange, Unconfirmed, prepare_apply, prepare_rollback

TIMEOUT_SECONDS = 60.0


class Cluster:
    """The cluster's status and settings: `bus.cluster`. The keywords are the options of the `covey cluster` commands.

    Where a command would ask, a method raises Refused unless `yes` is set. `timeout` is in seconds, and by default that
    of the command. Progress and warnings go to the logger `covey.operations`.
    """

    def __init__(self, bus: Client) -> None:
        self._bus = bus

    async def status(self, *, timeout: float | None = None) -> Overview:
        """Return the nodes, registry, failover services, alerts and rollout. Unless `quorate`, they may be stale.

        A part that could not be read, such as `services` during an election, is None. `unchecked` has the reason.
        """
        async with operating(self._bus, timeout, DEFAULT_TIMEOUT_SECONDS) as operation:
            return await fetch_overview(operation, await operation.dcm().cluster_status())

    async def plan(
        self,
        path: str | os.PathLike[str],
        *,
        prune: bool = False,
        take_over: bool = False,
        undefine: bool = False,
        timeout: float | None = None,
    ) -> Applied:
        """Return what `apply` would change; raises InvalidFile."""
        send = await _prepare_file(path, prune=prune, take_over=take_over, undefine=undefine)
        change = SettingsChange(send, [], deletion_question, yes=False)
        return await self._plan(change, undefine, timeout)

    async def apply(
        self,
        path: str | os.PathLike[str],
        *,
        prune: bool = False,
        take_over: bool = False,
        undefine: bool = False,
        if_version: int | None = None,
        wait: bool = True,
        if_safe: bool = True,
        if_reversible: bool = True,
        yes: bool = False,
        timeout: float | None = None,
    ) -> Applied:
        """Apply a cluster file with its sources, and wait for the rollout of its declared resources.

        Deleting entries, undefining resources, repeating halted steps and interrupting services need `yes`.
        `if_version` takes the `current_version` of a plan. An irreversible step also needs `if_reversible=False`.
        During the hold after a restore, the settings are only stored.

        After InvalidFile, Refused or ChangedMeanwhile, nothing was changed. Failed means that the settings were stored,
        but that the rollout has not succeeded. After another error, such as Timeout, they may have been stored: `plan`
        tells.
        """
        require_booleans(wait=wait, if_safe=if_safe, if_reversible=if_reversible, yes=yes)
        _check_version_type("if_version", if_version)
        send = await _prepare_file(path, prune=prune, take_over=take_over, undefine=undefine)
        questions: list[Question] = ["deletion"] if prune else []
        change = SettingsChange(send, questions, deletion_question, yes, if_version, if_safe, if_reversible)
        return await self._carry_out(change, undefine, wait, timeout)

    async def rollback(
        self,
        version: int | None = None,
        *,
        owner: str | None = None,
        plan: bool = False,
        undefine: bool = False,
        if_version: int | None = None,
        wait: bool = True,
        if_safe: bool = True,
        if_reversible: bool = True,
        yes: bool = False,
        timeout: float | None = None,
    ) -> Applied:
        """Restore the settings of an earlier version, or undo the last change of an `owner`. See `apply` for the rest.

        It also needs `yes` to cancel a pending removal or, without `owner`, to change entries that have one.
        """
        require_booleans(plan=plan, undefine=undefine, wait=wait, if_safe=if_safe, if_reversible=if_reversible, yes=yes)
        _check_version_type("if_version", if_version)
        _check_version_type("version", version)
        if version is None and owner is None:
            raise UsageError("a rollback needs a version or an owner", "`covey cluster history` lists the versions")
        if owner is not None and not isinstance(owner, str):
            raise UsageError(f"owner must be a name, not {owner!r}")

        def describe(planned: Applied) -> str:
            """The call itself confirms that values go back, but not what else that entails."""
            affects_owners = owner is None and bool(planned.owners)
            if affects_owners or planned.cancelled_removals or planned.raises(["deletion"]):
                return rollback_question(planned, owner)
            return ""

        send = prepare_rollback(version, owner)
        change = SettingsChange(send, ["change"], describe, yes, if_version, if_safe, if_reversible)
        if plan:
            return await self._plan(change, undefine, timeout)
        return await self._carry_out(change, undefine, wait, timeout)

    async def _plan(self, change: SettingsChange, undefine: bool, timeout: float | None) -> Applied:
        change.shows_irreversible = True
        planner = RemovingChange(change) if undefine else change
        async with operating(self._bus, timeout, _default_timeout(undefine, wait=False)) as operation:
            planned = await planner.plan(operation)
        return replace(planned, warnings=operation.logged_warnings)

    async def _carry_out(self, change: SettingsChange, undefine: bool, wait: bool, timeout: float | None) -> Applied:
        """Commit an apply or a rollback, and return its result.

        With `undefine`, also remove the resources that are no longer declared. With `wait`, wait for the rollout.
        """
        removing = RemovingChange(change)
        commit = removing.commit if undefine else change.commit
        async with operating(self._bus, timeout, _default_timeout(undefine, wait=wait)) as operation:
            if undefine:
                planned = await removing.plan(operation)
                _review_plan(operation, change, planned, removal_question(planned))
            applied = await _commit_with_review(operation, change, commit)
            operation.log_warnings()  # Log the commit's warnings now, since the rollout may make them outdated.
            applied = await follow_rollout(operation, applied, wait, removing.finish)
        return replace(applied, warnings=operation.logged_warnings)


async def _commit_with_review(
    operation: Operation, change: SettingsChange, commit: Callable[[Operation], Awaitable[Applied]]
) -> Applied:
    """Commit a change. If the node returns a plan to confirm instead, review and confirm it, and commit again."""
    try:
        return await commit(operation)
    except Unconfirmed as unconfirmed:
        planned = unconfirmed.planned
    _review_plan(operation, change, planned)
    change.confirm(planned)
    return await commit(operation)


def _review_plan(operation: Operation, change: SettingsChange, planned: Applied, further_question: str = "") -> None:
    """Raise Refused if a plan is unsafe or needs a confirmation."""
    if question := change.review(planned, further_question):
        raise refuse_unconfirmed(question)
    operation.warnings.clear()  # The commit repeats the plan's warnings.


async def _prepare_file(path: str | os.PathLike[str], *, prune: bool, take_over: bool, undefine: bool) -> Send:
    """Read and parse a cluster file without blocking the event loop, and return the call that applies it."""
    require_booleans(prune=prune, take_over=take_over, undefine=undefine)
    name = os.fspath(path)

    def prepare() -> Send:
        try:
            with Path(name).open("rb") as file:
                data = file.read(MAX_TEXT_BYTES + 1)
        except OSError as error:
            raise InvalidFile(f"cannot read {name}: {error.strerror or error}", "pass the path of a file") from None
        return prepare_apply(decode_text(data, name), name, name, prune=prune, take_over=take_over, undefine=undefine)

    return await run_detached(prepare, "cluster-file")


def _check_version_type(name: str, version: object) -> None:
    """Raise UsageError unless the argument `name` is an int or None."""
    if version is not None and type(version) is not int:
        raise UsageError(f"{name} must be an int, not {type(version).__name__}")


def _default_timeout(undefine: bool, *, wait: bool) -> float:
    if wait:
        return WAIT_TIMEOUT_SECONDS
    return removals.TIMEOUT_SECONDS if undefine else TIMEOUT_SECONDS
