"""`covey run`: imports an app, sets up its log, and runs it."""

import os
import sys
from pathlib import Path

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.options import settings
from covey.errors import UsageError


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
    from .runner import run_app

    sys.path.insert(0, str(Path.cwd()))
    return run_app(target, cluster, is_json=log_format == "json", hint="run this in the app's directory")


def _set_up_log(process: str, level: str, log_format: str) -> None:
    from covey.components.daemon.process import console
    from covey.plugins import log_handlers

    log_handlers.set_node_level(level)
    log_handlers.log_thread_exceptions()
    if log_format == "json":
        console.switch_to_json(process)
    else:
        log_handlers.install(console.ConsoleLog(process))
