"""Refuses a union whose members cannot be told apart, because a message does not name the class of a value.

Two members are alike if they have the same *form*, which is what a receiver can see of their values. Text and lists
are exempt, as in `str | Path`, because whichever member is chosen holds the same data.
"""

from collections.abc import Hashable
from enum import EnumType
from itertools import combinations
from pathlib import PurePath
from typing import Annotated, Any, Literal, get_args

import msgspec
from covey.errors import UsageError

from .pydantic_types import (
    class_of,
    is_pydantics,
    is_record,
    is_sent_as_list,
    is_union,
    list_members,
    list_parts,
    read_fields,
    read_tag,
)
from .registered_types import find_decoder

MAX_DEPTH = 6
"""Members that differ only below this depth count as alike. A recursive type has no end."""


def refuse_ambiguous_unions(annotation: Any) -> None:
    """Raise UsageError if an annotation has such a union anywhere."""
    for union in filter(is_union, list_parts(annotation, enters_models=True)):
        members = [member for member in list_members(union) if any(map(_is_users_class, list_parts(member)))]
        for first, second in combinations(members, 2):
            if first != second and _form(first, MAX_DEPTH) == _form(second, MAX_DEPTH):
                raise UsageError(
                    f"{_name(first)} and {_name(second)} cannot be told apart in a union: they have the same form",
                    'give each a field such as `kind: Literal["start"] = "start"`, or make them tagged structs',
                )


def _is_users_class(part: Any) -> bool:
    return is_record(part) or isinstance(part, EnumType)


def _name(annotation: Any) -> str:
    return annotation.__name__ if isinstance(annotation, type) else str(annotation)


def _form(annotation: Any, depth: int) -> Hashable:
    return frozenset(_member_form(member, depth - 1) for member in list_members(annotation)) if depth else None


def _member_form(member: Any, depth: int) -> Hashable:
    cls = class_of(member)
    if cls is Annotated:
        checks = [repr(item) for item in member.__metadata__ if is_pydantics(item) or isinstance(item, msgspec.Meta)]
        return _form(member.__origin__, depth + 1), *checks
    if cls is Literal or isinstance(cls, EnumType):
        return frozenset(repr(getattr(value, "value", value)) for value in get_args(member) or member)
    if not isinstance(cls, type) or find_decoder(cls):
        return repr(member)
    if is_record(cls):
        return _record_form(member, depth)
    if issubclass(cls, str | PurePath):  # Any text is a path.
        return str
    arguments = tuple(_form(each, depth) for each in get_args(member) if each is not Ellipsis)
    is_list = cls in (list, set, frozenset) or Ellipsis in get_args(member)
    return repr(list if is_list else cls), arguments


def _record_form(record: Any, depth: int) -> Hashable:
    cls = class_of(record)
    forms = {field.key: _form(field.annotation, depth) for field in read_fields(record)} | read_tag(cls)
    fields = tuple(forms.values()) if is_sent_as_list(cls) else frozenset(forms.items())
    return fields, _list_checks(cls)


def _list_checks(cls: type) -> frozenset[object]:
    """Return the functions with which a record can refuse data. They may be what tells it from another one."""
    checks = [getattr(cls, name, None) for name in ("__post_init__", "__attrs_post_init__")]
    if decorators := getattr(cls, "__pydantic_decorators__", None):
        checks += [each.func for each in (*decorators.field_validators.values(), *decorators.model_validators.values())]
    return frozenset(getattr(check, "__func__", check) for check in checks)
