"""msgspec hooks for pydantic models. pydantic is never imported here unless the program has already loaded it."""

from __future__ import annotations

import logging
import sys
from typing import Any

import msgspec

from ..errors import CoveyError, InternalError

log = logging.getLogger(__name__)


def is_model(annotation: object) -> bool:
    """Whether a type is a pydantic model."""
    pydantic = sys.modules.get("pydantic")
    return pydantic is not None and isinstance(annotation, type) and issubclass(annotation, pydantic.BaseModel)


def encode(value: Any) -> msgspec.Raw:
    """Encode a model as the mapping of its fields; raises TypeError for any other object."""
    if not is_model(type(value)):
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")
    return msgspec.Raw(msgspec.msgpack.encode(value.model_dump(by_alias=True, round_trip=True), enc_hook=_encode_field))


def _encode_field(value: Any) -> Any:
    """Convert a field that msgpack has no type for, such as a path or a URL."""
    from pydantic import TypeAdapter

    if hasattr(value, "get_secret_value"):  # pydantic would silently send asterisks.
        raise TypeError(f"a {type(value).__name__} field needs a field_serializer to be sent")
    try:
        return TypeAdapter(Any).dump_python(value, mode="json")
    except ValueError as error:
        raise TypeError(str(error)) from None


def decode(annotation: Any, value: Any) -> Any:
    """Validate plain data as a model; raises ValueError, whose message omits the input."""
    if not is_model(annotation):
        return value  # msgspec checks its type.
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
    if not is_model(annotation):
        return {"description": "anything"}
    from pydantic import PydanticUserError

    try:
        # The id scopes the schema's references.
        return {"$id": f"urn:covey:{annotation.__name__}", **annotation.model_json_schema()}
    except PydanticUserError:
        return {"title": annotation.__name__}
