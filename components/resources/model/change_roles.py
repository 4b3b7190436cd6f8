"""The role that a class requires for `define`, `set` and `undefine`. Pure: no I/O."""

from __future__ import annotations

from ....bus.messages import Role
from ....controllers.schema.classes import ClassDescription
from ....errors import Denied
from ..messages import ChangeRequest


def requires_admin(description: ClassDescription) -> bool:
    """Return whether operators cannot change a class's resources. That includes a role of a later release."""
    return description.change_role != "operator"


def needs_role_check(change: ChangeRequest) -> bool:
    """Return whether a class could refuse a change because of its caller's role."""
    return change.what != "run" and change.role is not None and change.role < Role.ADMIN


def require_role(change: ChangeRequest, description: ClassDescription) -> None:
    """Raise Denied unless this version of the class allows the caller to make the change."""
    if needs_role_check(change) and requires_admin(description):
        hint = "nothing was changed; run it as an admin, and not through a node of an older release"
        raise Denied(f"{change.what} of a {change.cls} requires the role admin", hint)
