"""pydantic validates the parts of an annotation that are pydantic's, and msgspec the rest."""

import re
from collections import deque
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import Enum
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, NotRequired, TypedDict, TypeVar

import covey
import msgspec
import pydantic
import pytest
from covey.bus import codec
from covey.bus.rpc.services.service import Verb
from covey.bus.values import models
from pydantic import AfterValidator, AwareDatetime, BaseModel, Field, HttpUrl, PositiveInt, SecretStr, StrictInt

T = TypeVar("T")
NOON = datetime(2026, 1, 31, 12, tzinfo=UTC)
URL = "https://shop.example/"

UserId = NewType("UserId", PositiveInt)
type Counts = list[PositiveInt]


@pydantic.dataclasses.dataclass(config={"strict": True})
class Link:
    url: HttpUrl
    clicks: int = Field(default=1, gt=0, alias="Clicks")


@dataclass
class Line:
    count: PositiveInt
    plain: int = 0
    limit: Annotated[int, msgspec.Meta(le=9)] = 0
    price: int = Field(default=7, gt=0)
    tags: list[str] = field(default_factory=list)


class Tree(msgspec.Struct, rename="camel", forbid_unknown_fields=True):
    leaf_count: PositiveInt
    children: list[Tree] = msgspec.field(default_factory=list)
    height: PositiveInt | msgspec.UnsetType = msgspec.UNSET


class Add(msgspec.Struct, tag=True):
    amount: PositiveInt


class Remove(msgspec.Struct, tag=True):
    amount: int


class Pair(NamedTuple):
    left: PositiveInt
    right: int = 2


class Options(TypedDict):
    size: PositiveInt
    url: NotRequired[HttpUrl]


@dataclass
class Page(Generic[T]):  # noqa: UP046 (users still write this form)
    number: PositiveInt
    items: list[T]


class Cat(BaseModel, strict=True):
    kind: Literal["cat"]
    position: tuple[int, int] = (0, 0)


class Dog(BaseModel):
    kind: Literal["dog"]
    line: Line | None = None


@dataclass
class Upload:
    data: str | bytes
    parts: list[Upload] = field(default_factory=list)


class Ratio(Enum):
    HALF = 0.5


class Point:
    """A class that neither library knows."""


CASES: list[tuple[Any, Any, Any, list[Any]]] = [
    # An annotation, valid data, the value that they become, and invalid data.
    (PositiveInt, 5, 5, [-5, None, "x"]),
    (StrictInt, 5, 5, ["5"]),
    (Annotated[int, Field(gt=0)], 5, 5, [0]),
    (Annotated[int, Field(gt=0), msgspec.Meta(le=9), ["unhashable"]], 5, 5, [0, 10]),
    (Annotated[str, AfterValidator(str.upper)], "a", "A", [1]),
    (pydantic.conlist(int, min_length=1), [1], [1], [[]]),
    (HttpUrl, URL, HttpUrl(URL), ["ftp://a"]),
    (SecretStr, "a", SecretStr("a"), [1]),
    (pydantic.Secret[int], 1, pydantic.Secret[int](1), ["x"]),
    (AwareDatetime, NOON, NOON, [NOON.replace(tzinfo=None)]),
    (pydantic.JsonValue, {"a": [1]}, {"a": [1]}, [b"a"]),
    (UserId, 1, 1, [0]),
    (Counts, [1], [1], [[0]]),
    (PositiveInt | None, None, None, [0]),
    (PositiveInt | HttpUrl | None, URL, HttpUrl(URL), [0]),
    (dict[PositiveInt, tuple[HttpUrl, ...]], {1: [URL]}, {1: (HttpUrl(URL),)}, [{0: []}, {1: ["x"]}]),
    (tuple[PositiveInt, Path], [1, "a"], (1, Path("a")), [[0, "a"]]),
    (Annotated[list[PositiveInt], msgspec.Meta(min_length=1)], [1], [1], [[], [0]]),
    (Annotated[list[Remove], Field(min_length=1)], [Remove(1)], [Remove(1)], [[], [{"amount": "1"}]]),
    (Annotated[list[Cat], Field(min_length=1)], [{"kind": "cat", "position": [0, 0]}], [Cat(kind="cat")], [[]]),
    (Link, Link(HttpUrl(URL), Clicks=3), Link(HttpUrl(URL), Clicks=3), [{"url": URL, "clicks": 0}]),
    (list[Line], [{"count": 1}], [Line(1, price=7)], [[{"count": 0}], [{}], [{"count": 1, "price": 0}]]),
    (Line, Line(1, 2, 3, 4), Line(1, 2, 3, 4), [{"count": 1, "plain": "1"}, {"count": 1, "limit": 10}]),
    (Tree, Tree(1, [Tree(2)]), Tree(1, [Tree(2)]), [Tree(1, [Tree(0)]), Tree(1, height=0), {"leafCount": 1, "x": 1}]),
    (Add | Remove, Remove(1), Remove(1), [Add(0)]),
    (Pair, [1], Pair(1, 2), [[0]]),
    (Options, {"size": 1}, {"size": 1}, [{}, {"size": 0}, {"size": 1, "url": "x"}]),
    (Page[Path], Page(1, ["a"]), Page(1, [Path("a")]), [Page(0, []), Page(1, [1])]),
    (Cat | Dog, {"kind": "dog"}, Dog(kind="dog"), [{"kind": "dog", "line": {"count": 0}}]),
    (Annotated[Cat | Dog, Field(discriminator="kind")], {"kind": "cat"}, Cat(kind="cat"), [{"kind": "cow"}]),
    # msgspec refuses these, or does not know them.
    (str | bytes, b"a", b"a", [1]),
    (list[str | bytes], ["a", b"b"], ["a", b"b"], [[1]]),
    (Upload, Upload(b"a", [Upload("b")]), Upload(b"a", [Upload("b")]), [Upload("a", [Upload(1)])]),
    (list[int] | tuple[str, ...], ["a"], ("a",), [[None]]),
    (Upload | Line, {"count": 1}, Line(1, price=7), [{}]),
    (datetime | str | None, NOON, NOON, [[]]),
    (Path | int, "a", Path("a"), [[]]),
    (Literal[0.5, "all"], 0.5, 0.5, [1]),
    (Ratio, Ratio.HALF, Ratio.HALF, [0.7]),
    (IPv4Address | IPv6Address, "::1", IPv6Address("::1"), ["x"]),
    (list[IPv4Address], ["10.0.0.1"], [IPv4Address("10.0.0.1")], [["x"]]),
    (deque[int], [1], deque([1]), [["x"]]),
    (re.Pattern[str], "a+", re.compile("a+"), ["("]),
]


def make_handler(annotation: Any) -> Any:
    def handler(value):
        return value

    handler.__annotations__["value"] = annotation
    return handler


def decode_as_argument(annotation: Any, data: Any) -> Any:
    verb = Verb("method", make_handler(annotation), covey.Role.LOOK)
    assert verb.describe()["arguments"]["required"] == ["value"]
    (arguments,) = verb.decode_arguments(codec.encode_item({"value": data}), 1)
    if isinstance(arguments, covey.CoveyError):
        raise arguments
    return arguments["value"]


def decode_as_body(annotation: Any, data: Any) -> Any:
    return covey.HandlerSignature(make_handler(annotation)).body_validator("value")(data)


def decode_as_result(annotation: Any, data: Any) -> Any:
    return models.convert(codec.decode_body(codec.encode_item(data)), annotation, "the result")


@pytest.mark.parametrize(("annotation", "data", "expected", "invalid"), CASES)
def test_valid_data_gets_its_type_and_invalid_data_is_refused(
    annotation: Any, data: Any, expected: Any, invalid: list[Any]
) -> None:
    for decode in (decode_as_argument, decode_as_body, decode_as_result):
        value = decode(annotation, data)
        assert value == expected
        assert type(value) is type(expected)
        for each in invalid:
            with pytest.raises(covey.Malformed if decode is decode_as_result else covey.BadArguments):
                decode(annotation, each)


def test_an_annotation_that_needs_no_stand_in_is_left_to_msgspec() -> None:
    for annotation in (int, Remove, list[Cat | None], Annotated[int, msgspec.Meta(gt=0), "a note"], Literal["a"]):
        assert models.adapt(annotation) == annotation


def test_a_field_as_a_default_gives_the_constraints_the_default_and_the_schema() -> None:
    def search(size: int = Field(gt=0, description="Rows"), page: int = Field(1), tags: list[str] = Field([])): ...  # noqa: B008

    verb = Verb("search", search, covey.Role.LOOK)
    items = [codec.encode_item(each) for each in ({"size": 2}, {"size": 3}, {"size": -77}, {})]
    first, second, negative, missing = verb.decode_arguments(codec.join_items(items), len(items))
    assert first == {"size": 2, "page": 1, "tags": []}
    assert first["tags"] is not second["tags"]
    assert negative.message == "invalid arguments for 'search': Input should be greater than 0 - at `$.size`"
    assert "missing required field `size`" in missing.message
    size = verb.describe()["arguments"]["properties"]["size"]
    assert size == {"type": "integer", "exclusiveMinimum": 0, "description": "Rows"}


def test_the_schema_of_a_record_with_constraints_still_has_its_fields() -> None:
    described = Verb("method", make_handler(Options), covey.Role.LOOK).describe()
    assert list(described["arguments"]["properties"]["value"]["properties"]) == ["size", "url"]


def test_a_registered_decoder_has_precedence_and_works_within_a_constraint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("covey.bus.values.registered_types.conversions", {})
    point = Point()
    covey.register_type(Point, repr, lambda _: point)
    covey.register_type(HttpUrl, str, lambda name: HttpUrl(f"https://{name}/"))
    assert decode_as_argument(Annotated[list[Point], Field(min_length=1)], ["a"]) == [point]
    assert decode_as_argument(HttpUrl, "shop.example") == HttpUrl(URL)


def test_a_secret_is_not_sent_implicitly() -> None:
    with pytest.raises(TypeError, match="get_secret_value"):
        codec.encode_item([SecretStr("a")])
