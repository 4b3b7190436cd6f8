"""Imports an app and runs it. This imports none of the command line's libraries, as an app may have its own."""

import importlib
import logging
import os
import threading
from contextlib import suppress

from covey.apps.app import App
from covey.apps.process import enable_loggers
from covey.controllers.commands.orphans import kill_descendants_at_exit
from covey.errors import CoveyError, UsageError
from covey.plugins import log_handlers

log = logging.getLogger(__name__)

EXIT_SECONDS = 15.0
"""How long the exit hooks and the threads of an app that has failed may take."""


def run_app(target: str, cluster: str | None, *, is_json: bool, hint: str) -> int:
    """Run the app MODULE:NAME until a signal, and return the exit code. `hint` is for a module that is not found."""
    module_name, _, name = target.partition(":")
    try:
        try:
            app = _import_app(module_name, name, hint)
        finally:
            if is_json:  # A handler that prints would make each line a warning of the logger `stderr`.
                log_handlers.restore()
        with suppress(OSError):  # A container may have no shell.
            kill_descendants_at_exit(owns_group=False)
        app.run(cluster=cluster)
    except CoveyError as error:
        _prepare_failure(error.exit_code)
        if not is_json:
            raise
        log.error("error[%s]: %s", error.code, error)
        return error.exit_code
    except Exception:  # This is the app's error, so it gets a traceback and is not reported as a bug in covey.
        _prepare_failure(CoveyError.exit_code)
        log.exception("%s has failed", target)
        return CoveyError.exit_code
    return 0


def _prepare_failure(code: int) -> None:
    enable_loggers()  # The import or the lifespan may have failed after it has configured logging.
    # Python waits for the app's own threads at its exit. If one hangs, systemd would never restart the app.
    timer = threading.Timer(EXIT_SECONDS, os._exit, [code])
    timer.daemon = True
    timer.start()


def _import_app(module_name: str, name: str, hint: str) -> App:
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if not f"{module_name}.".startswith(f"{error.name}."):  # The module exists, but one of its imports fails.
            raise
        raise UsageError(f"cannot find the module '{module_name}'", hint) from None
    app = getattr(module, name, None)
    if not isinstance(app, App):
        found = [f"{module_name}:{key}" for key, value in vars(module).items() if isinstance(value, App)]
        hint = f"try {' or '.join(found)}" if found else f'add `{name} = covey.App("NAME")` to it'
        raise UsageError(f"the module '{module_name}' has no app called '{name}'", hint)
    return app
