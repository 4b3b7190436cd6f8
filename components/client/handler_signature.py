"""Reads a handler's parameters, and validates a body by the annotation of one of them."""

import dataclasses
import inspect
from collections.abc import Callable, Iterable
from typing import Any

import msgspec
from covey.bus.annotations import evaluate_annotation, explaining_unresolved
from covey.bus.codec import DECODE_ERRORS, encode_with_secrets
from covey.bus.rpc.services.method_schemas import read_result_type
from covey.bus.rpc.services.service import annotated_function, unbound_parameters
from covey.bus.values import models, unset_fields
from covey.bus.values.arrays.decoding import decode_typed, make_decoder
from covey.bus.values.pydantic_types import has_models, read_default
from covey.bus.values.result_types import find_limiter
from covey.errors import BadArguments, UsageError


class HandlerSignature:
    """A function as covey sees a handler, for a program that chooses and calls handlers itself.

    `parameters` omits those that `functools.partial` has bound. An annotation is evaluated only when it is needed.
    """

    def __init__(self, function: Callable[..., object]) -> None:
        self._annotated = annotated_function(function)
        self.parameters = {parameter.name: parameter for parameter in unbound_parameters(function)}
        self.is_async = inspect.iscoroutinefunction(self._annotated) or inspect.isasyncgenfunction(self._annotated)
        self.is_generator = inspect.isgeneratorfunction(self._annotated) or inspect.isasyncgenfunction(self._annotated)

    def annotation(self, name: str) -> Any:
        """Return the type of a parameter with the constraints of `= Field(...)`, or `Any`; raises UsageError."""
        default = self.parameters[name].default if name in self.parameters else None
        return read_default(evaluate_annotation(self._annotated, name), default)[0]

    def body_validator(self, name: str) -> Callable[[Any], Any]:
        """Return a function that turns plain data into a parameter's type as `work` does, or raises BadArguments."""
        decoder = BodyDecoder(self.annotation(name))
        return lambda body: decoder.decode(encode_with_secrets(body), f"`{name}`")

    def result_type(self) -> Any:
        """Return the type to which a caller can convert the function's result, or `Any` if there is none."""
        declared = read_result_type(self._annotated)
        try:
            BodyDecoder(declared)
        except TypeError, UsageError:  # A type such as an ambiguous union can be sent, but not received.
            return Any
        return declared

    def result_limiter(self) -> Callable[[Any], Any] | None:
        """Return a function that gives what to send for a result, if the return annotation can limit one."""
        return find_limiter(read_result_type(self._annotated))


class BodyDecoder:
    """Decodes a body as a type, and validates it as a request's argument would be."""

    def __init__(self, annotation: Any) -> None:
        with explaining_unresolved("a job's body"):
            self._decoder = make_decoder(models.adapt(annotation), dec_hook=models.decode)
        self._has_models = has_models(annotation)

    def decode(self, encoded_body: bytes, subject: str) -> Any:
        """Return the body; raises BadArguments, which names the `subject` that it was meant for."""
        try:
            decoded = decode_typed(self._decoder, encoded_body)
        except DECODE_ERRORS as error:
            raise BadArguments(f"invalid body for {subject}: {error}") from None
        if self._has_models:
            unset_fields.restore(decoded, encoded_body)
        if self._decoder.type is not Any:
            _store_defaults(decoded, set())
        return decoded


def _store_defaults(value: Any, visited: set[int]) -> None:
    """Copy the default values of fields into each dataclass instance within `value`, recursively.

    When msgspec decodes a dataclass, an omitted field stays a class attribute. Encoding the instance again would lose
    that field. `visited` has the ids of the objects that were handled already.
    """
    if id(value) in visited:
        return
    children: Iterable[object]
    if isinstance(value, dict):
        children = value.values()
    elif isinstance(value, (list, tuple, set, frozenset)):
        children = value
    elif isinstance(value, msgspec.Struct):
        children = msgspec.structs.astuple(value)
    elif dataclasses.is_dataclass(type(value)):
        names = [field.name for field in dataclasses.fields(value) if hasattr(value, field.name)]
        fields = {name: getattr(value, name) for name in names}
        if hasattr(value, "__dict__"):
            vars(value).update(fields | vars(value))
        children = fields.values()
    else:
        return
    visited.add(id(value))
    for child in children:
        _store_defaults(child, visited)
