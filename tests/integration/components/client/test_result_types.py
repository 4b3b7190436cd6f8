"""A result is sent as its annotation declares, and `describe` has the schema of what is sent."""

import asyncio
import traceback
from collections.abc import AsyncIterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from types import MappingProxyType, SimpleNamespace
from typing import Annotated, Any, Literal, NamedTuple, TypedDict, TypeVar

import attrs
import covey
import msgspec
import pydantic
import pytest
from covey.bus import codec
from covey.bus.rpc.services.service import Verb
from covey.bus.rpc.services.wrapped_handler import encode_result
from covey.bus.values import models, secret_values
from covey.bus.values.result_types import find_limiter
from covey.testing import clock, cluster, node
from jsonschema import Draft202012Validator
from pydantic import BaseModel, Field, Json, PlainSerializer, SecretStr, computed_field, field_serializer
from support.queues.hosted import on_node

__all__ = ["clock", "cluster", "node"]

pytestmark = pytest.mark.slow

NOON = datetime(2026, 1, 31, 12, tzinfo=UTC)
PUBLIC = {"name": "ada"}


class User(BaseModel):
    name: str


class StoredUser(User):
    password_hash: str = "x"


@dataclass
class Person:
    name: str


@dataclass
class StoredPerson(Person):
    password_hash: str = "x"


class Member(msgspec.Struct):
    name: str


class StoredMember(Member):
    password_hash: str = "x"


class Named(TypedDict):
    name: str


class Unresolved(TypedDict):
    name: OnlyForTypeCheckers  # noqa: F821


@dataclass
class Team[T]:
    lead: T


class Custom(BaseModel):
    name: str

    def model_dump(self, **options: Any) -> Any:
        return super().model_dump(**options)


class StoredCustom(Custom):
    password_hash: str = "x"


class Sample(BaseModel):
    cents: int = Field(serialization_alias="amountCents")
    taken: datetime
    count: int = 2
    unit: str = Field(default=None)

    @field_serializer("taken")
    def as_seconds(self, taken: datetime) -> int:
        return int(taken.timestamp())

    @field_serializer("count", when_used="json")
    def as_text(self, count: int) -> str:
        return str(count)

    @computed_field
    @property
    def euros(self) -> float:
        return self.cents / 100


class Closed(Sample, extra="forbid"):
    pass


class Packed(Sample):
    details: Json[list[int]]


@pydantic.dataclasses.dataclass
class Link:
    clicks: int = Field(alias="Clicks")


def send(annotation: Any, value: Any) -> tuple[Any, dict[str, Any]]:
    def get(): ...

    get.__annotations__["return"] = annotation
    verb = Verb("get", get, covey.Role.LOOK)
    return codec.decode_body(encode_result(verb, value, "users.get")), verb.describe()["result"]


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (User, StoredUser(name="ada")),
        (Custom, StoredCustom(name="ada")),
        (Person, StoredPerson("ada")),
        (Member, StoredMember("ada")),
        (Named, {"name": "ada", "password_hash": "x"}),
        (Unresolved, {"name": "ada", "password_hash": "x"}),
        (User, {"name": "ada", "password_hash": "x"}),
        (User, StoredPerson("ada")),
    ],
)
def test_only_the_declared_fields_are_sent(declared: Any, value: Any) -> None:
    for annotation, result, expected in [
        (declared | None, value, PUBLIC),
        (dict[str, list[declared | int]], {"a": [value, 1]}, {"a": [PUBLIC, 1]}),
        (tuple[declared | None, Any], (value, {"b": 1}), [PUBLIC, {"b": 1}]),
        (Team[declared], Team(value), {"lead": PUBLIC}),
    ]:
        assert send(annotation, result)[0] == expected


class Row(NamedTuple):
    name: str
    password_hash: str = "hunter2"


class NameRow(NamedTuple):
    name: str


class Excluding(User):
    password_hash: str = Field(exclude=True)


class ExcludingIf(User):
    password_hash: str = Field(exclude_if=bool)


class Reshaping(StoredUser):
    @pydantic.model_serializer
    def as_public(self) -> dict[str, str]:
        return {"name": self.name}


@pydantic.dataclasses.dataclass
class ExcludingDataclass:
    name: str
    password_hash: str = Field(exclude=True)


@dataclass
class ExcludingPerson(Person):
    password_hash: Annotated[str, Field(exclude=True)]


@dataclass
class ExcludingByDefault(Person):
    password_hash: str = Field(exclude=True)


@attrs.define
class Private:
    name: str
    _password_hash: str = "hunter2"


@dataclass
class UserTeam(Team[User]):
    pass


@pydantic.dataclasses.dataclass
class Crew[T]:
    lead: T


class Failure(BaseModel):
    error: str


ROW = Row("ada")._asdict()
STORED = StoredUser(**ROW)


@pytest.mark.parametrize(
    "declared",
    [
        *(User, Person, Member, Named, Private, Failure | User, TypeVar("Bound", bound=User)),
        *(Excluding, ExcludingIf, Reshaping, ExcludingDataclass, ExcludingPerson, ExcludingByDefault),
    ],
)
def test_any_value_with_the_fields_is_sent_as_the_declared_record(declared: Any) -> None:
    private = ROW | {"_password_hash": "hunter2"}
    for value in (private, MappingProxyType(ROW), Row("ada"), STORED, SimpleNamespace(**ROW)):
        assert send(declared, value)[0] == PUBLIC
        assert send(list[declared], [value])[0] == [PUBLIC]


@pytest.mark.parametrize(
    ("declared", "value", "expected"),
    [
        (UserTeam, UserTeam(STORED), {"lead": PUBLIC}),
        (Team[int] | Team[User], Team(STORED), {"lead": PUBLIC}),
        (Crew[User], Crew(STORED), {"lead": PUBLIC}),
        (ExcludingPerson, ExcludingPerson(**ROW), PUBLIC),
        (ExcludingByDefault, ExcludingByDefault(**ROW), PUBLIC),
        (NameRow, Row("ada"), ["ada"]),
        (NameRow, ("ada",), ["ada"]),
        (NameRow, ROW, ["ada"]),
        (tuple[Any, *tuple[User, ...], int], (ROW, ROW, STORED, 1), [ROW, PUBLIC, PUBLIC, 1]),
        (tuple[str, int] | tuple[str, User], ("a", STORED), ["a", PUBLIC]),
        (Link, {"clicks": 3}, {"Clicks": 3}),
        (Closed, {"cents": 1, "taken": NOON}, {"amountCents": 1, "taken": int(NOON.timestamp()), "count": 2}),
        (User, None, None),
        (User, "unknown", "unknown"),
        (User | dict[str, Any], ROW, ROW),
    ],
)
def test_results_of_other_shapes(declared: Any, value: Any, expected: Any) -> None:
    assert send(declared, value)[0] == expected


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (User, [STORED]),
        (Person, [STORED]),
        (User, {"name": ["hunter2"]}),
        (Named, {"password_hash": "hunter2"}),
        (Failure | Person, {"password_hash": "hunter2"}),
        (list[User], STORED),
        (list[User], Row("ada")),
        (dict[str, User], ROW),
        (tuple[User, int], (STORED, 1, 2)),
    ],
)
def test_a_result_that_does_not_fit_is_refused_without_its_data(declared: Any, value: Any) -> None:
    with pytest.raises(TypeError, match="does not fit the annotation") as raised:
        send(declared, value)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("record", [STORED, StoredPerson(**ROW), StoredMember(**ROW), Private("ada")])
def test_a_record_is_refused_wherever_the_annotation_has_none(record: Any) -> None:
    for declared, value in [
        *((each, record) for each in (str, None, int | None, dict[str, Any], list[str], Literal["a"])),
        *((each, [record]) for each in (str, list[str], tuple[str, ...])),
        (dict[str, list[int]], {"a": [1, record]}),
        (list[dict[str, int]], [{"a": 1}, {"a": 2, "b": record}]),
        (list[list[int]], [[1], (2,), None, (3, [record])]),
        (tuple[User, str], (STORED, record)),
        (Person, Person(record)),
        (Named, {"name": record}),
        (User, User.model_construct(name=record)),
    ]:
        with pytest.raises(TypeError, match=f"{type(record).__name__} does not fit the annotation") as raised:
            send(declared, value)
        assert "hunter2" not in str(raised.value)


def test_a_named_tuple_fits_only_a_container() -> None:
    assert send(tuple[str, str], Row("ada", "x"))[0] == ["ada", "x"]
    with pytest.raises(TypeError, match="Row does not fit the annotation None"):
        send(None, Row("ada"))


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize(
    ("declared", "value", "expected"),
    [
        (str, 1, 1),
        (None, {"a": [1]}, {"a": [1]}),
        (tuple[int, int], (1, 2, "c"), [1, 2, "c"]),
        (User, User.model_construct(name=1), {"name": 1}),
        (Any, STORED, ROW),
        (object, STORED, ROW),
        (list, [STORED], [ROW]),
        (dict[str, Any], {"a": STORED}, {"a": ROW}),
    ],
)
def test_plain_mismatches_and_open_annotations_are_sent(declared: Any, value: Any, expected: Any) -> None:
    assert send(declared, value)[0] == expected


@pytest.mark.parametrize("base", [User, Custom])
@pytest.mark.parametrize(
    ("field_type", "content"),
    [
        (User, ROW),
        (User | None, ROW),
        (list[User], [ROW]),
        (list[User], [{"password": "hunter2"}]),
        (dict[str, Person], {"a": ROW}),
        (Member, ROW),
        (str, ROW),
    ],
)
def test_an_unvalidated_dict_in_a_models_field_is_refused(base: Any, field_type: Any, content: Any) -> None:
    config = {"arbitrary_types_allowed": True}
    inner = pydantic.create_model("Inner", __base__=base, __cls_kwargs__=config, owner=field_type)
    outer = pydantic.create_model("Outer", parts=list[inner])
    value = inner.model_construct(name="ada", owner=content)
    for declared, result in [(inner, value), (outer, outer(parts=[value]))]:
        with pytest.raises(TypeError, match=r"Inner\.owner: a value of type dict does not fit") as raised:
            send(declared, result)
        assert "hunter2" not in "".join(traceback.format_exception(raised.value))


def test_a_plain_string_for_a_secret_is_marked() -> None:
    class Token(BaseModel):
        text: SecretStr

    for declared, value in [(SecretStr, "hunter2"), (Token, {"text": "hunter2"}), (Team[SecretStr], Team("hunter2"))]:
        item = codec.encode_with_secrets(find_limiter(declared)(value))
        assert b"hunter2" in item and b"hunter2" not in secret_values.hide_marked(item)


@on_node
async def test_the_caller_and_the_log_are_told_of_a_result_that_does_not_fit(node, caplog):
    def get() -> User:
        return [STORED]

    async with node.bus.serve("users", {"get": get}):
        with pytest.raises(covey.CoveyError, match="list does not fit the annotation User"):
            await node.bus.call("users", "get")
    assert "list does not fit the annotation User" in caplog.text and "hunter2" not in caplog.text


def test_a_struct_in_a_model_has_only_its_declared_fields() -> None:
    class Seat(msgspec.Struct):
        holder: User

    class Club(BaseModel, arbitrary_types_allowed=True):
        seat: Seat
        members: list[Member]
        founder: Member

        @field_serializer("founder")
        def as_label(self, founder: Member) -> dict[str, str]:
            return {"label": founder.name}

    class League(pydantic.RootModel[dict[str, Club]]):
        pass

    club = Club(seat=Seat(StoredUser(name="ada")), members=[StoredMember("ada")], founder=StoredMember("ada"))
    sent = {"seat": {"holder": PUBLIC}, "members": [PUBLIC], "founder": {"label": "ada"}}
    assert send(Club, club)[0] == sent
    assert send(League, League({"a": club}))[0] == {"a": sent}


def test_a_union_that_names_the_subclass_sends_its_fields() -> None:
    assert send(Person | StoredPerson, StoredPerson("ada"))[0] == {"name": "ada", "password_hash": "x"}


SENT = {"amountCents": 150, "taken": int(NOON.timestamp()), "count": 2}


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (Sample(cents=150, taken=NOON), SENT | {"euros": 1.5}),
        (Closed(cents=150, taken=NOON), SENT),
        (Packed(cents=150, taken=NOON, details="[1]"), SENT | {"details": "[1]"}),
        (Link(Clicks=3), {"Clicks": 3}),
    ],
)
def test_the_schema_describes_what_is_sent_and_that_can_be_sent_back(value: Any, expected: dict[str, Any]) -> None:
    sent, schema = send(type(value), value)
    assert sent == expected
    assert schema["properties"].keys() - {"unit"} == sent.keys()
    Draft202012Validator(schema).validate(sent)
    assert models.convert(sent, type(value), "the result") == value


def test_a_serializer_in_the_annotation_is_used() -> None:
    assert send(Annotated[int, PlainSerializer(hex, str)], 16) == ("0x10", {"type": "string"})


class Passing:
    @contextmanager
    def incoming(self, message):
        yield


@pytest.mark.parametrize("middleware", [[], [Passing()]])
@on_node
async def test_methods_streams_and_jobs(node, middleware):
    def plain() -> User:
        return StoredUser(name="ada")

    async def later(body=None) -> User:
        return plain()

    def future() -> asyncio.Future[User]:
        return asyncio.ensure_future(later())

    async def each() -> AsyncIterator[User]:
        yield plain()

    bus = node.bus
    bus.middleware = middleware
    async with bus.serve("users", {"plain": plain, "later": later, "future": future, "each": each}):
        assert [await bus.call("users", name) for name in ("plain", "later", "future")] == [PUBLIC] * 3
        async with bus.stream("users", "each") as stream:
            assert [item async for item in stream] == [PUBLIC]
    app = covey.App("accounts")
    app.method(later)
    job = app.job("lookups")(later)
    async with app.running(node.state):
        assert await bus.call("accounts", "later") == PUBLIC
        added = await job.put(bus, 1)
        assert await bus.queue(added.queue).job(added.id).result(60) == PUBLIC
        assert await added.result() == User(name="ada")
