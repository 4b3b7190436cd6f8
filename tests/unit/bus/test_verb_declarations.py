"""A declaration that would give a method other rights than it states is refused."""

from functools import wraps

import pytest
from covey import Role, UsageError, verb
from covey.bus.rpc.services.service import Service


@pytest.mark.parametrize("role", ["admin", True, False, print])
def test_anything_but_a_role_is_refused(role) -> None:
    with pytest.raises(UsageError, match=r"role must be a covey\.Role"):
        verb(role)


def test_a_second_declaration_does_not_change_the_first() -> None:
    wipe = verb(Role.ADMIN)(lambda: None)
    with pytest.raises(UsageError, match="already declared otherwise"):
        verb(read_only=True)(wipe)
    preview = verb(Role.LOOK)(wraps(wipe)(lambda: None))
    methods = Service("store", {"wipe": verb(Role.ADMIN)(wipe), "preview": preview}).verbs
    assert (methods["wipe"].role, methods["preview"].role) == (Role.ADMIN, Role.LOOK)
