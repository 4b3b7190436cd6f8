"""Tells the resource whose removal was confirmed from a newer one with the same key. Pure: no I/O.

An outage may delay a removal for any length of time. So a record keeps the *known values* of its resource: those that
it had when it last matched its declaration, or when a plan last showed its removal. A resource with other values stays.

A file's attributes depend on its declaration, so the controller of files applies this rule itself, to the content.
"""

from collections.abc import Mapping
from typing import Any

from covey.components.management.declared.model.declaration import is_built_in_file
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import Entry, Observation, digest, is_comparable
from covey.components.management.declared.node.state.states import Settled
from covey.controllers.schema.classes import Attribute


def note_known_values(declared: DeclaredClass, resource_id: str, observation: Observation) -> None:
    """Remember the present values of a recorded resource, unless covey is changing it."""
    record = declared.records.get(resource_id)
    actual = observation.attributes(resource_id)
    if record is None or actual is None or not isinstance(record.state, Settled):
        return
    if observation.is_outstanding(resource_id) or observation.is_settling(resource_id):
        return
    record.known_values = {each.name: digest(actual[each.name]) for each in _list_telling(declared, actual)}


def has_other_values(declared: DeclaredClass, entry: Entry, actual: Mapping[str, Any]) -> bool:
    """Return whether the resource of a tombstone, which has the attributes `actual`, differs from its known values."""
    record = declared.record_of(entry)
    if record.data_step:
        return False  # An attempt may have changed the resource, and a further one needs a user's verdict.
    attributes = [each for each in _list_telling(declared, actual) if each.name in record.known_values]
    if declared.assignment.turn is not None:
        # A read-only attribute may be an id, but may also change by itself. That must not stop a timely removal.
        attributes = [each for each in attributes if each.is_definable]
    return any(digest(actual[each.name]) != record.known_values[each.name] for each in attributes)


def _list_telling(declared: DeclaredClass, actual: Mapping[str, Any]) -> list[Attribute]:
    """Return the attributes that can tell two resources apart.

    Lists and maps cannot, since the removal of a dependant may change them, as that of a user changes its group.
    """
    description = declared.description
    if description is None or is_built_in_file(description):
        return []
    persistent = [each for each in description.attributes if each.kind == "persistent" and not each.has_secrets]
    single = [each for each in persistent if not (each.many or each.parts or each.name in description.key)]
    return [each for each in single if actual.get(each.name) is not None and is_comparable(actual[each.name])]
