"""Prepares the fork server of `forked_cli`, which imports this module. A test's own process must not import it.

A short command spends most of its CPU time on importing its modules, and on freeing all objects at its exit. So the
server imports every command, and a command's process ends as soon as its threads and exit hooks have finished.
"""

import atexit
import os
import pkgutil
import sys
from importlib import import_module
from pathlib import Path

import covey.cli

NOT_PRELOADED = ("covey.cli.top.", "covey.cli.web.")
"""They need large libraries, which would make every fork slower."""

_exit_code: object = None


def _run_and_keep_exit_code() -> None:
    global _exit_code
    try:
        covey.cli.main()
    except SystemExit as error:
        _exit_code = error.code
        raise


def _exit_at_once() -> None:
    if isinstance(_exit_code, int):
        os._exit(_exit_code)  # The command has flushed its output.


atexit.register(_exit_at_once)  # Hooks run in reverse order, so a command's own hooks precede this one.
sys.path.remove(str(Path(__file__).parents[2]))  # Commands must not find the tests' modules.
for module in pkgutil.walk_packages(covey.cli.__path__, "covey.cli."):
    if not module.name.startswith(NOT_PRELOADED):
        import_module(module.name)
covey.cli.run = _run_and_keep_exit_code  # This comes last, because the package `covey.cli.run` takes the same name.
