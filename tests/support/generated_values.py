"""Seeded annotations with valid values, and a comparison that also looks at the types.

What is not generated here is in the manual's table "Values that arrive changed".
"""

import dataclasses
import enum
import itertools
import random
import re
from collections import deque
from collections.abc import Callable, Sequence
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from ipaddress import IPv4Address, IPv4Network, IPv6Address
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, NewType, NotRequired, TypeAliasType, TypedDict, Union
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
from pydantic import BaseModel, Field


class Kind(NamedTuple):
    """An annotation, and how to draw one of its values."""

    annotation: Any
    draw: Callable[[random.Random], Any]


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


@dataclasses.dataclass
class Box[T]:
    content: T


class Page[T](BaseModel, arbitrary_types_allowed=True):
    entries: list[T]


class Money:
    """A class that neither library knows. A test registers it."""

    def __init__(self, cents: int) -> None:
        self.cents = cents

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Money) and other.cents == self.cents

    def __hash__(self) -> int:
        return self.cents

    def __repr__(self) -> str:
        return f"Money({self.cents})"


def one_of(annotation: Any, *values: Any) -> Kind:
    return Kind(annotation, lambda rng: rng.choice(values))


NOON = datetime(2026, 1, 31, 12, 0, 0, 250, tzinfo=UTC)
INTEGER = one_of(int, 0, -1, 2**53 + 1)
TEXT = one_of(str, "", "5", "größe", "2026-01-31", "null")
KEYS = [TEXT, INTEGER, one_of(UUID, UUID(int=7)), one_of(Colour, *Colour), one_of(date, NOON.date())]
SCALARS = [
    *KEYS,
    one_of(bool, True, False),
    one_of(float, 0.5, 2.0, -1e300),
    one_of(bytes, b"", b"abcd", b"\xff\x00"),
    one_of(datetime, NOON, NOON.replace(tzinfo=None), NOON.astimezone(timezone(timedelta(hours=2)))),
    one_of(time, time(1, 2, 3)),
    one_of(timedelta, timedelta(0), timedelta(days=400, microseconds=1), timedelta(seconds=-90)),
    one_of(Decimal, Decimal("1.10"), Decimal(-5)),
    one_of(Fraction, Fraction(1, 3)),
    one_of(complex, 1 + 2j),
    one_of(Path, Path("/a/b"), Path("c")),
    one_of(IPv4Address, IPv4Address("10.0.0.1")),
    one_of(IPv6Address, IPv6Address("::1")),
    one_of(IPv4Network, IPv4Network("10.0.0.0/8")),
    one_of(ZoneInfo, ZoneInfo("UTC")),
    one_of(re.Pattern[str], re.compile("a+")),
    one_of(Level, *Level),
    one_of(Literal["a", 1], "a", 1),
    one_of(pydantic.PositiveInt, 1, 7),
    one_of(pydantic.HttpUrl, pydantic.HttpUrl("https://shop.example/")),
    one_of(Annotated[int, msgspec.Meta(ge=0)], 0, 3),
    one_of(Money, Money(5)),
]
SCALAR_UNIONS = [
    one_of(int | str, 5, "5"),
    one_of(float | int, 2.0, 2),
    one_of(int | bool, 1, True),
    one_of(date | datetime | None, NOON.date(), NOON, NOON.replace(hour=0, microsecond=0, tzinfo=None), None),
    one_of(IPv4Address | IPv6Address, IPv4Address("10.0.0.1"), IPv6Address("::1")),
]


class Generator:
    """Draws the kinds of one seed."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self._numbers = itertools.count()

    def kind(self, depth: int = 3) -> Kind:
        if depth == 0:
            return self._rng.choice([*SCALARS, *SCALAR_UNIONS])
        makers = [self._container, self._record, self._record, self._union, self._generic, self._alias, self.kind]
        return self._rng.choice(makers)(depth - 1)

    def _name(self, prefix: str) -> str:
        return f"{prefix}{next(self._numbers)}"

    def _container(self, depth: int) -> Kind:
        item, other, key = self.kind(depth), self.kind(0), self._rng.choice(KEYS)

        def several(kind: Kind, rng: random.Random) -> list[Any]:
            return [kind.draw(rng) for _ in range(rng.randrange(3))]

        return self._rng.choice(
            [
                Kind(list[item.annotation], lambda rng: several(item, rng)),
                Kind(deque[item.annotation], lambda rng: deque(several(item, rng))),
                Kind(tuple[item.annotation, ...], lambda rng: tuple(several(item, rng))),
                Kind(tuple[item.annotation, other.annotation], lambda rng: (item.draw(rng), other.draw(rng))),
                Kind(frozenset[key.annotation], lambda rng: frozenset(several(key, rng))),
                Kind(dict[key.annotation, item.annotation], lambda rng: {k: item.draw(rng) for k in several(key, rng)}),
                Kind(Union[item.annotation, None], lambda rng: rng.choice([None, item.draw(rng)])),  # noqa: UP007
            ]
        )

    def _generic(self, depth: int) -> Kind:
        item = self.kind(depth)
        if self._rng.random() < 0.5:
            return Kind(Box[item.annotation], lambda rng: Box(item.draw(rng)))
        page = Page[item.annotation]
        return Kind(page, lambda rng: page.model_construct(entries=[item.draw(rng)]))

    def _alias(self, depth: int) -> Kind:
        item = self.kind(depth)
        return Kind(self._rng.choice([TypeAliasType, NewType])(self._name("Alias"), item.annotation), item.draw)

    def _union(self, depth: int) -> Kind:
        """Return a union of records in any order, each with the fields of the one before and one more."""
        fields = [(self._name("field"), self.kind(depth)) for _ in range(3)]
        makers = [make_dataclass, make_model, make_struct, make_typed_dict]
        members = [self._record_of(fields[:count], makers) for count in range(1, self._rng.randint(2, 3) + 1)]
        members += self._rng.sample([INTEGER, TEXT], self._rng.randrange(2))
        self._rng.shuffle(members)
        return Kind(Union[*(each.annotation for each in members)], lambda rng: rng.choice(members).draw(rng))

    def _record(self, depth: int) -> Kind:
        fields = [(self._name("field"), self.kind(depth)) for _ in range(self._rng.randint(1, 3))]
        makers = [make_dataclass, make_model, make_aliased_model, make_struct, make_typed_dict, make_named_tuple]
        return self._record_of(fields, makers)

    def _record_of(self, fields: Sequence[tuple[str, Kind]], makers: list[Any]) -> Kind:
        """Return a record whose last field may have a default."""
        make = self._rng.choice(makers)
        last, last_kind = fields[-1]
        defaults = {last: last_kind.draw(self._rng)} if self._rng.random() < 0.5 else {}
        cls = make(self._name("Record"), {name: kind.annotation for name, kind in fields}, defaults)

        def draw(rng: random.Random) -> Any:
            omitted = defaults if make is not make_typed_dict and rng.random() < 0.5 else ()
            values = {name: kind.draw(rng) for name, kind in fields if name not in omitted}
            return cls.model_construct(**values) if hasattr(cls, "model_construct") else cls(**values)

        return Kind(cls, draw)


def make_dataclass(name: str, types: dict[str, Any], defaults: dict[str, Any]) -> Any:
    options = {key: [dataclasses.field(default_factory=lambda value=value: value)] for key, value in defaults.items()}
    return dataclasses.make_dataclass(name, [(key, types[key], *options.get(key, ())) for key in types])


def make_struct(name: str, types: dict[str, Any], defaults: dict[str, Any]) -> Any:
    options = {key: [msgspec.field(default_factory=lambda value=value: value)] for key, value in defaults.items()}
    return msgspec.defstruct(name, [(key, types[key], *options.get(key, ())) for key in types])


def make_model(name: str, types: dict[str, Any], defaults: dict[str, Any], alias: str = "title") -> Any:
    fields = {key: (types[key], Field(defaults.get(key, ...), **{alias: key.upper()})) for key in types}
    return pydantic.create_model(name, __config__={"arbitrary_types_allowed": True}, **fields)


def make_aliased_model(name: str, types: dict[str, Any], defaults: dict[str, Any]) -> Any:
    return make_model(name, types, defaults, ("alias", "serialization_alias", "validation_alias")[len(types) - 1])


def make_typed_dict(name: str, types: dict[str, Any], defaults: dict[str, Any]) -> Any:
    return TypedDict(name, {key: NotRequired[types[key]] if key in defaults else types[key] for key in types})


def make_named_tuple(name: str, types: dict[str, Any], defaults: dict[str, Any]) -> Any:
    cls = NamedTuple(name, list(types.items()))
    cls.__new__.__defaults__ = tuple(defaults.values())
    cls._field_defaults = defaults
    return cls


def spell_out(value: Any) -> Any:
    """Return a form of a value that is equal to another one's only if all of their parts have the same types."""
    if isinstance(value, BaseModel):
        return type(value), spell_out(dict(value))
    if dataclasses.is_dataclass(value):
        return type(value), spell_out({field.name: getattr(value, field.name) for field in dataclasses.fields(value)})
    if isinstance(value, msgspec.Struct):
        return type(value), spell_out(msgspec.structs.asdict(value))
    if isinstance(value, dict):
        return type(value), {spell_out(key): spell_out(item) for key, item in value.items()}
    if isinstance(value, frozenset):
        return type(value), frozenset(map(spell_out, value))
    if isinstance(value, list | tuple | deque):
        return type(value), list(map(spell_out, value))
    return type(value), value
