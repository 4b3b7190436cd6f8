"""`covey run`: imports an app, sets up its log, and runs it."""

import importlib
import logging
import os
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.options import settings
from covey.errors import CoveyError, UsageError

if TYPE_CHECKING:
    from covey.apps.app import App

log = logging.getLogger(__name__)

EXIT_SECONDS = 15.0
"""How long the exit hooks and the threads of an app that has failed may take."""


@standalone_command("run", examples=["covey run shop:app", "covey run shop:app --reload"])
@click.argument("target", metavar="MODULE:NAME")
@click.option("--reload", is_flag=True, help="Restart the app when a source file in the working directory changes.")
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    default="info",
    help="The lowest level to log (default: info).",
)
@click.option("--log-format", type=click.Choice(["text", "json"]), default="text", help="As a node's `log.format`.")
def command(target: str, reload: bool, log_level: str, log_format: str) -> int:
    """Run an app until SIGTERM or Ctrl-C.

    Imports MODULE from the working directory, and runs its `covey.App` called NAME. Waits for the node, tells systemd
    when the app is ready, and logs to standard error as a node does. A signal lets the running handlers finish, and a
    second one cancels them. Exits with an error if the app can no longer work.
    """
    module_name, _, name = target.partition(":")
    if not (all(part.isidentifier() for part in module_name.split(".")) and name.isidentifier()):
        raise UsageError(f"'{target}' is not MODULE:NAME", "for `app` in shop.py, write shop:app")
    cluster = settings().cluster
    if settings().state:  # The app's own connections must reach the same node.
        os.environ["COVEY_STATE"] = str(settings().state_directory.absolute())
    _set_up_log(module_name, log_level, log_format)
    if reload:
        from .reloader import run_with_reload

        options = ["--log-level", log_level, "--log-format", log_format, *(["--cluster", cluster] if cluster else [])]
        run_with_reload(["run", target, *options])
        return 0
    from covey.controllers.commands.orphans import kill_descendants_at_exit
    from covey.plugins import log_handlers

    try:
        try:
            app = _import_app(module_name, name)
        finally:
            if log_format == "json":  # A handler that prints would make each line a warning of the logger `stderr`.
                log_handlers.restore()
        with suppress(OSError):  # A container may have no shell.
            kill_descendants_at_exit(owns_group=False)
        app.run(cluster=cluster)
    except CoveyError as error:
        _prepare_failure(error.exit_code)
        if log_format == "text":
            raise
        log.error("error[%s]: %s", error.code, error)
        return error.exit_code
    except Exception:  # This is the app's error, so it gets a traceback and is not reported as a bug in covey.
        _prepare_failure(CoveyError.exit_code)
        log.exception("%s has failed", target)
        return CoveyError.exit_code
    return 0


def _prepare_failure(code: int) -> None:
    from covey.apps.process import enable_loggers

    enable_loggers()  # The import or the lifespan may have failed after it has configured logging.
    # Python waits for the app's own threads at its exit. If one hangs, systemd would never restart the app.
    timer = threading.Timer(EXIT_SECONDS, os._exit, [code])
    timer.daemon = True
    timer.start()


def _set_up_log(process: str, level: str, log_format: str) -> None:
    from covey.components.daemon.process import console
    from covey.plugins import log_handlers

    log_handlers.set_node_level(level)
    log_handlers.log_thread_exceptions()
    if log_format == "json":
        console.switch_to_json(process)
    else:
        log_handlers.install(console.ConsoleLog(process))


def _import_app(module_name: str, name: str) -> App:
    from covey.apps.app import App

    sys.path.insert(0, str(Path.cwd()))
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if not f"{module_name}.".startswith(f"{error.name}."):  # The module exists, but one of its imports fails.
            raise
        raise UsageError(f"cannot find the module '{module_name}'", "run this in the app's directory") from None
    app = getattr(module, name, None)
    if not isinstance(app, App):
        found = [f"{module_name}:{key}" for key, value in vars(module).items() if isinstance(value, App)]
        hint = f"try {' or '.join(found)}" if found else f'add `{name} = covey.App("NAME")` to it'
        raise UsageError(f"the module '{module_name}' has no app called '{name}'", hint)
    return app
