"""Translates an annotation for pydantic, which then validates it and chooses among the members of its unions.

pydantic prefers the member of which the data fills most fields, so it must see the fields of every record. It gets a
record that is not its own as a typed dict, from which the record is then built. msgspec checks the plain types first,
so that they stay strict. Importing this module imports pydantic.
"""

import dataclasses
import re
from collections import defaultdict
from collections.abc import Callable
from enum import Enum
from functools import lru_cache, partial
from typing import Annotated, Any, Literal, NotRequired, TypedDict, Union, get_args, get_origin

import msgspec
from pydantic import (
    AfterValidator,
    BeforeValidator,
    GetPydanticSchema,
    PlainValidator,
    PydanticUserError,
    TypeAdapter,
    WrapValidator,
    with_config,
)
from pydantic_core import core_schema

from .model_input import Convert, chooses_member, find_preparer, read_options
from .pydantic_types import (
    HIDDEN_LABEL,
    MAX_CACHED_ANNOTATIONS,
    RecordField,
    alias_target,
    class_of,
    is_pydantics,
    is_record,
    is_sent_as_list,
    is_union,
    list_changed_members,
    list_enum_literals,
    list_members,
    list_parts,
    map_arguments,
    needs_pydantic,
    read_computed_keys,
    read_fields,
    read_sent_value,
    read_tag,
    strip_metadata,
)
from .registered_types import find_decoder


def make_validator(annotation: Any, convert: Convert) -> Callable[[Any], Any]:
    """Return the function that turns plain data into a type. `convert` does so for the parts that are msgspec's."""
    adapter: TypeAdapter[Any] = TypeAdapter(_Translation(convert).translate(annotation))
    return partial(adapter.validate_python, **read_options(annotation))


@lru_cache(MAX_CACHED_ANNOTATIONS)
def is_known_to_pydantic(cls: Any) -> bool:
    """Whether pydantic can validate a class."""
    try:
        TypeAdapter(defaultdict[str, int] if cls is defaultdict else cls)  # It infers the factory from the values.
    except PydanticUserError:
        return False
    return True


@dataclasses.dataclass(frozen=True)
class _Translation:
    """`enclosing` are the records and aliases that are being translated. `is_lax` holds within pydantic's types."""

    convert: Convert
    enclosing: tuple[Any, ...] = ()
    is_lax: bool = False

    def translate(self, annotation: Any) -> Any:
        cls = class_of(annotation)
        if cls is Annotated:
            return self._translate_annotated(annotation)
        if annotation in self.enclosing or find_decoder(cls):
            return self._leave_to_msgspec(annotation)
        if is_pydantics(cls):
            prepare = find_preparer(annotation, self.convert)
            return Annotated[annotation, BeforeValidator(prepare)] if prepare else annotation
        if is_record(annotation):
            return self._translate_record(annotation)
        if (target := alias_target(annotation)) is not None:
            return dataclasses.replace(self, enclosing=(*self.enclosing, annotation)).translate(target)
        if is_union(annotation):
            return self._translate_union(annotation)
        if cls is not Union and isinstance(cls, type) and not is_known_to_pydantic(cls):
            return self._leave_to_msgspec(annotation)
        if members := list_changed_members(annotation):
            return Annotated[annotation, BeforeValidator(partial(_find_enum_member, members))]
        if cls in (Literal, re.Pattern, Any, Ellipsis, type(None)):  # pydantic must see these as they are.
            return annotation
        if not self.is_lax and all(map(_is_plain, list_parts(annotation))):
            return Annotated[annotation, WrapValidator(partial(self._convert_and_rank, annotation))]
        within = dataclasses.replace(self, is_lax=True) if cls is defaultdict else self  # Its values give its factory.
        return map_arguments(annotation, within.translate)

    def _leave_to_msgspec(self, annotation: Any) -> Any:
        return Annotated[Any, PlainValidator(lambda data: self.convert(annotation, data))]

    def _convert_and_rank(self, annotation: Any, data: Any, validate: Callable[[Any], Any]) -> Any:
        value = self.convert(annotation, data)
        validate(data)  # This is how pydantic learns whether the match is exact.
        return value

    def _translate_annotated(self, annotation: Any) -> Any:
        inner = annotation.__origin__
        limits = [item for item in annotation.__metadata__ if isinstance(item, msgspec.Meta)]
        constraints = [item for item in annotation.__metadata__ if is_pydantics(item)]
        if any(map(list_enum_literals, list_parts(inner, enters_models=True))):
            constraints = [item for item in constraints if not _is_tag_name(item)]  # It would miss such a tag.
        within = dataclasses.replace(self, is_lax=self.is_lax or bool(constraints))
        if limits:
            translated = self._leave_to_msgspec(Annotated[inner, *limits])
        elif any(map(chooses_member, constraints)):
            translated = Union[*map(within.translate, list_members(inner))]
        else:
            translated = within.translate(inner)
        return Annotated[translated, *constraints] if constraints else translated

    def _translate_union(self, union: Any) -> Any:
        members = list_members(union)
        choices = [(self.translate(member), _name(member)) for member in members]
        keys = [_read_keys(strip_metadata(member)) for member in members]
        computed = {key for member in members for key in read_computed_keys(strip_metadata(member))}
        computed.difference_update(*filter(None, keys))
        return Annotated[Any, GetPydanticSchema(lambda _, handler: _make_union(choices, keys, computed, handler))]

    def _translate_record(self, record: Any) -> Any:
        cls = class_of(record)
        fields = read_fields(record)
        within = _Translation(self.convert, (*self.enclosing, record))
        typed_dict = as_typed_dict(cls, fields, within.translate)
        steps: list[Any] = [AfterValidator(partial(_build_record, cls, fields))]
        if is_sent_as_list(cls):
            steps.append(BeforeValidator(partial(_name_values, [*read_tag(cls), *(field.key for field in fields)])))
        return Annotated[typed_dict, *steps]


def _is_plain(part: Any) -> bool:
    """Whether both libraries know this part of an annotation, and it has no fields."""
    cls = class_of(part)
    if cls is Annotated or is_record(part) or needs_pydantic(part):
        return False
    is_class = cls is not Union and isinstance(cls, type)
    return not (is_class and isinstance(msgspec.inspect.type_info(cls), msgspec.inspect.CustomType))


def _find_enum_member(members: list[Enum], data: Any) -> Any:
    return next((member for member in members if read_sent_value(member) == data), data)


def _is_tag_name(metadata: Any) -> bool:
    return isinstance(getattr(metadata, "discriminator", None), str)


def _name(member: Any) -> str:
    return str(getattr(strip_metadata(member), "__name__", member))


# --- records ------------------------------------------------------------------------------------------------


def as_typed_dict(cls: type, fields: list[RecordField], translate: Callable[[Any], Any]) -> Any:
    """Return a typed dict with the keys under which a record is sent."""
    types: dict[str, Any] = {key: NotRequired[Literal[tag]] for key, tag in read_tag(cls).items()}
    for field in fields:
        members = [each for each in get_args(field.annotation) if each is not msgspec.UnsetType]
        is_optional = get_origin(field.annotation) is Union and len(members) < len(get_args(field.annotation))
        translated = translate(Union[*members] if is_optional else field.annotation)
        types[field.key] = translated if field.is_required else NotRequired[translated]
    forbids_others = issubclass(cls, msgspec.Struct) and cls.__struct_config__.forbid_unknown_fields
    typed_dict = TypedDict(cls.__name__, types)  # type: ignore[misc]
    return with_config(extra="forbid" if forbids_others else "ignore")(typed_dict)


def _name_values(keys: list[str], data: Any) -> dict[str, Any]:
    if not isinstance(data, list | tuple) or len(data) > len(keys):
        raise ValueError(f"expected a list of at most {len(keys)} values")
    return dict(zip(keys, data, strict=False))


def _build_record(cls: Any, fields: list[RecordField], data: dict[str, Any]) -> Any:
    values = {field.name: data[field.key] for field in fields if field.key in data}
    values |= {field.name: field.make_default() for field in fields if field.make_default and field.key not in data}
    declared = getattr(cls, "__attrs_attrs__", None) or getattr(cls, "__dataclass_fields__", {}).values()
    later = {field.name: values.pop(field.name) for field in declared if not field.init and field.name in values}
    parameters = {field.name: getattr(field, "alias", field.name) for field in declared}
    try:
        record = cls(**{parameters.get(name, name): value for name, value in values.items()})
    except TypeError as error:  # As in msgspec, `__post_init__` can refuse data with this too.
        raise ValueError(str(error)) from None
    for name, value in later.items():
        object.__setattr__(record, name, value)
    return record


# --- unions -------------------------------------------------------------------------------------------------


def _read_keys(member: Any) -> frozenset[str] | None:
    """Return the keys with which a member of a union is sent, if it is a record that becomes a mapping."""
    cls = class_of(member)
    if not is_record(cls) or is_sent_as_list(cls) or getattr(cls, "__pydantic_root_model__", False):
        return None
    return frozenset([*read_tag(cls), *(field.key for field in read_fields(member))])


def _make_union(choices: list[Any], keys: list[frozenset[str] | None], computed: set[str], handler: Any) -> Any:
    """Return a union that is narrowed for data with exactly the keys of a member, apart from `computed` ones.

    A record is sent with all of its fields, so such members come first, before one that only has defaults for the
    rest. If the data is invalid for them, it must not pass as a smaller record, which would ignore the invalid field.
    """
    schemas = [(handler.generate_schema(choice), name) for choice, name in choices]
    unions: dict[Any, Any] = {"any": core_schema.union_schema(list(schemas))}
    for own in (each for each in keys if each is not None):
        exact = [schema for schema, other in zip(schemas, keys, strict=True) if other == own]
        rest = [schema for schema, other in zip(schemas, keys, strict=True) if other is None or not other <= own]
        tiers = [(core_schema.union_schema(list(tier)), HIDDEN_LABEL) for tier in (exact, rest) if tier]
        unions[own] = core_schema.union_schema(list(tiers), mode="left_to_right")
    labels = {own: f"{HIDDEN_LABEL}{number}" for number, own in enumerate(unions)}

    def choose(data: Any) -> str:
        return labels.get(frozenset(data) - computed if isinstance(data, dict) else "any", labels["any"])

    return core_schema.tagged_union_schema({labels[own]: union for own, union in unions.items()}, choose)
