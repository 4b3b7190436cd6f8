"""Decides the fate of a resource. Pure: no I/O.

A plan calls `decide_fate` with the facts that each node has sent, and stores only the removals that it allows. A node
calls it again, with its present facts, when it makes a change. The manual has the rules for removals as a table.
Every deletion is decided here, which `tests/test_deletion_paths.py` checks.
"""

from typing import NamedTuple

from covey.components.interfaces.fates import Cause, Fate
from covey.components.interfaces.resources import Ability, DeclaredChange, Origin
from covey.controllers.schema.key_notation import UNIT_CLASS
from msgspec import UNSET
from msgspec.structs import replace


class Circumstances(NamedTuple):
    """What decides a fate besides a node's facts about the resource."""

    is_file: bool = False
    """Whether its class is covey's own `File`, whose controller keeps each content that it replaces."""
    is_package: bool = False
    """Whether it is shipped code, which holds no data."""
    is_rollback: bool = False
    last_undeclared: int | None = None
    """In a rollback, the last version of the settings that did not declare it."""
    slip: str = ""
    """Why dropping its declaration seems to be a mistake."""
    is_failed_addition: bool = False
    """Whether only a failed rollout has declared it."""
    changes_controller: bool = False
    """Whether the same apply changes its controller's settings, after which its key may name another resource."""
    has_other_values: bool = False
    """Whether it has changed since its removal was confirmed, and so may be a newer one."""
    may_add_data: bool = False
    """Whether its class holds data, and the node may have yet to create it."""
    is_edited: bool = False
    """Whether its class holds data, and the apply gives it other values."""
    was_never_deleted: bool = False
    """Whether the history of the settings shows that covey cannot have a copy from a deletion."""


def ability_of(cls: str, *, can_restore: bool, can_undefine: bool = True) -> Ability:
    """Return the ability of a class, given what its controller implements."""
    if cls == UNIT_CLASS:
        return Ability.MANAGE
    if not can_undefine:
        return Ability.NONE
    return Ability.RESTORE if can_restore else Ability.DELETE


def decide_fate(facts: DeclaredChange, circumstances: Circumstances) -> Fate:
    """Return what becomes of a resource. For a `release`, that is what its removal would do."""
    fate = _decide_step(facts, circumstances)
    if fate.outcome in ("leave", "refuse"):
        return fate
    if facts.has_earlier_original and facts.action != "release":
        fate = replace(fate, causes=(*fate.causes, Cause.REPLACES_ORIGINAL), is_irreversible=True)
    if facts.loss and not fate.detail:  # With a `detail`, the controller declines the deletion that would cause it.
        fate = replace(fate, causes=(*fate.causes, Cause.LOSS), is_irreversible=True, detail=facts.loss)
    return fate


def _decide_step(facts: DeclaredChange, circumstances: Circumstances) -> Fate:
    may_pass_over_copy = circumstances.may_add_data and not circumstances.was_never_deleted
    match facts.action:
        case "release":
            return _decide_removal(facts, circumstances)
        case "define":
            return _decide_creation(facts, circumstances)
        case "set":
            return Fate("change")
        case "unknown" if facts.awaits_value:
            return Fate("unknown", (Cause.AWAITS_VALUE,), is_irreversible=may_pass_over_copy)
        case "unknown":
            causes = (Cause.OFFLINE,) if facts.is_offline else ()
            return Fate("unknown", causes, is_irreversible=may_pass_over_copy)
    return Fate("leave")


def decide_direct_deletion(*, is_declared: bool, is_file: bool, is_package: bool = False) -> Fate:
    """Return the fate of a resource that is deleted without a plan: by hand, or to undo its failed creation.

    The node saves no copy for that, so only a file or a package, which the registry has, can be brought back. covey
    does not answer for an undeclared resource.
    """
    if is_declared and not (is_file or is_package):
        return Fate("delete", (Cause.NOT_SAVED,), is_irreversible=True)
    return Fate("delete")


def _decide_creation(facts: DeclaredChange, circumstances: Circumstances) -> Fate:
    """A creation is irreversible unless it is known to pass over no copy, which no later declaration could restore."""
    if facts.restores_copy and circumstances.is_edited:  # The node's turn for the earlier values may come first.
        return Fate("restore", (Cause.EDITED,), is_irreversible=True)
    if facts.restores_copy:
        return Fate("restore", (Cause.HAS_COPY,))
    if facts.has_copy:
        return Fate("create_over_copy", (Cause.OTHER_COPY,), is_irreversible=True)
    if facts.has_copy is UNSET and not circumstances.was_never_deleted:
        return Fate("create", (Cause.COPY_UNKNOWN,), is_irreversible=True)
    return Fate("create")


def _decide_removal(facts: DeclaredChange, circumstances: Circumstances) -> Fate:
    if circumstances.slip:
        return Fate("leave", (Cause.SLIP,), detail=circumstances.slip)
    if _has_missed_release(facts.managed_since, circumstances.last_undeclared):
        return Fate("leave", (Cause.MISSED_RELEASE,))
    # Options may select a backend, so what the node knows may be about a namesake on another one. A rollback relies on
    # the resource's origin. An apply needs only that it was declared under the present options.
    if facts.has_other_options or (facts.has_had_other_options and circumstances.is_rollback):
        return Fate("leave", (Cause.OTHER_OPTIONS,))
    origin = Origin.FOREIGN if _is_failed_adoption(facts, circumstances) else facts.origin
    if cause := _find_exemption(origin, facts.ability, is_rollback=circumstances.is_rollback):
        return Fate("leave", (Cause.UNLISTED if facts.is_unlisted else cause,))
    if circumstances.changes_controller:
        return Fate("refuse", (Cause.CONTROLLER_CHANGES,))
    if facts.ability is Ability.NONE:
        return Fate("refuse", (Cause.NOT_REMOVABLE,))
    if origin is Origin.UNKNOWN and not facts.key:
        return Fate("refuse", (Cause.KEY_DOES_NOT_FIT,))
    if circumstances.has_other_values:
        return Fate("leave", (Cause.OTHER_VALUES,))
    if circumstances.is_rollback and origin is not Origin.CREATED:
        return _decide_return_to_original(facts, origin, is_file=circumstances.is_file)
    return _decide_deletion(facts, origin, circumstances)


def _has_missed_release(managed_since: int | None, last_undeclared: int | None) -> bool:
    """Return whether a node has kept managing a resource through a version of the settings that did not declare it.

    Suppose that version 1 creates a resource, version 2 *releases* it by dropping its declaration, and version 3
    declares it again. A node that has applied all three records it as adopted. A node that was offline for version 2
    still records it as created, and would delete it in a rollback.
    """
    if managed_since is None or last_undeclared is None:
        return False
    return managed_since <= last_undeclared


def _is_failed_adoption(facts: DeclaredChange, circumstances: Circumstances) -> bool:
    """Return whether only a failed rollout has declared a resource, which covey has neither created nor written."""
    if facts.origin is not Origin.ADOPTED or not circumstances.is_failed_addition:
        return False
    if facts.is_failed:  # The failed change has called `define`, which may have created the resource.
        return False
    # The original is saved before covey's first write. A written file may be the cause of the failure, so its
    # controller decides on the removal.
    return not circumstances.is_file or facts.has_original is False


def _find_exemption(origin: Origin, ability: Ability | None, *, is_rollback: bool) -> Cause | None:
    """Return why a resource is not covey's to remove, if that is so."""
    if ability is Ability.MANAGE:
        return Cause.UNIT
    if not is_rollback:
        return Cause.NEVER_ADOPTED if origin is Origin.FOREIGN else None
    return None if origin is Origin.CREATED or ability is Ability.RESTORE else Cause.NOT_CREATED


def _decide_return_to_original(facts: DeclaredChange, origin: Origin, *, is_file: bool) -> Fate:
    """Decide about a restorable resource that a rollback drops, and that covey is not known to have created."""
    # The controller of files keeps their originals by itself, but that of a foreign file is an earlier declaration's.
    controller_has_original = is_file and facts.origin is not Origin.FOREIGN
    if facts.has_original is False and not controller_has_original:
        return Fate("leave", (Cause.NO_ORIGINAL,))
    cause = Cause.UNKNOWN_ORIGIN if origin is Origin.UNKNOWN else Cause.LOSES_CHANGES
    return Fate("restore_original", (cause,), is_irreversible=not is_file)


def _decide_deletion(facts: DeclaredChange, origin: Origin, circumstances: Circumstances) -> Fate:
    """Decide about a resource that covey may delete. The controller has one copy for removals, which that replaces."""
    if facts.stays and circumstances.is_file and origin is Origin.ADOPTED:
        return Fate("restore_original", (Cause.ONLY_REVERTED,), detail=facts.stays)
    if facts.stays:
        return Fate("leave", (Cause.DECLINED,), detail=facts.stays)
    causes = () if origin is Origin.CREATED else (Cause.NOT_CREATED,)
    if circumstances.is_file or circumstances.is_package:
        return Fate("delete", causes)
    if facts.ability is not Ability.RESTORE:
        return Fate("delete", causes, is_irreversible=True)
    if facts.has_copy is False:
        return Fate("delete", (Cause.SAVED_FIRST, *causes))
    loss = Cause.REPLACES_COPY if facts.has_copy else Cause.MAY_REPLACE_COPY
    return Fate("delete", (Cause.SAVED_FIRST, *causes, loss), is_irreversible=True)
