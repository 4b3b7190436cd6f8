"""How a fork server finds an isolated handler: by its pickle, after importing the main script if that is needed."""

from __future__ import annotations

import inspect
import io
import multiprocessing  # noqa: F401  # Importing it makes `__mp_main__` an alias of `__main__`, for unpickling.
import os
import pickle
import runpy
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import msgspec

from ....bus.rpc.services.service import annotated_function
from ....errors import UsageError

IMPORTING_VARIABLE = "COVEY_IMPORTING_HANDLER"
"""Set in the environment while a fork server imports the handler."""

IMPORTED_MAIN = "__mp_main__"
"""The main script's name in a fork server, as in a child of `multiprocessing`."""

_GUARD_HINT = 'start the worker under `if __name__ == "__main__":`'


class Program(msgspec.Struct, frozen=True):
    """A handler, and what another process needs to import it. The script, if needed, is a module or else a path."""

    handler_name: str
    pickled_handler: bytes
    argv: list[str]
    main_module: str | None = None
    main_path: str | None = None

    @classmethod
    def describe(cls, function: Callable[..., object]) -> Program:
        """Describe a handler of this process; raises UsageError if it cannot be isolated."""
        if IMPORTING_VARIABLE in os.environ:
            raise UsageError("importing the handler's module starts a worker", _GUARD_HINT)
        annotated = annotated_function(function)
        name = getattr(annotated, "__qualname__", repr(function))
        if inspect.iscoroutinefunction(annotated):
            raise UsageError(f"cannot isolate {name}: it is async", "call `asyncio.run` in a plain function")
        output = io.BytesIO()
        pickler = _ModuleNotingPickler(output)
        try:
            pickler.dump(function)
        except Exception as error:
            hint = "define the handler at the top level of a module, and bind only values that can be pickled"
            raise UsageError(f"cannot isolate {name}: {error}", hint) from None
        if pickler.modules.isdisjoint({"__main__", IMPORTED_MAIN}):
            return cls(name, output.getvalue(), sys.argv)
        main = sys.modules["__main__"]
        _check_importable(main, name)
        is_module = main.__spec__ is not None and main.__spec__.name != "__main__"
        main_module = main.__spec__.name if main.__spec__ and is_module else None
        return cls(name, output.getvalue(), sys.argv, main_module, main.__file__)

    def load(self) -> Callable[..., object]:
        """Import and return the handler, in a fork server."""
        sys.argv = self.argv
        if self.main_module:
            _replace_main(runpy.run_module(self.main_module, run_name=IMPORTED_MAIN, alter_sys=True))
        elif self.main_path:
            _replace_main(runpy.run_path(self.main_path, run_name=IMPORTED_MAIN))
        function: Callable[..., object] = pickle.loads(self.pickled_handler)
        del os.environ[IMPORTING_VARIABLE]
        return function


class _ModuleNotingPickler(pickle.Pickler):
    """Collects the modules of the functions and classes that it pickles."""

    def __init__(self, output: io.BytesIO) -> None:
        super().__init__(output)
        self.modules: set[str | None] = set()

    def reducer_override(self, value: object) -> Any:
        self.modules.add(getattr(value, "__module__", None))
        return NotImplemented


def _check_importable(main: ModuleType, handler_name: str) -> None:
    """Refuse a script without a file, and one without a main guard, whose import would repeat all its effects."""
    try:
        source = inspect.getsource(main)
    except (OSError, TypeError):
        raise UsageError(f"cannot isolate {handler_name}: it has no source file", "move it into a module") from None
    if "__main__" not in source:
        raise UsageError(f"cannot isolate {handler_name}: importing its script would run the program", _GUARD_HINT)


def _replace_main(variables: dict[str, Any]) -> None:
    main = ModuleType(IMPORTED_MAIN)
    vars(main).update(variables)
    sys.modules["__main__"] = sys.modules[IMPORTED_MAIN] = main
