"""Converts an array or nested lists to an annotated dtype, unless that would change a value.

Only a program that has an annotation with numpy's types gets here, so it has imported numpy already.
"""

import sys
from collections.abc import Sequence
from contextlib import suppress
from types import UnionType
from typing import Any, Unpack, get_args, get_origin

from covey.bus.values.pydantic_types import StandIn, alias_target

NUMERIC_KINDS = "biufc"

MAX_PADDED_CHARACTERS = 2**24
"""numpy pads each string to the length of the longest, so a short list could become a huge array."""


def is_array_type(annotation: Any) -> bool:
    """Whether an annotation is `ndarray`, with or without arguments."""
    numpy = sys.modules.get("numpy")
    return numpy is not None and (get_origin(annotation) or annotation) is numpy.ndarray


def is_scalar_type(annotation: Any) -> bool:
    """Whether an annotation is one of numpy's classes for a single element, such as `float32`."""
    numpy = sys.modules.get("numpy")
    return numpy is not None and isinstance(annotation, type) and issubclass(annotation, numpy.generic)


def read_scalar_types(annotation: Any) -> list[Any]:
    """Return the classes that `ndarray[shape, dtype[...]]` allows as elements, such as the abstract `floating`."""
    dtypes = get_args(annotation)[1:]
    return _list_classes(dtypes[0] if dtypes else Any)


def _list_classes(part: Any) -> list[Any]:
    numpy = sys.modules["numpy"]
    if isinstance(part, StandIn):  # msgspec has no unions of numpy's classes.
        return _list_classes(part.original)
    if (target := alias_target(part)) is not None:
        return _list_classes(target)
    if get_origin(part) in (numpy.dtype, UnionType):
        return [cls for argument in get_args(part) for cls in _list_classes(argument)]
    cls = get_origin(part) or part
    return [cls if is_scalar_type(cls) else numpy.generic]


def has_scalar_type(array: Any, scalar_types: Sequence[Any]) -> bool:
    """Whether the elements of an array are of one of these classes."""
    numpy = sys.modules["numpy"]
    if array.dtype.kind == "m":  # numpy counts durations among the integers.
        return numpy.timedelta64 in scalar_types or numpy.generic in scalar_types
    return issubclass(array.dtype.type, tuple(scalar_types))


def check_dimensions(array: Any, annotations: Sequence[Any]) -> Any:
    """Return an array if one of these array types allows its number of dimensions; raises ValueError."""
    allowed = list(map(_count_dimensions, annotations))
    if None in allowed or array.ndim in allowed:
        return array
    raise ValueError(f"Expected a {allowed[0]}-dimensional array, got a {array.ndim}-dimensional one")


def _count_dimensions(annotation: Any) -> int | None:
    """Return the number of dimensions in `ndarray[tuple[int, int], ...]`, or None if that is not fixed."""
    shape = (get_args(annotation) or [Any])[0]
    shape = alias_target(shape) or shape
    lengths = get_args(shape)
    is_open = any(each is Ellipsis or get_origin(each) in (tuple, Unpack) for each in lengths)
    return len(lengths) if get_origin(shape) is tuple and not is_open else None


def require_array(value: Any, annotation: Any) -> Any:
    """Return a value if it is an array of an annotated type; raises ValueError. `fit` has converted it already."""
    if not isinstance(value, sys.modules["numpy"].ndarray):
        raise ValueError(f"Expected an array, got `{type(value).__name__}`")
    if not has_scalar_type(value, read_scalar_types(annotation)):
        raise ValueError(f"Expected an array of another dtype than {value.dtype}")
    return value


def convert(value: Any, scalar_types: Sequence[Any]) -> Any:
    """Return an array or a list as an array of the first of these classes that holds it exactly; raises ValueError."""
    is_list = isinstance(value, list)
    if not is_list and has_scalar_type(value, scalar_types):
        return value
    build = _build_exactly if is_list else _cast_exactly
    for dtype in _list_dtypes(scalar_types):
        with suppress(ValueError, TypeError, OverflowError), sys.modules["numpy"].errstate(all="ignore"):
            array = build(value, dtype)
            if array is not None and has_scalar_type(array, scalar_types):
                return array
    source = "the list" if is_list else f"an array of {value.dtype}"
    names = " or ".join(dict.fromkeys(cls.__name__ for cls in scalar_types))
    target = "an array" if names == "generic" else f"an array of {names}"
    raise ValueError(f"{source} cannot be converted to {target} without loss")


def convert_scalar(value: Any, scalar_type: Any) -> Any:
    """Return a plain value as an instance of one of numpy's classes that holds it exactly; raises ValueError."""
    with suppress(ValueError):
        if not isinstance(value, list):
            return convert([value], [scalar_type])[0]
    raise ValueError(f"the value cannot be converted to {scalar_type.__name__} without loss")


def _list_dtypes(scalar_types: Sequence[Any]) -> list[Any]:
    """Return the dtypes to try. None lets numpy choose, and an abstract class stands for its widest members."""
    numpy = sys.modules["numpy"]
    widest = (numpy.int64, numpy.uint64, numpy.float64, numpy.complex128)
    concrete = [cls for cls in scalar_types if cls in numpy.sctypeDict.values()]
    return [None, *concrete, *(cls for cls in widest if issubclass(cls, tuple(scalar_types)))]


def _build_exactly(values: list[Any], dtype: Any) -> Any:
    """Return the array for nested lists, or None if an element would differ."""
    numpy = sys.modules["numpy"]
    originals = numpy.array(values, dtype=object)
    elements = originals.ravel().tolist()
    classes = set(map(type, elements))
    if classes in ({str}, {bytes}):
        if max(map(len, elements)) * len(elements) > MAX_PADDED_CHARACTERS:
            return None
    elif not classes <= {bool, int, float}:
        return None
    array = numpy.array(values, dtype=dtype)
    if array.dtype.kind in "OmM":
        return None
    # Python compares an integer with a float exactly, whereas numpy rounds the integer first.
    return array if _are_equal(array.astype(object), originals) else None


def _cast_exactly(array: Any, dtype: Any) -> Any:
    """Return an array of numbers with another numeric dtype, or None if an element would differ."""
    numpy = sys.modules["numpy"]
    if dtype is None or array.dtype.kind not in NUMERIC_KINDS or numpy.dtype(dtype).kind not in NUMERIC_KINDS:
        return None
    cast = _cast_in_range(array, numpy.dtype(dtype))
    # The comparison with `cast` can round both sides, so the way back is compared too.
    return cast if _are_equal(cast, array) and _are_equal(_cast_in_range(cast, array.dtype), array) else None


def _cast_in_range(array: Any, dtype: Any) -> Any:
    """Like `astype`, but raise OverflowError for an integer out of range, whose result depends on the processor."""
    numbers = array if dtype.kind == "c" else array.real
    if dtype.kind in "iu" and numbers.size:
        limits = sys.modules["numpy"].iinfo(dtype)
        if not limits.min <= numbers.min().item() <= numbers.max().item() <= limits.max:
            raise OverflowError
    return numbers.astype(dtype)


def _are_equal(left: Any, right: Any) -> bool:
    """Whether two arrays have equal elements, where NaN equals NaN."""
    are_both_nan = (left != left) & (right != right)  # noqa: PLR0124
    return bool(((left == right) | are_both_nan).all())
