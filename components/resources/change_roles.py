"""The role that a class requires for `define`, `set`, `undefine` and its actions. Pure: no I/O."""

from covey.bus.messages import Role
from covey.controllers.schema.classes import ClassDescription
from covey.errors import Denied
from msgspec.structs import replace

from .messages import ChangeRequest


def requires_admin(description: ClassDescription) -> bool:
    """Return whether operators cannot change a class's resources. That includes a role of a later release."""
    return description.change_role != "operator"


def as_forwarded(change: ChangeRequest) -> ChangeRequest:
    """Return a change from another node. Only a node's own changes are exempt from the check by having no role."""
    return replace(change, role=Role.OPERATOR) if change.role is None else change


def needs_role_check(change: ChangeRequest) -> bool:
    """Return whether a class could refuse a change because of its caller's role. Only its own node checks an action."""
    return change.what != "run" and change.role is not None and change.role < Role.ADMIN


def require_role(change: ChangeRequest, description: ClassDescription) -> None:
    """Raise Denied unless this version of the class allows the caller to make the change."""
    is_restricted = requires_admin(description)
    if change.what == "run":
        action = description.action(change.action)
        is_restricted = action is not None and action.role != "operator"
    if is_restricted and change.role is not None and change.role < Role.ADMIN:
        hint = "nothing was changed; run it as an admin"
        raise Denied(f"{change.action or change.what} of {change.cls} requires the role admin", hint)
