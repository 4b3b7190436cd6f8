"""How a fork server finds an isolated handler: by its pickle, after importing the main script if that is needed.

A blocking connection is carried as its options, if it is bound to the handler or is a global of the handler's module.
A program usually opens it under its main guard, where importing would not.
"""

import inspect
import io
import multiprocessing  # noqa: F401  # Importing it makes `__mp_main__` an alias of `__main__`, for unpickling.
import os
import pickle
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any

import msgspec
from covey.bus.rpc.services.service import annotated_function
from covey.errors import UsageError

from .context import VariableName

IMPORTING_VARIABLE = "COVEY_IMPORTING_HANDLER"
"""Set in the environment while a fork server imports the handler."""

IMPORTED_MAIN = "__mp_main__"
"""The main script's name in a fork server, as in a child of `multiprocessing`."""

_GUARD_HINT = 'start the worker under `if __name__ == "__main__":`'


class Script(msgspec.Struct, frozen=True):
    """The main module. It has a `module_name` if it was started with `-m`."""

    source: str
    path: str
    module_name: str | None

    @classmethod
    def describe(cls, handler_name: str) -> Script:
        """Describe this process's script. Refuse one without a main guard, whose import would repeat its effects."""
        main = sys.modules["__main__"]
        problem = f"cannot isolate {handler_name}"
        try:
            source = inspect.getsource(main)
        except OSError, TypeError:
            raise UsageError(f"{problem}: it has no source file", "move it into a module") from None
        if "__main__" not in source:
            raise UsageError(f"{problem}: importing its script would run the program", _GUARD_HINT)
        is_module = main.__spec__ is not None and main.__spec__.name != "__main__"
        return cls(source, inspect.getfile(main), main.__spec__.name if main.__spec__ and is_module else None)

    def load(self) -> None:
        """Make the script this process's main module, without running what its main guard protects."""
        main = ModuleType(IMPORTED_MAIN)
        main.__file__ = self.path
        if self.module_name:
            main.__spec__ = find_spec(self.module_name)
            main.__package__ = self.module_name.rpartition(".")[0]
        sys.modules["__main__"] = sys.modules[IMPORTED_MAIN] = main
        exec(compile(self.source, self.path, "exec", dont_inherit=True), vars(main))


class Program(msgspec.Struct, frozen=True):
    """A handler, and what another process needs to import it. `connections` has the pickles of globals."""

    handler_name: str
    pickled_handler: bytes
    connections: dict[VariableName, bytes]
    script: Script | None
    argv: list[str]

    @classmethod
    def describe(cls, function: Callable[..., object]) -> Program:
        """Describe a handler of this process; raises UsageError if it cannot be isolated."""
        if IMPORTING_VARIABLE in os.environ:
            raise UsageError("importing the handler's module starts a worker", _GUARD_HINT)
        annotated = annotated_function(function)
        name = getattr(annotated, "__qualname__", repr(function))
        if inspect.iscoroutinefunction(annotated):
            raise UsageError(f"cannot isolate {name}: it is async", "call `asyncio.run` in a plain function")
        modules: set[str] = set()
        try:
            pickled = _pickle(function, modules)
        except Exception as error:
            hint = "define the handler at the top level of a module, and bind only values that can be pickled"
            raise UsageError(f"cannot isolate {name}: {error}", hint) from None
        connections = _pickle_connections(modules)
        needs_script = not modules.isdisjoint({"__main__", IMPORTED_MAIN})
        return cls(name, pickled, connections, Script.describe(name) if needs_script else None, sys.argv)

    def load(self) -> Callable[..., object]:
        """Import and return the handler, in a fork server."""
        sys.argv = self.argv
        if self.script:
            self.script.load()
        function: Callable[..., object] = pickle.loads(self.pickled_handler)
        for (module_name, name), pickled in self.connections.items():
            module = import_module(module_name)
            if getattr(module, name, None) is None:
                setattr(module, name, pickle.loads(pickled))
        del os.environ[IMPORTING_VARIABLE]
        return function


def _pickle(value: object, modules: set[str]) -> bytes:
    """Return a value's pickle, and add the modules of its functions and classes to `modules`."""

    class Pickler(pickle.Pickler):
        def reducer_override(self, part: Any) -> Any:
            modules.add(getattr(part, "__module__", ""))
            return (part.__covey_connector__(), ()) if _is_blocking_connection(part) else NotImplemented

    output = io.BytesIO()
    Pickler(output).dump(value)
    return output.getvalue()


def _is_blocking_connection(value: object) -> bool:
    """Recognize a `SyncConnection` without importing it, which would be a cycle."""
    return hasattr(type(value), "__covey_connector__")


def _pickle_connections(modules: set[str]) -> dict[VariableName, bytes]:
    """Return the open blocking connections among the globals of these modules. Add the modules that they need."""
    connections = {}
    for module_name in modules & sys.modules.keys():
        for name, value in vars(sys.modules[module_name]).copy().items():
            if _is_blocking_connection(value) and not value.closed:
                with suppress(Exception):  # Its middleware cannot be pickled, but the handler may not need it.
                    connections[module_name, name] = _pickle(value, modules)
    return connections
