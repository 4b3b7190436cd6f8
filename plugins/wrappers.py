"""Run one pluggy hook wrapper around a call.

pluggy drives the wrapper, so both styles (`wrapper=True` and `hookwrapper=True`) behave as its manual describes. Each
wrapper gets a plugin manager of its own, so that a failure can be attributed to it.
"""

from collections.abc import Callable, Generator, Mapping
from types import SimpleNamespace
from typing import Any

import pluggy

from .hookspecs import hookimpl, hookspec

Results = list[tuple[str, Any]]
"""The results of a hook, each with the name of its plugin."""


@hookspec(firstresult=True)
def _specification() -> None:
    """A hook whose single result is the list of results that the wrapper sees."""


def is_wrapper(implementation: pluggy.HookImpl) -> bool:
    """Return whether a hook implementation is a wrapper of either style."""
    return implementation.wrapper or implementation.hookwrapper


def call_wrapped(wrapper: pluggy.HookImpl, arguments: Mapping[str, Any], inner: Callable[[], Results]) -> Any:
    """Call `inner` inside the wrapper and return the wrapper's result. The wrapper's exceptions propagate."""

    @hookimpl(wrapper=wrapper.wrapper, hookwrapper=wrapper.hookwrapper)
    def wrapper_hook() -> Generator[None, Any, Any]:
        generator: Any = wrapper.function(*(arguments[name] for name in wrapper.argnames))
        return (yield from generator)

    @hookimpl
    def inner_hook() -> list[Any]:
        return [result for _, result in inner()]

    hooks = pluggy.PluginManager("covey")
    hooks.add_hookspecs(type("Specification", (), {"call": staticmethod(_specification)}))
    hooks.register(SimpleNamespace(call=inner_hook), "inside")
    hooks.register(SimpleNamespace(call=wrapper_hook), "outside")
    return hooks.hook.call()


def attribute_results(inner_results: Results, wrapped_results: list[Any], wrapper: str) -> Results:
    """Name the plugin behind each result of a wrapper.

    A result that was passed on keeps its plugin, and one that replaces another takes that one's. Added results belong
    to the wrapper.
    """
    owners = {id(result): name for name, result in inner_results}
    passed_on = {id(result) for result in wrapped_results}
    replaced = iter([name for name, result in inner_results if id(result) not in passed_on])
    return [
        (owners.get(id(result)) or next(replaced, wrapper), result) for result in wrapped_results if result is not None
    ]
