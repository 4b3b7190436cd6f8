"""msgspec hooks for the types that it does not know: pydantic models, paths, numpy values and registered types.

pydantic and numpy are never imported here unless the program has already loaded them.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable
from pathlib import PurePath
from typing import Any, NamedTuple, TypeVar, get_origin

import msgspec

from ..errors import CoveyError, InternalError, Malformed, UsageError
from .annotations import unresolved_error

log = logging.getLogger(__name__)

T = TypeVar("T")

NUMPY_KINDS = "biufSUO"
"""The kinds of numpy data that have an exact plain form: booleans, integers, floats, bytes, strings and objects."""


class _Conversion(NamedTuple):
    encode: Callable[[Any], object]
    decode: Callable[[Any], object] | None


_conversions: dict[type, _Conversion] = {}


def register_type(cls: type[T], encode: Callable[[T], object], decode: Callable[[Any], T] | None = None) -> None:
    """Let this process send instances of a class and its subclasses, as the plain data that `encode` returns.

    `decode` rebuilds an instance where an annotation asks for one: in a handler's arguments, `call_as`, `value_as`
    and `body_as`.
    It should raise ValueError for invalid data. Raises UsageError for a class that the bus already sends by itself.
    """
    is_container = issubclass(cls, dict | list | tuple | set | frozenset)
    if is_container or not isinstance(msgspec.inspect.type_info(cls), msgspec.inspect.CustomType):
        raise UsageError(f"{cls.__name__} already has a fixed form on the bus", "convert it yourself, or wrap it")
    _conversions[cls] = _Conversion(encode, decode)


def convert(value: Any, annotation: type[T], subject: str) -> T:
    """Validate plain data as a type; raises Malformed, whose message starts with `subject`."""
    try:
        return msgspec.convert(value, annotation, dec_hook=decode)
    except msgspec.ValidationError as error:
        raise Malformed(f"{subject} does not have the expected type: {error}") from None
    except NameError as error:
        raise unresolved_error(subject, error) from None


def is_model(annotation: object) -> bool:
    """Whether a type is a pydantic model."""
    pydantic = sys.modules.get("pydantic")
    return pydantic is not None and isinstance(annotation, type) and issubclass(annotation, pydantic.BaseModel)


def encode(value: Any) -> Any:
    """Return the plain form of an object, which for a model is the mapping of its fields; raises TypeError."""
    if (convert_to_plain := _find_encoder(value)) is not None:
        return convert_to_plain(value)
    if not is_model(type(value)):
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported; see covey.register_type")
    return msgspec.Raw(msgspec.msgpack.encode(value.model_dump(by_alias=True, round_trip=True), enc_hook=_encode_field))


def _find_encoder(value: Any) -> Callable[[Any], object] | None:
    """Return the function that converts a value of a registered type, a path or a numpy value."""
    for cls in type(value).__mro__:
        if cls in _conversions:
            return _conversions[cls].encode
    if isinstance(value, PurePath):
        return os.fspath
    # A long double has no plain form, so `tolist` would return it again.
    if _is_numpy(type(value)) and value.dtype.kind in NUMPY_KINDS and value.dtype.char != "g":
        return type(value).tolist  # type: ignore[no-any-return]
    return None


def _is_numpy(annotation: object) -> bool:
    numpy = sys.modules.get("numpy")
    return numpy is not None and isinstance(annotation, type) and issubclass(annotation, numpy.ndarray | numpy.generic)


def _encode_field(value: Any) -> Any:
    """Convert a model's field that msgpack has no type for, such as a path or a URL."""
    from pydantic import TypeAdapter

    if (convert_to_plain := _find_encoder(value)) is not None:
        return convert_to_plain(value)
    if hasattr(value, "get_secret_value"):  # pydantic would silently send asterisks.
        raise TypeError(f"a {type(value).__name__} field needs a field_serializer to be sent")
    try:
        return TypeAdapter(Any).dump_python(value, mode="json")
    except ValueError as error:
        raise TypeError(str(error)) from None


def decode(annotation: Any, value: Any) -> Any:
    """Build an instance of a type from plain data; raises ValueError or TypeError."""
    cls = get_origin(annotation) or annotation
    if cls in _conversions and (rebuild := _conversions[cls].decode):
        return _rebuild(cls, rebuild, value)
    if isinstance(cls, type) and issubclass(cls, PurePath) and isinstance(value, str):
        return cls(value)
    if _is_numpy(cls) and cls is sys.modules["numpy"].ndarray and isinstance(value, list):
        return sys.modules["numpy"].array(value)
    return _validate_model(annotation, value) if is_model(annotation) else value  # msgspec checks the type.


def _rebuild(cls: type, rebuild: Callable[[Any], object], value: Any) -> object:
    """Run a registered decoder. Its input comes from another process, so any failure means invalid data."""
    try:
        return rebuild(value)
    except Exception as error:
        raise ValueError(f"invalid {cls.__name__}: {error}") from None


def _validate_model(annotation: Any, value: Any) -> Any:
    """Validate plain data as a model; raises ValueError, whose message omits the input."""
    from pydantic import ValidationError

    try:
        return annotation.model_validate(value, strict=False)  # Tuples, enums and the like arrive as plain data.
    except ValidationError as error:
        messages = (
            f"{'.'.join(map(str, detail['loc'])) or annotation.__name__}: {detail['msg']}"
            for detail in error.errors()[:5]
        )
        raise ValueError("; ".join(messages)) from None
    except CoveyError:
        raise
    except Exception as error:
        log.exception("a validator of %s failed", annotation.__name__)
        raise InternalError(f"a validator of {annotation.__name__} raised {type(error).__name__}") from None


def schema(annotation: Any) -> dict[str, Any]:
    """Return the JSON Schema of a type that msgspec does not know."""
    if isinstance(annotation, type) and issubclass(annotation, PurePath):
        return {"type": "string"}
    if not is_model(annotation):
        return {"description": "anything"}
    from pydantic import PydanticUserError

    try:
        # The id scopes the schema's references.
        return {"$id": f"urn:covey:{annotation.__name__}", **annotation.model_json_schema()}
    except PydanticUserError:
        return {"title": annotation.__name__}
