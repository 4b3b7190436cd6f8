"""Removes the resources that an apply or a rollback no longer declares.

A *row* is an item of a result's `node_changes`. Its action is "release" if its resource is no longer declared, and
"undefine" once the resource is to be removed. Its `removal` says how. An "undefine" row without that is about a removal
that is pending from an earlier apply.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from covey.bus.polling import Poll
from covey.components.interfaces.cluster_file import Applied, NodeChange, RolledBack
from covey.components.interfaces.fates import Cause
from covey.components.interfaces.resources import NOT_REMOVED, REMOVING, DeclaredStatus
from covey.components.records.declarations import controller_of
from covey.config.hints.suggestions import format_some
from covey.errors import CoveyError, Failed, Refused
from msgspec.structs import replace

from .node_numbers import number_by_name
from .operation import Operation
from .settings_change import SettingsChange

TIMEOUT_SECONDS = 600.0
MAX_NAMED_RESOURCES = 10
POLL_SECONDS = 0.2
STATUS_TIMEOUT_SECONDS = 15.0

REMOVE_BY_HAND_HINT = "remove them with `covey resource undefine`"

Removal = tuple[str, str, str]
"""A resource's class, key and node name."""


class RemovingChange:
    """A change that also undefines resources. `commit` removes only those that `plan` has shown."""

    def __init__(self, change: SettingsChange) -> None:
        self._change = change
        self._change.repeats_removals = True
        self._planned: set[Removal] = set()
        self._pending: set[Removal] = set()

    async def plan(self, operation: Operation) -> Applied:
        """Return the plan with its removals."""
        result = await self._change.plan(operation)
        require_known_resources(result)
        if removals := resources_to_undefine(result):
            self._change.undefine = sorted(removals)  # Only a plan with the removals shows their effects and warnings.
            operation.warnings.clear()
            result = await self._change.plan(operation)
        self._planned = resources_to_undefine(result)
        return mark_undefined(result, self._planned)

    async def commit(self, operation: Operation) -> Applied:
        """Apply the settings, and store the removals for the nodes to carry out."""
        self._change.undefine = sorted(self._planned)
        result = await self._change.commit(operation)
        rows = result.node_changes or ()
        if _has_stored_removals(result):
            left = self._planned & _resources_of(row for row in rows if row.removal == "leave")
        else:  # Only those go on that were pending already, and that the result still lists.
            left = self._planned - resources_to_undefine(result)
        _raise_failures(dict.fromkeys(left, "it can no longer be removed as planned"), REMOVE_BY_HAND_HINT)
        self._pending |= self._planned
        self._pending |= _resources_of(row for row in rows if row.is_another_attempt and row.action == "undefine")
        return mark_undefined(result, self._planned)

    async def finish(self, operation: Operation) -> None:
        """Wait for the stored removals; raises Failed."""
        if not self._pending:
            return
        hint = "see `covey cluster rollout status` and `covey cluster drift`; `covey resource keep` gives up"
        names = _name_resources(self._pending)
        operation.timeout_message = f"the settings were applied, but the removal of {names} has not finished in time"
        operation.timeout_hint = f"the removal goes on; {hint}"
        if failures := await _wait_for_removals(operation, self._pending):
            with suppress(CoveyError):  # The cause may be another declaration.
                rollout = await operation.resources().rollout_status()
                hint = f"{rollout.message}; {hint}" if rollout.state in ("halted", "stuck") else hint
        _raise_failures(failures, hint)


def removal_question(planned: Applied) -> str:
    """Return the question that asks the user to confirm a plan's new removals, or "" if it has none.

    A removal either deletes a resource, or restores the state in which covey first found it. Removals that are pending
    from an earlier apply have been confirmed already.
    """
    rows = [row for row in planned.node_changes or () if row.action == "undefine" and row.removal]
    deleted = [row for row in rows if row.removal != "restore"]
    sentences = []
    if restored := _resources_of(row for row in rows if row.removal == "restore"):
        sentences.append(f"Restore {_name_resources(restored)} to what covey has found?")
    if deleted:
        sentences.append(f"Undefine {_name_resources(_resources_of(deleted))}?")
    if adopted := list(dict.fromkeys(f"{row.cls} {row.key}" for row in deleted if row.is_adopted)):
        sentences.append(f"covey is not known to have created {format_some(adopted, MAX_NAMED_RESOURCES)}.")
    return " ".join(sentences)


def _has_stored_removals(result: Applied) -> bool:
    """Return whether the apply has stored the confirmed removals, so that the nodes will carry them out."""
    if result.changes:  # Removals are stored together with a change to the declarations.
        return any(each.section == "resources" for each in result.changes)
    # A rollback that is repeated with --undefine changes no settings. If it wrote a revision, that has the removals.
    return result.revision is not None


def _raise_failures(failures: dict[Removal, str], hint: str) -> None:
    if lines := [f"{_name_resources({removal})}: {failures[removal]}" for removal in sorted(failures)]:
        raise Failed("the settings were applied, but these resources were not undefined:\n" + "\n".join(lines), hint)


def require_known_resources(result: Applied) -> None:
    """Raise Refused if the plan cannot identify or cannot remove a resource that `--undefine` would apply to.

    A row with the action "unknown" means that the plan cannot tell what will happen on some nodes. That is accepted if
    those nodes are offline, or lack only new code or the value of a reference, and so the key is known.
    """
    # Only a declaration that existed before, and is now changed or deleted, can leave a resource to remove.
    replaced = {change.name for change in result.changes if change.section == "resources" and change.before}
    if isinstance(result, RolledBack) and not result.changes:  # A repeated rollback has only rows, and no changes.
        replaced = {row.name for row in result.node_changes or ()}
    for row in result.node_changes or ():
        is_identified = any(map(row.has_cause, (Cause.OFFLINE, Cause.AWAITS_VALUE, Cause.AWAITS_CODE)))
        if row.action == "unknown" and row.name in replaced and not is_identified:
            hint = "try again when the node works"
        elif row.removal != "refuse":
            continue
        elif row.has_cause(Cause.NOT_REMOVABLE):
            hint = "give the class an `undefine`"
        elif row.has_cause(Cause.KEY_DOES_NOT_FIT):
            hint = "correct the declaration first"
        else:
            hint = "remove the declaration in an apply of its own first"
        message = f"cannot undefine resources/{row.name} on {', '.join(row.nodes)}: {row.note}"
        raise Refused(message, f"nothing was changed; {hint}, or leave out --undefine")


def resources_to_undefine(result: Applied) -> set[Removal]:
    """Return the resources that `--undefine` deletes or restores."""
    return _resources_of(row for row in result.node_changes or () if row.removal in ("delete", "restore"))


def _resources_of(rows: Iterable[NodeChange]) -> set[Removal]:
    return {(row.cls, row.key, node) for row in rows for node in row.nodes}


def mark_undefined(result: Applied, removals: set[Removal]) -> Applied:
    """Return the result with the action `undefine` in the rows of these removals."""

    def mark(row: NodeChange) -> NodeChange:
        is_removed = row.action == "release" and all((row.cls, row.key, node) in removals for node in row.nodes)
        return replace(row, action="undefine") if is_removed else row

    return replace(result, node_changes=[mark(row) for row in result.node_changes]) if result.node_changes else result


async def _wait_for_removals(operation: Operation, removals: set[Removal]) -> dict[Removal, str]:
    """Wait until the online nodes have tried each pending removal, and return the reason for each failure."""
    nodes = await operation.dcm().node_ls()
    failures: dict[Removal, str] = {}

    async def fetch_status(node: str) -> DeclaredStatus:
        if controller := controller_of(node):
            return await operation.resources(timeout=2 * STATUS_TIMEOUT_SECONDS).declared(actor=controller)
        return await operation.resources(node=number_by_name(nodes, node), timeout=STATUS_TIMEOUT_SECONDS).declared()

    async def wait(node: str) -> None:
        pending = {removal for removal in removals if removal[2] == node}
        try:
            async for _ in Poll(POLL_SECONDS):
                items = [item for item in (await fetch_status(node)).items if (item.cls, item.key, node) in pending]
                if all(item.state != REMOVING for item in items):
                    break
        except CoveyError as error:
            failures.update(dict.fromkeys(pending, f"its node did not respond: {error.message}"))
        else:
            failures.update({(item.cls, item.key, node): item.message for item in items if item.state == NOT_REMOVED})

    online = {node.name for node in (await operation.dcm().cluster_status()).nodes if node.state != "offline"}
    places = {node for _, _, node in removals if node in online or controller_of(node)}
    await asyncio.gather(*map(wait, places))
    return failures


def _name_resources(removals: set[Removal]) -> str:
    return format_some([f"{cls} {key} on {node}" for cls, key, node in sorted(removals)], MAX_NAMED_RESOURCES)
