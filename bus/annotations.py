"""Evaluation of the annotations that covey needs at run time. Others may name what only a type checker imports."""

import inspect
import sys
from annotationlib import Format
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any, get_type_hints

from covey.errors import UsageError

# Reading one annotation evaluates all of its owner's, and by default an undefined name raises.
_read_signature = partial(inspect.signature, annotation_format=Format.FORWARDREF)
_read_annotations = partial(inspect.get_annotations, format=Format.FORWARDREF)


def read_parameters(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of a function, whose annotations may use undefined names."""
    return _read_signature(function).parameters


def list_class_members(cls: type) -> list[tuple[str, Any]]:
    """Return the attributes of a class by name. Unlike `inspect.getmembers`, this evaluates no annotations."""
    return [(name, getattr(cls, name, None)) for name in dir(cls) if name != "__annotations__"]


def unresolved_error(subject: str, error: NameError) -> UsageError:
    """Return the error for an annotation that uses an undefined name."""
    return UsageError(
        f"cannot evaluate the type of {subject}: {error}",
        "covey validates values by this type: import or define it at module level, outside `if TYPE_CHECKING:`",
    )


@contextmanager
def explaining_unresolved(subject: str) -> Iterator[None]:
    """Turn the NameError of an annotation into a UsageError."""
    try:
        yield
    except NameError as error:
        raise unresolved_error(subject, error) from None


def evaluate_annotation(owner: Any, name: str, *, include_extras: bool = True) -> Any:
    """Return the type with which a function or a class annotates a name, or Any; raises UsageError."""
    for declared, global_names, local_names in _scopes(owner):
        if name in declared:
            holder = SimpleNamespace(__annotations__={name: declared[name]})
            with explaining_unresolved(f"`{name}` in {getattr(owner, '__qualname__', owner)}"):
                return get_type_hints(holder, global_names, local_names, include_extras)[name]
    return Any


def _scopes(owner: Any) -> Iterator[tuple[dict[str, Any], dict[str, Any], dict[str, Any]]]:
    """Yield the annotations of a function, or of a class and each base, with their global and local names."""
    if inspect.isclass(owner):
        for base in owner.__mro__:
            # The module's names are the local ones, so that a field's default does not hide a type of the same name.
            module_names = getattr(sys.modules.get(base.__module__), "__dict__", {})
            yield _read_annotations(base), dict(vars(base)), module_names
    else:
        type_parameters = {parameter.__name__: parameter for parameter in getattr(owner, "__type_params__", ())}
        wrapped = inspect.unwrap(owner)
        global_names = getattr(wrapped, "__globals__", {})
        yield _read_annotations(owner), global_names, type_parameters
        if wrapped is not owner:  # `functools.wraps` does not copy annotations that were assigned.
            yield _read_annotations(wrapped), global_names, type_parameters
