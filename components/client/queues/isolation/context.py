"""Carries context variables to an isolated attempt: covey's headers, and whatever middleware has set.

Two processes can agree on a variable only by its name, so it must be a module's global, and its value must survive
pickling. OpenTelemetry's span is neither, and travels as it does between services.
"""

import logging
import pickle
import sys
from contextlib import suppress
from contextvars import ContextVar, copy_context
from importlib import import_module
from typing import Any

import msgspec

log = logging.getLogger(__name__)

VariableName = tuple[str, str]
"""The name of a module, and of its global."""

_PROPAGATION = "opentelemetry.propagate"


class CapturedContext(msgspec.Struct, frozen=True):
    """The pickled values of context variables, and the headers of the current trace."""

    values: dict[VariableName, bytes]
    trace_headers: dict[str, str]

    def restore(self) -> None:
        """Set the values in the current context."""
        for (module, name), value in self.values.items():
            try:
                getattr(sys.modules[module], name).set(pickle.loads(value))
            except Exception as error:  # The value's class may exist only in the worker.
                log.warning("this isolated job lacks the value of the context variable %s.%s: %r", module, name, error)
        if self.trace_headers:
            trace = import_module(_PROPAGATION).extract(self.trace_headers)
            import_module("opentelemetry.context").attach(trace)


class ContextCarrier:
    """Reads the worker's values of the variables that its fork server has."""

    def __init__(self, names: list[VariableName]) -> None:
        shared = set(names)
        self._names = {variable: name for name, variable in find_variables().items() if name in shared}

    def capture(self) -> CapturedContext:
        """Return what can be carried of the current context."""
        values = {}
        for variable, value in copy_context().items():
            if variable in self._names:
                with suppress(Exception):  # Pickling can raise anything.
                    values[self._names[variable]] = pickle.dumps(value)
        trace_headers: dict[str, str] = {}
        if propagate := sys.modules.get(_PROPAGATION):
            propagate.inject(trace_headers)
        return CapturedContext(values, trace_headers)


def find_variables() -> dict[VariableName, ContextVar[Any]]:
    """Return the context variables that are globals of the imported modules."""
    return {
        (module_name, name): value
        for module_name, module in sys.modules.copy().items()
        for name, value in dict(getattr(module, "__dict__", {})).items()
        if type(value) is ContextVar  # `isinstance` would evaluate lazy proxies.
    }


def tracing_modules() -> list[str]:
    """Return the modules that restoring a context of this process needs. The fork server imports them once."""
    return [_PROPAGATION] if _PROPAGATION in sys.modules else []


def flush_spans() -> None:
    """Export the spans that the program's own tracer provider still holds, if it has one."""
    if trace := sys.modules.get("opentelemetry.trace"):
        provider = trace.get_tracer_provider()
        if hasattr(provider, "force_flush"):
            provider.force_flush()
