"""msgspec hooks for the types that it does not know: pydantic's, numpy's, paths, subclasses and registered types.

pydantic and numpy are never imported here unless the program has already loaded them.
"""

import inspect
import os
import re
import sys
from collections import deque
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache, partial
from pathlib import PurePath
from typing import Any, get_origin

import msgspec
from covey.bus.annotations import unresolved_error
from covey.errors import Malformed, UsageError

from . import pydantic_types, registered_types, secret_values, stand_ins, stray_records, unset_fields
from .arrays import dtypes, fitting, packing
from .model_input import find_preparer, read_options
from .model_output import sends_computed_fields
from .pydantic_types import StandIn, is_model, is_pydantics
from .result_annotations import DeclaredModel
from .secret_fields import wrap_secrets
from .stand_ins import explain_failure

MAX_ENCODED_BYTES = 16 * 1024 * 1024
"""The size of the largest value that a message can hold."""


def _copy_time(cls: type[date | time], value: date | time) -> object:
    try:
        return cls.fromisoformat(value.isoformat())
    except ValueError:  # pandas' NaT is a datetime without a value.
        raise TypeError(f"{value!r} is not a valid {cls.__name__}") from None


_PLAIN_COPIES: dict[type, Callable[[Any], object]] = {
    str: str.__str__,
    int: int.__int__,
    float: float.__float__,
    bytes: memoryview,
    bytearray: memoryview,
    Decimal: Decimal,
    timedelta: timedelta.__pos__,
    **{cls: partial(_copy_time, cls) for cls in (datetime, date, time)},
}
"""How to get the plain value from an instance of a subclass, whose `str()` or `int()` may return something else.

msgspec itself sends enums, and the subclasses of containers and of UUID.
"""


_TEXT_MODULES = frozenset({"ipaddress", "fractions", "zoneinfo"})
"""The modules whose classes are sent as their text, from which pydantic rebuilds them."""


def register_type[T](cls: type[T], encode: Callable[[T], object], decode: Callable[[Any], T] | None = None) -> None:
    """Let this process send instances of a class and its subclasses, as the plain data that `encode` returns.

    `decode` rebuilds an instance where an annotation asks for one: in a handler's arguments, `call_as`, `value_as`
    and `body_as`.
    It should raise ValueError for invalid data. Raises UsageError for a class that the bus already sends by itself.
    """
    is_container = issubclass(cls, dict | list | tuple | set | frozenset)
    if is_container or not isinstance(msgspec.inspect.type_info(cls), msgspec.inspect.CustomType):
        raise UsageError(f"{cls.__name__} already has a fixed form on the bus", "convert it yourself, or wrap it")
    registered_types.conversions[cls] = registered_types.Conversion(encode, decode)
    _find_dump.cache_clear()
    _find_model_validator.cache_clear()


def convert[T](value: Any, annotation: type[T], subject: str) -> T:
    """Validate plain data as a type; raises Malformed, whose message starts with `subject`."""
    try:
        if fitting.needs_fitting(value, annotation):
            value = fitting.fit(value, annotation)
        return msgspec.convert(value, adapt(annotation), dec_hook=decode, str_keys=True)  # type: ignore[no-any-return]
    except msgspec.ValidationError as error:
        raise Malformed(f"{subject} does not have the expected type: {error}") from None
    except NameError as error:
        raise unresolved_error(subject, error) from None


def adapt(annotation: Any) -> Any:
    """Return the type to decode with the hook `decode`, so that pydantic validates the parts that are pydantic's."""
    return stand_ins.adapt(annotation, decode)


def encode(value: Any, sends_secrets: bool = False) -> Any:
    """Return the plain form of an object, which for a model is the mapping of its fields; raises TypeError."""
    is_result = type(value) is DeclaredModel
    cls = value.cls if is_result else value.__class__
    limit_dump = None
    if is_result:
        limit_dump = value.limit_dump
        value = value.value
    if found := _find_dump(cls, is_result):  # This runs for each model of a long list, so it calls little.
        dump, layout = found
        fields = dump(value)
        if limit_dump:
            stray_records.find_record_check(cls)(value)  # pydantic does not check a class that it does not know.
            fields = limit_dump(fields)
        if layout.nested or (layout.optional and not layout.optional_names <= value.model_fields_set):
            fields = unset_fields.mark(value, fields)
        return msgspec.Raw(_encode_secret_fields(fields) if sends_secrets else _encode_fields(fields))
    if (convert_to_plain := _find_encoder(value)) is not None:
        return convert_to_plain(value)
    if is_pydantics(type(value)):
        return _encode_field(sends_secrets, value)
    raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported; see covey.register_type")


@lru_cache(pydantic_types.MAX_CACHED_ANNOTATIONS)
def _find_dump(cls: Any, is_result: bool) -> tuple[Callable[[Any], Any], unset_fields.Layout] | None:
    """Return how to dump the instances of a class, if that is a model without a registered form, or a result's."""
    if not (is_result or is_model(cls)) or not registered_types.conversions.keys().isdisjoint(cls.__mro__):
        return None
    if not cls.__pydantic_complete__ and is_model(cls):
        cls.model_rebuild(raise_errors=False)
    # Computed fields are only for results: as an argument, such a field would be an unknown one.
    options = {"by_alias": True, "round_trip": not (is_result and sends_computed_fields(cls))}
    is_overridden = is_model(cls) and _overrides(cls, "model_dump")
    dump: Callable[..., Any]
    if is_overridden:
        dump = partial(_call_model_dump, cls, options)
    else:
        dump = partial(cls.__pydantic_serializer__.to_python, **options)
    if is_result and not is_overridden and stray_records.is_checked_by_pydantic(cls):
        dump = partial(_dump_result, cls, dump, partial(dump, warnings="error"))
    elif is_result:
        dump = partial(_check_and_dump, cls, dump)
    return dump, unset_fields.read_layout(cls)


def _dump_result(cls: Any, dump: Callable[[Any], Any], dump_strictly: Callable[[Any], Any], value: Any) -> Any:
    """Dump a result. With only a warning, pydantic would dump a field's value whole if that has another type."""
    try:
        return dump_strictly(value)
    except ValueError:  # The error quotes the data, and is also raised for a mismatch that is harmless.
        pass
    return _check_and_dump(cls, dump, value)


def _check_and_dump(cls: Any, dump: Callable[[Any], Any], value: Any) -> Any:
    return dump(stray_records.find_record_check(cls)(value))


def _call_model_dump(cls: Any, options: dict[str, Any], value: Any) -> Any:
    """Call a model's own `model_dump`, which would dump all fields of a subclass of `cls`."""
    if type(value) is cls:
        return value.model_dump(**options)
    return value.model_dump(include={*cls.model_fields, *cls.model_computed_fields}, **options)


def _overrides(model: type, method: str) -> bool:
    """Return whether a model replaces one of pydantic's methods, which only pass their options on, and take long."""
    return inspect.getattr_static(model, method) is not inspect.getattr_static(
        sys.modules["pydantic"].BaseModel, method
    )


def _find_encoder(value: Any) -> Callable[[Any], object] | None:
    """Return the function that converts a value of a registered type, a path, a numpy value or a subclass."""
    for cls in type(value).__mro__:
        if cls in registered_types.conversions:
            return partial(_convert_registered, registered_types.conversions[cls].encode)
    if isinstance(value, PurePath):
        return os.fspath
    if type(value).__module__ in _TEXT_MODULES or type(value) is complex:
        return str
    if isinstance(value, deque):
        return list
    if isinstance(value, re.Pattern):
        return _spell_pattern
    if packing.is_numpy_value(value):
        return partial(packing.pack, max_bytes=MAX_ENCODED_BYTES)
    return next((_PLAIN_COPIES[cls] for cls in type(value).__mro__ if cls in _PLAIN_COPIES), None)


def _convert_registered(convert_to_plain: Callable[[Any], object], value: Any) -> object:
    plain = convert_to_plain(value)
    return wrap_secrets(plain) if "pydantic" in sys.modules else plain


_FLAG_LETTERS = {re.ASCII: "a", re.IGNORECASE: "i", re.LOCALE: "L", re.MULTILINE: "m", re.DOTALL: "s", re.VERBOSE: "x"}


def _spell_pattern(pattern: re.Pattern[Any]) -> Any:
    """Return the text of a regular expression, which begins with the flags that it was compiled with."""
    letters = "".join(letter for flag, letter in _FLAG_LETTERS.items() if pattern.flags & flag)
    prefix = f"(?{letters})" if isinstance(pattern.pattern, str) else f"(?{letters})".encode()
    return pattern.pattern if not letters or pattern.pattern.startswith(prefix) else prefix + pattern.pattern


def _encode_field(sends_secrets: bool, value: Any) -> Any:
    """Convert a value of pydantic's or a model's field that msgpack has no type for, such as a path or a URL."""
    if type(value) is unset_fields.MarkedKey:
        return value.encoded
    if is_model(type(value)) or type(value) is DeclaredModel:  # It is within a class that pydantic does not know.
        return encode(value, sends_secrets)
    from pydantic import TypeAdapter

    if (convert_to_plain := _find_encoder(value)) is not None:
        return convert_to_plain(value)
    if hasattr(value, "get_secret_value"):  # pydantic would silently send asterisks.
        if sends_secrets and isinstance(secret := value.get_secret_value(), str | bytes):
            return secret_values.mark(secret)
        hint = "only calls, events and jobs hide one, of str or bytes; its `get_secret_value()` is sent unprotected"
        raise TypeError(f"a {type(value).__name__} is not sent implicitly: {hint}")
    try:
        return TypeAdapter(Any).dump_python(value, mode="json")
    except ValueError as error:
        raise TypeError(str(error)) from None


_encode_fields = msgspec.msgpack.Encoder(enc_hook=partial(_encode_field, False)).encode
_encode_secret_fields = msgspec.msgpack.Encoder(enc_hook=partial(_encode_field, True)).encode


def decode(annotation: Any, value: Any) -> Any:
    """Build an instance of a type from plain data; raises ValueError or TypeError."""
    if isinstance(annotation, type) and (validate_model := _find_model_validator(annotation)) is not None:
        try:
            return validate_model(value)
        except Exception as error:
            raise explain_failure(annotation.__name__, error) from None
    original = annotation.original if isinstance(annotation, StandIn) else annotation
    cls = get_origin(original) or original
    if rebuild := registered_types.find_decoder(cls):
        return _rebuild(cls, rebuild, value)
    if isinstance(annotation, StandIn):
        return annotation.validate(value)
    if isinstance(cls, type) and issubclass(cls, PurePath) and isinstance(value, str):
        return cls(value)
    if dtypes.is_array_type(cls):
        return dtypes.require_array(value, original)
    if dtypes.is_scalar_type(cls):
        return dtypes.convert_scalar(value, cls)
    if isinstance(cls, type) and not issubclass(type(value), cls):
        validate = stand_ins.find_validator(annotation, decode)
        return validate(value) if validate else value
    return value  # msgspec checks the type.


@lru_cache(pydantic_types.MAX_CACHED_ANNOTATIONS)
def _find_model_validator(cls: Any) -> Callable[..., Any] | None:
    """Return the function that builds the instances of a class, if that is a model without a registered decoder."""
    if not is_model(cls) or registered_types.find_decoder(cls):
        return None
    try:
        if not cls.__pydantic_complete__:
            cls.model_rebuild()
        is_overridden = _overrides(cls, "model_validate")
        validate = cls.model_validate if is_overridden else cls.__pydantic_validator__.validate_python
        validate = partial(validate, **read_options(cls))
        prepare = find_preparer(cls, partial(stand_ins.convert_part, hook=decode))
        prepare_and_validate = (lambda data: validate(prepare(data))) if prepare else validate
        return stand_ins.remembering_secrets(cls, prepare_and_validate)
    except Exception as error:  # The model may refer to a class that is not defined.
        raise explain_failure(cls.__name__, error) from None


def _rebuild(cls: type, rebuild: Callable[[Any], object], value: Any) -> object:
    """Run a registered decoder. Its input comes from another process, so any failure means invalid data."""
    try:
        return rebuild(value)
    except Exception as error:
        raise ValueError(f"invalid {cls.__name__}: {error}") from None
