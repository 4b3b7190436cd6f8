"""Converts the rows that a node exchanges with one of 0.9.0, which has some facts only as texts. Pure: no I/O."""

from collections.abc import Sequence

from covey.components.interfaces.fates import TEXTS, Cause
from covey.components.interfaces.resources import Ability, DeclaredChange, Origin
from msgspec import UNSET
from msgspec.structs import replace

RETURNS_FROM_COPY = "it returns with the data that it had when covey deleted it"

COPY_UNKNOWN = "its controller cannot tell whether creations of this class pass over copies of deleted data"
"""A warning, which only the first such row of a class has."""


def add_released_fields(row: DeclaredChange) -> DeclaredChange:
    """Return a node's row with the `note` and the mark from which a planning node of 0.9.0 takes its facts."""
    if row.action == "release":
        note = TEXTS[Cause.KEY_DOES_NOT_FIT] if row.origin is Origin.UNKNOWN else ""
        note = TEXTS[Cause.NOT_REMOVABLE] if row.ability is Ability.NONE else note
        return replace(row, note=note, is_adopted=row.origin is not Origin.CREATED)
    if row.restores_copy:
        return replace(row, note=RETURNS_FROM_COPY)
    if row.action == "define" and row.has_copy:
        return replace(row, note=row.failure or TEXTS[Cause.OTHER_COPY])
    return replace(row, note=row.failure or row.note)


def read_released_fields(rows: Sequence[DeclaredChange]) -> list[DeclaredChange]:
    """Return a node's rows with the facts that 0.9.0 has in the `note` and the `warnings` of a `define`."""
    unsure_classes = {row.cls for row in rows if COPY_UNKNOWN in row.warnings}

    def convert(row: DeclaredChange) -> DeclaredChange:
        if row.action != "define" or row.restores_copy is not UNSET:
            return row
        failure = "" if row.note in (RETURNS_FROM_COPY, TEXTS[Cause.OTHER_COPY]) else row.note
        has_copy = row.has_copy or (UNSET if row.cls in unsure_classes else False)
        return replace(row, restores_copy=row.note == RETURNS_FROM_COPY, has_copy=has_copy, failure=failure)

    return list(map(convert, rows))
