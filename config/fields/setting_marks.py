"""`covey.Setting`: marks on the fields of a file's models, from which covey derives its lists. Pure: no I/O."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo


@dataclass(frozen=True)
class Setting:
    """Facts about a setting, written as `Annotated[int, Setting(public=True, since="greeter.2")]`.

    A support bundle shows the value of a `public` setting, or only the part at the path that `public` gives, such as
    `"0"` for the program of a command. `since` is the feature that every node needs before the setting may differ
    from its default, because a node without that feature would drop it.
    """

    public: bool | str = False
    since: str = ""


PUBLIC = Setting(public=True)


def public_paths(annotation: Any, path: str) -> Iterator[str]:
    """Yield the paths of the public settings in a model, or in a container of models, that is found at `path`."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is None and isinstance(annotation, type) and issubclass(annotation, BaseModel):
        for name, field in annotation.model_fields.items():
            field_path, public = f"{path}.{field.alias or name}".lstrip("."), _mark_of(field).public
            if public:
                yield field_path if public is True else f"{field_path}.{public}"
            else:
                yield from public_paths(field.annotation, field_path)
    for argument in arguments[:1] if origin is Annotated else arguments:
        yield from public_paths(argument, f"{path}.*" if origin in (list, tuple, dict) else path)


def needed_features(value: Any) -> Iterator[tuple[str, str]]:
    """Yield the feature and the name of each setting of a model that needs a feature."""
    if isinstance(value, BaseModel):
        for name, field in type(value).model_fields.items():
            if (since := _mark_of(field).since) and getattr(value, name) != field.default:
                yield since, field.alias or name
            yield from needed_features(getattr(value, name))
    elif isinstance(value, list | tuple | Mapping):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from needed_features(item)


def _mark_of(field: FieldInfo) -> Setting:
    return next((mark for mark in field.metadata if isinstance(mark, Setting)), Setting())
