"""What a status method does for a caller below the role operator.

Names, states and numbers are status. A reason is not: it may quote a setting, a command, its output or a value.
"""

from covey.bus.messages import Role
from covey.errors import Denied

from .service import Request

WITHHELD = "details need the role operator"

OPERATOR_HINT = "list the user in `security.roles.operator` of the node file"


def may_see_data(request: Request) -> bool:
    """Whether the caller may see more than status."""
    return request.role >= Role.OPERATOR


def require_operator(request: Request, action: str) -> None:
    """Raise Denied unless the caller may see more than status."""
    if not may_see_data(request):
        raise Denied(f"{action} needs the role operator, you have look", OPERATOR_HINT)


def withhold(text: str) -> str:
    """Return what stands in for a text. An empty one stays empty, since it means that there is nothing to report."""
    return WITHHELD if text else ""
