"""Lets pydantic validate its own types and most unions, while msgspec decodes the rest.

msgspec ignores pydantic's constraints and refuses many unions, but it passes any class that it does not know to its
`dec_hook`. So `adapt` replaces each such part by a `StandIn`, which is such a class. An annotation without such parts
stays as it is, and so does a model, for which msgspec calls the hook anyway.
"""

import sys
from annotationlib import ForwardRef
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any

import msgspec
from covey.bus.annotations import unresolved_error
from covey.config.secrets.scrubbed_log import get_scrubbed_logger
from covey.errors import CoveyError, InternalError, UsageError

from .ambiguous_unions import refuse_ambiguous_unions
from .pydantic_types import (
    HIDDEN_LABEL,
    MAX_CACHED_ANNOTATIONS,
    StandIn,
    alias_target,
    cache_by_annotation,
    class_of,
    has_secrets,
    is_record,
    is_refused_by_msgspec,
    is_union,
    list_parts,
    map_arguments,
    needs_pydantic,
)
from .secret_values import remember_within

log = get_scrubbed_logger(__name__)

DecodeHook = Callable[[Any, Any], Any]

_SIMPLE_TYPES = frozenset(map(id, (Any, bool, int, float, str, bytes, list, dict)))
"""By their ids, because an annotation need not be hashable."""


def adapt(annotation: Any, hook: DecodeHook) -> Any:
    """Return the annotation for a msgspec decoder whose `hook` validates stand-ins; raises UsageError."""
    if id(annotation) in _SIMPLE_TYPES or not _has_parts_for_pydantic(annotation):
        return annotation
    try:
        hash(annotation)
    except TypeError:
        return _replace_parts.__wrapped__(annotation, "", hook)
    return _replace_parts(annotation, repr(annotation), hook)


@cache_by_annotation
def _has_parts_for_pydantic(annotation: Any) -> bool:
    is_pydantic_loaded = "pydantic" in sys.modules or "annotated_types" in sys.modules
    if not (is_pydantic_loaded or is_refused_by_msgspec(annotation)):
        return False
    refuse_ambiguous_unions(annotation)
    return any(map(needs_pydantic, list_parts(annotation)))


@lru_cache(MAX_CACHED_ANNOTATIONS)
def _replace_parts(annotation: Any, _spelling: str, hook: DecodeHook) -> Any:
    """Adapt an annotation. Its spelling is in the cache's key because unions are equal in any order."""
    if needs_pydantic(annotation) or is_union(annotation) or is_record(annotation):
        return _make_stand_in(annotation, hook)
    if (target := alias_target(annotation)) is not None:
        is_recursive = annotation in list_parts(target)
        return _make_stand_in(annotation, hook) if is_recursive else adapt(target, hook)
    return map_arguments(annotation, partial(adapt, hook=hook))


@lru_cache(MAX_CACHED_ANNOTATIONS)
def find_validator(annotation: Any, hook: DecodeHook) -> Callable[[Any], Any] | None:
    """Return pydantic's validator for a class that msgspec does not know, such as `IPv4Address`, if it has one."""
    from .pydantic_validation import is_known_to_pydantic

    return _make_stand_in(annotation, hook).validate if is_known_to_pydantic(class_of(annotation)) else None


def _make_stand_in(annotation: Any, hook: DecodeHook) -> StandIn:
    from pydantic import PydanticUserError  # Programs with only plain types do not pay for these imports.

    from .pydantic_validation import make_validator

    for part in list_parts(annotation):
        if isinstance(part, ForwardRef):
            raise unresolved_error(str(annotation), NameError(f"name {part.__forward_arg__!r} is not defined"))
    try:
        validate = make_validator(annotation, partial(convert_part, hook=hook))
    except PydanticUserError as error:
        raise UsageError(f"pydantic cannot validate {annotation}: {error.message}") from None
    validate = remembering_secrets(annotation, validate)
    name = getattr(annotation, "__name__", "Union")
    return StandIn(name, (), {"original": annotation, "validate": partial(_run_validator, name, validate)})


def remembering_secrets(annotation: Any, validate: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return a validator that also has this process redact the secrets that it makes, if the annotation has any."""
    return (lambda data: remember_within(validate(data))) if has_secrets(annotation) else validate


def convert_part(annotation: Any, data: Any, hook: DecodeHook) -> Any:
    """Like `msgspec.convert`, but raise the ValueError that both libraries take for invalid data."""
    try:
        return msgspec.convert(data, adapt(annotation, hook), dec_hook=hook, str_keys=True)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None


def _run_validator(name: str, validate: Callable[[Any], Any], data: Any) -> Any:
    try:
        return validate(data)
    except Exception as error:
        raise explain_failure(name, error) from None


def _join_location(steps: tuple[int | str, ...]) -> str:
    return ".".join(step for step in map(str, steps) if not step.startswith(HIDDEN_LABEL))


def explain_failure(name: str, error: Exception) -> Exception:
    """Return what to raise if validating the type `name` has failed. For bad data that is a ValueError without it."""
    from pydantic import ValidationError

    if isinstance(error, ValidationError):
        problems = ((_join_location(detail["loc"]), detail["msg"]) for detail in error.errors()[:5])
        messages = (f"{location}: {message}" if location else message for location, message in problems)
        return ValueError("; ".join(messages))
    if isinstance(error, CoveyError):
        return error
    log.error("a validator of %s failed", name, exc_info=error)
    return InternalError(f"a validator of {name} raised {type(error).__name__}")
