"""Format attribute values that could not be read."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from covey.bus.text.display_units import format_duration
from covey.cli.core.output import format_cell

if TYPE_CHECKING:
    from covey.components.interfaces.resources import LocalChange
    from covey.controllers.schema.queries import Row

UNKNOWN = "unknown"


def value_text(
    row: Row | LocalChange, name: str, formatter: Callable[[Any], Any], *, last: bool = False, dynamic: bool = False
) -> Any:
    """Return an attribute of a row or event for display. With `last`, a null one comes with its last value.

    A null that was read, such as the process id of a stopped service, is not called unknown. `dynamic` says that
    the attribute is known to be dynamic, which matters because the row of a node that is down lacks those.
    """
    value = row.attributes.get(name)
    last_known = (row.last_known or {}).get(name)
    if value is not None:
        return formatter(value)
    text = UNKNOWN if row.unreadable and (dynamic or last_known or name in row.attributes) else formatter(None)
    if not (last_known and last):
        return text
    value, age = formatter(last_known.value), format_duration(round(last_known.age_s))
    return f"{format_cell(text)} (was {format_cell(value)}, {age} ago)"
