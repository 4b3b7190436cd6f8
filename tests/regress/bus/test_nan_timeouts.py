"""A `wait` argument rejects NaN and negative numbers, which would corrupt the service's deadlines."""

import inspect
import math
from typing import Any

import msgspec
import pytest
from covey.bus.rpc.services.service import Verb
from covey.components.groups.service import GroupsService
from covey.components.management.declared.handlers import DeclaredHandlers
from covey.components.registry.service import RegistryService
from covey.components.resources.service import ResourcesService
from covey.errors import BadArguments


def methods_with_wait(service: Any) -> list[Verb]:
    """Return the verbs that take a `wait`."""
    verbs = [
        Verb(name, getattr(object.__new__(service), name), function.__covey_role__)
        for name, function in inspect.getmembers(service)
        if hasattr(function, "__covey_role__")
    ]
    return [verb for verb in verbs if "wait" in verb.signature.arguments.__struct_fields__]


@pytest.mark.parametrize("service", [RegistryService, GroupsService, ResourcesService, DeclaredHandlers])
def test_wait_must_be_a_non_negative_number(service: Any) -> None:
    given = {"prefix": "/", "group": "g", "cls": "c", "select": "", "run": "r", "after": 0, "token": "", "since": 0}
    assert methods_with_wait(service)
    for verb in methods_with_wait(service):
        names = verb.signature.arguments.__struct_fields__
        for wait, good in ((math.nan, False), (-1.0, False), (0.0, True), (2.5, True)):
            arguments = {name: value for name, value in given.items() if name in names} | {"wait": wait}
            (read,) = verb.decode_arguments(msgspec.msgpack.encode(arguments), 1)
            assert isinstance(read, BadArguments) is not good, (verb.name, wait, read)
