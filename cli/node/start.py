"""`covey node start`: runs the daemon, and reports the problems of its start in the format of its log."""

from __future__ import annotations

import logging

from ...components.daemon.process import console, supervisor
from ...config.loading.findings import render_findings
from ...config.log import asks_for_json_log
from ...errors import CoveyError, InternalError, KeyMode
from ...plugins import log_handlers
from ..config.commands import load_with_warnings
from ..core.options import settings
from ..core.output import print_note

log = logging.getLogger(__name__)


def run_daemon(file: str) -> int:
    """Run a node from its file, and return the exit code."""
    # This precedes the validation, which can fail and which imports plugins.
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
    config, warnings = load_with_warnings(file)
    warnings = [warning for warning in warnings if warning.code != KeyMode.code]  # `repair_modes` warns of this.
    log_handlers.set_node_level(config.log.level)
    if config.log.format == "json":
        console.switch_to_json()  # `run_daemon` could not look ahead in a file that is a pipe.
        for warning in warnings:
            log.warning("%s", render_findings([warning]))
    elif warnings and config.log.level != "error":
        print_note(render_findings(warnings), logging.WARNING)
    return supervisor.run(config)
