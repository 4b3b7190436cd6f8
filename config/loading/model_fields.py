"""Look up the keys that a pydantic model allows at a path. Unsupported annotations yield no keys."""

from collections.abc import Iterator
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin

import pydantic
from covey.config.hints.broken_packages import keep_pydantic_usable
from pydantic import BaseModel
from pydantic.fields import FieldInfo

keep_pydantic_usable()  # The first use of `pydantic.RootModel` defines a model.


def fields_at(model: type[BaseModel], path: tuple[str | int, ...]) -> dict[str, FieldInfo]:
    """Return the fields allowed at a path below a model, by the name they have in the file."""
    annotations: list[Any] = [model]
    for part in path:
        annotations = annotations_below(annotations, part)
    return {
        name: field
        for annotation in annotations
        for kind in _plain_types(annotation)
        for name, field in _model_fields(kind)
    }


def annotations_below(annotations: list[Any], part: str | int) -> list[Any]:
    """Return the annotations that a key or position can have in a value with one of these annotations."""
    return [child for annotation in annotations for child in _child_annotations(annotation, part)]


def marks_of(annotation: Any) -> Iterator[Any]:
    """Yield the `Annotated` metadata of an annotation and of the choices of a union."""
    if get_origin(annotation) is Annotated:
        inner, *marks = get_args(annotation)
        yield from marks
        yield from marks_of(inner)
    elif get_origin(annotation) in (Union, UnionType):
        for choice in get_args(annotation):
            yield from marks_of(choice)


def section_allowing(key: str, model: type[BaseModel]) -> str:
    """Return the section of a model that allows `key`, if exactly one does."""
    sections = [name for name, _ in _model_fields(model) if key in fields_at(model, (name,))]
    return sections[0] if len(sections) == 1 else ""


def _plain_types(annotation: Any) -> Iterator[Any]:
    """Take apart `Annotated`, unions, named types and root models, down to plain types."""
    if hasattr(annotation, "__value__"):
        yield from _plain_types(annotation.__value__)
    elif get_origin(annotation) is Annotated:
        yield from _plain_types(get_args(annotation)[0])
    elif get_origin(annotation) in (Union, UnionType):
        for choice in get_args(annotation):
            yield from _plain_types(choice)
    elif isinstance(annotation, type) and issubclass(annotation, pydantic.RootModel):
        yield from _plain_types(annotation.model_fields["root"].annotation)
    else:
        yield annotation


def _child_annotations(annotation: Any, part: str | int) -> Iterator[Any]:
    for kind in _plain_types(annotation):
        arguments = [argument for argument in get_args(kind) if argument is not Ellipsis]
        if isinstance(part, str) and arguments and isinstance(get_origin(kind), type):
            if len(arguments) == 2:
                yield arguments[1]
        elif isinstance(part, int):
            yield from arguments[:1]
        for name, field in _model_fields(kind):
            if name == part:
                yield field.rebuild_annotation()


def _model_fields(kind: Any) -> Iterator[tuple[str, FieldInfo]]:
    if isinstance(kind, type) and issubclass(kind, BaseModel):
        for name, field in kind.model_fields.items():
            alias = field.validation_alias if isinstance(field.validation_alias, str) else None
            yield alias or field.alias or name, field
