"""Reads a result's annotation for `result_types`: its alternatives, and what each of them allows."""

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Annotated, Any, Literal, TypeVar, Unpack, get_args, is_protocol

from .pydantic_types import RecordField, class_of, is_pydantics, is_record, list_members, list_parts

LISTS = (list, tuple, set, frozenset, deque)
SCALARS = (int, float, str, bytes)
_OWN_PACKAGES = tuple(f"covey.{name}." for name in ("bus", "cli", "components", "config", "controllers", "plugins"))


class DeclaredModel:
    """A result to send as an instance of `cls`, one of pydantic's classes, of which it may be a subclass.

    `limit_dump` limits the records that pydantic does not know, and therefore leaves whole in what it dumps.
    """

    __slots__ = ("cls", "limit_dump", "value")

    def __init__(self, cls: Any, value: Any, limit_dump: Callable[[Any], Any] | None) -> None:
        self.cls = cls
        self.value = value
        self.limit_dump = limit_dump


def needs_walk(annotation: Any) -> bool:
    """Whether a value of this type could have more than may be sent."""
    parts = list_parts(annotation)
    for part in parts:  # The list grows meanwhile.
        parts += [each for bound in _list_bounds(part) for each in list_parts(bound) if each not in parts]
    return any(is_users_record(part) or has_serializer(part) or is_secret(part) for part in parts)


def is_users_record(part: Any) -> bool:
    """Whether this is a record that covey does not define."""
    # covey's own results are sent whole, because a node passes on the fields that a later release has added.
    return is_record(part) and not class_of(part).__module__.startswith(_OWN_PACKAGES)


def has_serializer(part: Any) -> bool:
    """Whether this is an `Annotated` with one of pydantic's serializers."""
    metadata = part.__metadata__ if class_of(part) is Annotated else ()
    return any(is_pydantics(item) and type(item).__module__.endswith("functional_serializers") for item in metadata)


def is_secret(part: Any) -> bool:
    """Whether this is one of pydantic's secret types."""
    return is_pydantics(class_of(part)) and hasattr(class_of(part), "get_secret_value")


def _list_bounds(part: Any) -> list[Any]:
    """Return the types to which a type variable is restricted."""
    if isinstance(part, TypeVar):
        with suppress(NameError):  # It exists only for the type checker.
            return [part.__bound__] if part.__bound__ else list(part.__constraints__)
    return []


def flatten(annotations: Iterable[Any]) -> list[Any]:
    """Return the alternatives of several annotations. Only those with a serializer keep their metadata."""
    members = []
    for member in (member for annotation in annotations for member in list_members(annotation)):
        is_transparent = class_of(member) is Annotated and not has_serializer(member)
        members += flatten([member.__origin__] if is_transparent else _list_bounds(member)) or [member]
    return members


def is_a(annotation: Any, base: Any) -> bool:
    """Whether an annotation names a subclass of `base`."""
    return isinstance(class_of(annotation), type) and issubclass(class_of(annotation), base)


def is_container(member: Any) -> bool:
    """Whether this is a mapping or a type that is sent as a list, and is no record."""
    return is_a(member, Iterable) and not (is_record(member) or is_a(member, SCALARS))


def admits(member: Any, cls: type) -> bool:
    """Whether a member declares the instances of a class, or says nothing about them."""
    declared = class_of(member)
    if declared is Literal:
        return cls in map(type, get_args(member))
    if declared is Annotated:
        return any(admits(each, cls) for each in flatten([member.__origin__]))
    if member is None:
        return False
    if declared is Any or not isinstance(declared, type) or is_protocol(declared):
        return True
    return declared in cls.__mro__ or (cls is int and declared is float)


def make_mismatch(value: Any, members: list[Any], problems: list[str]) -> TypeError:
    """Return the error for a value that fits none of these alternatives. It does not quote the value."""
    message = f"a value of type {type(value).__name__} does not fit the annotation"
    if members:
        message += " " + " | ".join(map(_spell, members))
    return TypeError(f"{message}: {'; '.join(problems)}" if problems else message)


def _spell(member: Any) -> str:
    if member is type(None):
        return "None"
    return member.__name__ if isinstance(member, type) else str(member)


def list_item_types(container: Any, length: int) -> list[Any]:
    """Return the type of each item of a container, with `length` of them if it allows that many."""
    arguments = get_args(container)
    if class_of(container) is not tuple or not arguments or Ellipsis in arguments:
        return [arguments[0] if arguments else Any] * length
    types = []
    for argument in arguments:
        if class_of(argument) is Unpack:
            types += list_item_types(get_args(argument)[0], length - len(arguments) + 1)
        elif getattr(argument, "__unpacked__", False):
            types += list_item_types(argument, length - len(arguments) + 1)
        else:
            types.append(argument)
    return types


def list_exclusions(field: RecordField) -> list[Callable[[Any], bool]]:
    """Return the conditions under which pydantic's `Field` leaves a field out."""
    options = list(filter(is_pydantics, getattr(field.annotation, "__metadata__", ())))
    if any(getattr(each, "exclude", None) for each in options):
        return [lambda _: True]
    return [each.exclude_if for each in options if getattr(each, "exclude_if", None)]


def is_opaque(annotation: Any) -> bool:
    """Whether this is a record whose fields pydantic does not know: a struct or an attrs class."""
    return is_record(annotation) and any(hasattr(class_of(annotation), mark) for mark in _OPAQUE_MARKS)


_OPAQUE_MARKS = ("__struct_fields__", "__attrs_attrs__")
