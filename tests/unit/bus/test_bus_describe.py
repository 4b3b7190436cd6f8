"""The schemas that `describe` returns are complete, and match what a method takes and returns."""

import asyncio
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, Service, verb
from jsonschema import Draft202012Validator
from pydantic import BaseModel


@dataclass
class Line:
    count: int


@dataclass
class Order:
    lines: list[Line]
    replaces: Order | None = None


class Basket(BaseModel):
    lines: list[Line]


async def place(order: Order) -> Order:
    return order


def save(order: Basket) -> Basket:
    return order


def enqueue(order: Order) -> Order | asyncio.Future[Order]:
    return order


def describe(name: str, handler: Any) -> dict[str, Any]:
    return Service("shop", {name: handler}).verbs[name].describe()


@pytest.mark.parametrize(
    ("name", "handler"),
    [("place", place), ("Order", place), ("place:now", partial(place)), ("save", save), ("enqueue", enqueue)],
)
def test_the_schemas_validate_nested_types(name: str, handler: Any) -> None:
    method = describe(name, handler)
    assert method["arguments"]["required"] == ["order"]
    for count, is_valid in ((1, True), ("one", False)):
        order = {"lines": [{"count": count}]}
        assert Draft202012Validator(method["arguments"]).is_valid({"order": order}) == is_valid
        assert Draft202012Validator(method["result"]).is_valid(order) == is_valid


@dataclass
class Target:
    path: Path = Path("/srv")


def test_a_default_that_json_lacks_is_left_out() -> None:
    def export(line: Line, target: Target, path: Path = Path("/srv"), clock=print, copies: int = 2) -> None: ...

    arguments = describe("export", export)["arguments"]
    assert arguments["required"] == ["line", "target"]
    assert arguments["properties"] == {
        "line": {"$ref": "#/$defs/Line"},
        "target": {},
        "path": {"type": "string"},
        "clock": {},
        "copies": {"type": "integer", "default": 2},
    }


@pytest.mark.parametrize("annotation", ["Any", "Undefined", "not a type", "asyncio.Future"])
def test_a_result_without_a_usable_type_may_be_anything(annotation: str) -> None:
    def handler() -> None: ...

    handler.__annotations__ = {"return": annotation}
    assert describe("run", handler)["result"].keys() <= {"description"}


@pytest.mark.parametrize("role", [Role.LOOK, Role.OPERATOR, Role.ADMIN])
def test_only_who_may_call_a_method_sees_its_details(role: Role) -> None:
    def method(required: Role) -> Any:
        def charge(api_key: str = f"key of {required.name}") -> None:
            """Has a key."""

        return verb(required)(charge)

    roles = (Role.LOOK, Role.OPERATOR, Role.ADMIN)
    service = Service("shop", {each.name: method(each) for each in roles})
    service.describe()  # What was described for another caller must not be passed on.
    describe = service.verbs["describe"]
    assert describe.signature.takes_request
    described = {each["verb"]: each for each in describe.run(Request("caller", 1, role), {})}
    for required in roles:
        entry = described[required.name]
        assert entry["role"] == required.name.lower()
        assert (f"key of {required.name}" in str(entry)) == bool(entry["summary"]) == (role >= required)
