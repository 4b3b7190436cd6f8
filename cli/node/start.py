"""`covey node start`: runs the daemon, and reports the problems of its start in the format of its log."""

import logging
import os
from pathlib import Path

from covey.bus.rpc.local_endpoint import resolve_state
from covey.cli.config.commands import load_with_warnings
from covey.cli.core.options import settings
from covey.cli.core.output import print_note
from covey.components.daemon.process import console, supervisor
from covey.config.loading.findings import render_findings
from covey.config.log import asks_for_json_log
from covey.config.state_location import SYSTEM_STATE_DIR, default_state_dir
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
    settings().refuse_other_state(file, config.node.state_dir)
    _warn_of_unused_variable(config.node.state_dir)
    return supervisor.run(config)


def _warn_of_unused_variable(state_dir: Path) -> None:
    """Warn if the node uses a default directory although COVEY_STATE names another.

    Only the node file places a node's data, so that a stray variable cannot start an installed node without it. If
    the file names a directory of its own, the variable is probably meant for another node, such as a lab's.
    """
    variable = os.environ.get("COVEY_STATE")
    if not variable or resolve_state(variable).resolve() == state_dir.resolve():
        return
    if state_dir not in (Path(SYSTEM_STATE_DIR), resolve_state(default_state_dir())):
        return
    message = f"the node uses {state_dir}, not COVEY_STATE; to change that, set `node.state_dir` in the node file"
    if console.is_json():
        log.warning("%s", message)
    else:
        print_note(f"warning: {message}", logging.WARNING)
