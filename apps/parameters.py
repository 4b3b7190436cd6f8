"""Refuses, when it is declared, a handler whose parameters cannot take what `BodyHandler` passes."""

from inspect import Parameter

import covey

from .handler import Function


def check_parameters(function: Function, context_name: str, is_empty: bool = False) -> None:
    """Raise UsageError unless a function can take the body first, and `bus` and the context by name.

    The arguments are those of `BodyHandler`. An annotation may name a class that is defined after the function, so
    `BodyHandler` checks the annotations when the app starts.
    """
    signature = covey.HandlerSignature(function)
    body = None if is_empty else _find_body(signature, context_name)
    name = getattr(function, "__qualname__", repr(function))
    hint = f"write it as `def handler(body)`, and add `bus` and `{context_name}` as needed"
    if body and not _can_take_body(body, signature):
        raise covey.UsageError(f"the parameter `{body.name}` of {name} cannot take the body", hint)
    for parameter in signature.parameters.values():
        is_passed_by_name = parameter is not body and parameter.name in ("bus", context_name)
        if is_passed_by_name and parameter.kind not in (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY):
            raise covey.UsageError(f"the parameter `{parameter.name}` of {name} cannot be passed by name", hint)


def _find_body(signature: covey.HandlerSignature, context_name: str) -> Parameter | None:
    """Return the parameter that gets the body. An ordinary one can take either, so it may also get the context."""
    first = next((each for each in signature.parameters.values() if each.name != "bus"), None)
    if first is None or first.name != context_name or first.kind is Parameter.POSITIONAL_OR_KEYWORD:
        return first
    return None if signature.annotation(context_name) in (covey.RunningJob, covey.Event) else first


def _can_take_body(parameter: Parameter, signature: covey.HandlerSignature) -> bool:
    if parameter.kind is Parameter.VAR_POSITIONAL:  # An earlier `bus` would get the body.
        return next(iter(signature.parameters)) != "bus"
    return parameter.kind in (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
