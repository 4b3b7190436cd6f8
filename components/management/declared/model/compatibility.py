"""Reads the journal formats 1 and 2. Pure: no I/O.

0.4.0 and 0.5.0 wrote them. They knew the class `File` by name instead of asking its controller, so their records do
not say that a file can be restored.
"""

from typing import Any, Literal

import msgspec
from covey.controllers.schema.catalog import FILE_CLASS

from .declaration import RolloutPolicy, Trigger
from .units import Units

_UNDO_OF_CREATION = {"Type": "absent"}
_REMOVED_CONTENT = "found:removed"
"""A released journal sets these values to undo the creation of a file, and this `Content` to undo its removal."""


class ReleasedRecord(msgspec.Struct, omit_defaults=True, kw_only=True):
    """A record of the journal formats 1 and 2. Format 1 calls the phase `given_up` `held`, and lacks some fields."""

    name: str
    phase: Literal["idle", "open", "failed", "returning", "given_up", "held"] = "idle"
    version: str = ""
    is_guarded: bool = False
    is_new: bool = False
    found: dict[str, Any] = {}
    units: Units = {}
    staying: list[str] = []
    is_pending: bool = False
    unconfirmed: list[str] = []
    on_change: tuple[Trigger, ...] = ()
    owed: list[Trigger] = []
    check: RolloutPolicy | None = None
    error: str = ""
    failure: str = ""
    turn: str = ""
    left: str = ""
    secrets: str = ""
    normal: dict[str, tuple[Any, Any]] = {}
    normal_at: str = ""
    is_unseen: bool = False
    missed: str = ""
    has_passed: bool = False
    is_created: bool = False
    removed: str = ""
    note: str = ""


class ReleasedJournal(msgspec.Struct):
    """The journal of 0.4.0 (format 1) or 0.5.0 (format 2), with its records by class and resource id."""

    format: Literal[1, 2]
    records: dict[str, dict[str, ReleasedRecord]]


def upgrade_journal(journal: ReleasedJournal) -> dict[str, Any]:
    """Return the records of a released journal as the plain data of today's, which `node/state/states.py` defines."""
    upgraded = {
        cls: {resource_id: _upgrade_record(cls, record) for resource_id, record in records.items()}
        for cls, records in journal.records.items()
    }
    plain: dict[str, Any] = msgspec.to_builtins(upgraded)
    return plain


def _upgrade_record(cls: str, record: ReleasedRecord) -> dict[str, Any]:
    """Return one record in today's format.

    In those releases, the controller of files saved each original by itself, so a file's original counts as saved.
    """
    unchanged = ("name", "is_created", "secrets", "normal", "normal_at", "removed", "note")
    fields = {name: getattr(record, name) for name in unchanged}
    return fields | {"state": _upgrade_state(cls, record), "is_original_saved": cls == FILE_CLASS}


def _upgrade_state(cls: str, record: ReleasedRecord) -> dict[str, Any]:
    """Return the state of a record, with the fields of all states. Decoding ignores those that its type lacks."""
    return {
        "type": _state_tag(record),
        "change": {
            "version": record.version,
            "on_change": record.on_change,
            "undo": _upgrade_undo(cls, record),
            "is_new": record.is_new,
        },
        "failure": {"message": record.failure, "turn": record.turn},
        "attributes": record.unconfirmed,
        "actions": record.owed,
        "check": record.check,
        "must_verify": record.is_unseen,
        "missed": record.missed,
        "error": record.error,
        "is_reported": record.has_passed,
        "was_changing": record.is_pending,
        "left": record.left,
    }


def _state_tag(record: ReleasedRecord) -> str:
    """Return the tag of today's state for a released record.

    The phase `open` covered all steps of a change, so the state is that of the first unfinished step.
    """
    other_phases = {"idle": "settled", "failed": "failed", "returning": "reverting"}
    if record.phase != "open":
        return other_phases.get(record.phase, "given_up")  # That leaves `given_up`, and its older name `held`.
    if record.is_pending:  # The resource was about to be changed.
        return "changing"
    if record.owed:  # These actions have yet to run.
        return "running_actions"
    if record.check:
        return "checking"
    if record.is_unseen:  # No discovery has shown the change yet.
        return "verifying"
    return "ineffective" if record.missed else "passed"


def _upgrade_undo(cls: str, record: ReleasedRecord) -> dict[str, Any] | None:
    """Return how to undo the change of a record, or None if it is not guarded.

    A released undo could only set the values in `found`. For a file, special values stood for removing it or bringing
    it back, each of which has a type of its own today.
    """
    if not record.is_guarded:
        return None
    if cls == FILE_CLASS and record.is_new and record.found == _UNDO_OF_CREATION:
        return {"type": "undefine"}
    if cls == FILE_CLASS and record.found.get("Content") == _REMOVED_CONTENT:
        return {"type": "restore", "key": {"Path": record.found["Path"]}}
    return {"type": "set_back", "values": record.found, "units": record.units, "unknown": record.staying}
