"""Decides what becomes of a resource that is no longer wanted. Pure: no I/O.

Planning calls `decide` to predict each resource's fate, and stores only the removals that `decide` allows. A node calls
`decide` again, with its current knowledge, when it carries out a removal. The manual has the same table.
"""

from __future__ import annotations

from enum import Enum
from typing import Literal, NamedTuple

from .....controllers.schema.key_notation import UNIT_CLASS
from ....interfaces.cluster_file import NOT_REMOVABLE


class Reason(Enum):
    """Why a resource is no longer wanted."""

    DROPPED = "dropped"
    """An apply with `--undefine` no longer declares it."""
    ROLLED_BACK = "rolled back"
    """A rollback with `--undefine` goes to a version that does not declare it."""
    SLIP = "slip"
    """An apply no longer declares it, but probably by mistake."""


class Origin(Enum):
    """Where a resource came from."""

    CREATED = "created"
    ADOPTED = "adopted"
    """Its node has no record of creating it."""
    FOREIGN = "foreign"
    """It was found, and its adoption has failed or has never reached its node."""
    UNKNOWN = "unknown"
    """Its node cannot be asked, or cannot identify it."""


class Ability(Enum):
    """What a class can do with a resource."""

    RESTORE = "restore"
    """It can delete it, and save and restore it."""
    DELETE = "delete"
    NONE = "none"
    """Its controller has no `undefine`."""
    MANAGE = "manage"
    """It only manages what something else provides, as with systemd units."""


class Decision(NamedTuple):
    """What happens to a resource, and the `explanation` that a plan gives."""

    outcome: Literal["delete", "restore", "leave", "refuse"]
    explanation: str = ""
    is_irreversible: bool = False


NOT_CREATED = "covey is not known to have created it"

MISSED_RELEASE = Decision("leave", "its node has kept it through a version that did not declare it")

OTHER_OPTIONS = Decision("leave", "the options of its controller have changed, so its key may name another resource")
"""Options may select a backend. What a node knows about a resource may therefore be about a namesake on another one."""

OTHER_VALUES = Decision("leave", "it has changed since covey last checked it, so it may be another program's")


def has_missed_release(managed_since: int | None, last_undeclared: int | None) -> bool:
    """Return whether a node has kept managing a resource through a version of the settings that did not declare it.

    Suppose that version 1 creates a resource, version 2 *releases* it by dropping its declaration, and version 3
    declares it again. A node that has applied all three records it as adopted. A node that was offline for version 2
    still records it as created, and would delete it in a rollback. So after True, use the decision `MISSED_RELEASE`.

    `managed_since` is the version at which the node's record begins. `last_undeclared` is the last version without the
    declaration, and is known only in a rollback.
    """
    if managed_since is None or last_undeclared is None:
        return False
    return managed_since <= last_undeclared


def ability_of(cls: str, *, can_restore: bool, can_undefine: bool = True) -> Ability:
    """Return the ability of a class, given what its controller implements."""
    if cls == UNIT_CLASS:
        return Ability.MANAGE
    if not can_undefine:
        return Ability.NONE
    return Ability.RESTORE if can_restore else Ability.DELETE


def decide(reason: Reason, origin: Origin, ability: Ability) -> Decision:
    """Return what becomes of a resource."""
    if reason is Reason.SLIP:
        return Decision("leave", "its removal does not seem intended")
    if ability is Ability.MANAGE:
        return Decision("leave", "covey never removes a systemd unit")
    if reason is Reason.ROLLED_BACK and origin is not Origin.CREATED:
        return _give_back(origin, ability)
    if origin is Origin.FOREIGN:
        return Decision("leave", "covey has found it, and has never completed its adoption")
    if ability is Ability.NONE:
        return Decision("refuse", NOT_REMOVABLE)
    explanation = "" if origin is Origin.CREATED else NOT_CREATED
    return Decision("delete", explanation, is_irreversible=ability is Ability.DELETE)


def decide_declined(objection: str, origin: Origin, *, is_file: bool) -> Decision:
    """Return what becomes of a resource that is to be deleted, if its controller has an objection."""
    if is_file and origin is Origin.ADOPTED:
        return Decision("restore", f"it stays, without covey's changes: {objection}")
    return Decision("leave", objection)


def mark_lost_copies(decision: Decision, *, is_file: bool, has_copy: bool | None) -> Decision:
    """Adjust a decision's `is_irreversible` to the copies that the controller keeps.

    That of files keeps each content that it replaces. Any other has one copy for removals, which a deletion replaces.
    `has_copy` says whether that copy exists, and is None if that is not known.
    """
    if is_file:
        return decision._replace(is_irreversible=False)
    if decision.outcome != "delete" or decision.is_irreversible or has_copy is False:
        return decision
    loss = "this replaces the copy" if has_copy else "its node cannot tell whether this replaces a copy"
    explanation = "; ".join(filter(None, (decision.explanation, f"{loss} from an earlier deletion")))
    return Decision("delete", explanation, is_irreversible=True)


def _give_back(origin: Origin, ability: Ability) -> Decision:
    """Decide about a rolled-back resource that covey is not known to have created: restore it, or else leave it."""
    if ability is not Ability.RESTORE:
        return Decision("leave", NOT_CREATED)
    if origin is Origin.UNKNOWN:
        explanation = "it goes back to what covey has found, so it is deleted if covey has created it"
    else:
        explanation = "it goes back to what covey has found, and loses all later changes"
    return Decision("restore", explanation, is_irreversible=True)
