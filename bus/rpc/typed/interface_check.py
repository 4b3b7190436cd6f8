"""Compares an interface with the handlers that implement it, which a type checker cannot do."""

import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any, get_args, get_origin, get_type_hints

import msgspec
from covey.bus.annotations import evaluate_annotation, explaining_unresolved, list_class_members, read_parameters
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Verb

from .interface import Interface, stream_item_type


def check_interface(interface: Interface[Any], *classes: type) -> None:
    """Raise AssertionError unless each method of an interface matches a `@verb` method of one of the classes.

    The types of the arguments and the result must be the same. The interface may omit methods and optional arguments.
    """
    if not all(map(inspect.isclass, classes)):
        raise TypeError("check_interface takes the classes that have the handlers, not instances or dicts")
    problems = []
    for name, declared in list_class_members(interface.methods):
        if not inspect.isfunction(declared):
            continue
        if name.startswith("_") and not inspect.iscoroutinefunction(declared):
            continue
        candidates = (getattr(cls, each, None) for cls in classes for each in (name, name.removesuffix("_")))
        handler = next((each for each in candidates if hasattr(each, "__covey_role__")), None)
        with explaining_unresolved(f"an argument or the result of {interface.service}.{name}"):
            differences = list(_compare(declared, handler)) if handler else ["it has no handler"]
        problems += [f"{interface.service}.{name}: {difference}" for difference in differences]
    if problems:
        raise AssertionError("\n".join(problems))


def _compare(declared: Callable[..., Any], handler: Callable[..., Any]) -> Iterator[str]:
    verb = Verb(handler.__name__, handler.__get__(object()), Role.LOOK)
    accepted = get_type_hints(verb.signature.arguments)
    if not verb.handles_batches:  # The struct has stand-ins for pydantic's types.
        accepted = {name: evaluate_annotation(handler, name, include_extras=False) for name in accepted}
    hints = get_type_hints(declared)
    _self, *parameters = read_parameters(declared).values()
    for parameter in parameters:
        name = parameter.name
        if name not in accepted and not verb.signature.takes_any_keyword:
            yield f"the handler has no argument `{name}`"
        elif name in accepted and hints.get(name, Any) != accepted[name]:
            yield f"the handler takes `{name}` as {accepted[name]}, not {hints.get(name, Any)}"
    always_passed = {parameter.name for parameter in parameters if parameter.default is parameter.empty}
    for field in msgspec.structs.fields(verb.signature.arguments):
        if field.required and field.name not in always_passed:
            yield f"the handler requires `{field.name}`"
    result = evaluate_annotation(handler, "return", include_extras=False)
    if verb.is_stream:
        item_type = next(iter(get_args(result)), Any)
        if item_type != stream_item_type(hints.get("return")):
            yield f"the handler returns a stream of {item_type}, not {hints.get('return', Any)}"
        return
    if get_origin(result) in (Awaitable, Coroutine):
        result = get_args(result)[-1]
    if not verb.handles_batches and result != hints.get("return", Any):
        yield f"the handler returns {result}, not {hints.get('return', Any)}"
