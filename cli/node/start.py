"""`covey node start`: runs the daemon, and reports the problems of its start in the format of its log."""

import logging

from covey.cli.config.commands import load_with_warnings
from covey.cli.core.options import settings
from covey.cli.core.output import print_note
from covey.components.daemon.process import console, supervisor
from covey.config.loading.findings import render_findings
from covey.config.log import asks_for_json_log
from covey.errors import CoveyError, InternalError, KeyMode
from covey.plugins import log_handlers

log = logging.getLogger(__name__)


def run_daemon(file: str) -> int:
    """Run a node from its file, and return the exit code. If the log is JSON, log an error instead of raising it."""
    # Switch before the file is validated, so that its errors and the output of imported plugins are JSON too.
    if asks_for_json_log(file):
        console.switch_to_json()
    try:
        return _load_and_run(file)
    except Exception as error:
        if not console.is_json() or settings().output == "json":  # With `-o json`, errors go to standard output.
            raise
        if isinstance(error, CoveyError):
            log.error("error[%s]: %s", error.code, error)
            return error.exit_code
        log.exception("the node has failed: %s", error)
        return CoveyError.exit_code if isinstance(error, OSError) else InternalError.exit_code


def _load_and_run(file: str) -> int:
    """Load the node file, report its warnings in the log's format, and run the daemon until it stops."""
    config, warnings = load_with_warnings(file)
    # Omit the warning about the key file's permissions, since the daemon gives its own in `repair_modes`.
    warnings = [warning for warning in warnings if warning.code != KeyMode.code]
    log_handlers.set_node_level(config.log.level)
    if config.log.format == "json":
        console.switch_to_json()  # `run_daemon` has not switched if the file is a pipe, which can be read only once.
        for warning in warnings:
            log.warning("%s", render_findings([warning]))
    elif warnings and config.log.level != "error":
        print_note(render_findings(warnings), logging.WARNING)
    return supervisor.run(config)
