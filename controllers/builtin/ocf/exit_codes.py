"""The meaning of an OCF agent's exit codes."""

from typing import Any

from covey.config.secrets.known_secrets import scrub
from covey.controllers.commands.subprocesses import CommandResult

NOT_INSTALLED = 5
NOT_CONFIGURED = 6

REASON_PREFIX = "ocf-exit-reason:"
"""Marks the line of stderr in which an agent explains a failure."""

_STATES = {0: "running", 7: "stopped", 8: "promoted", 190: "running", 191: "promoted"}
_DEGRADED = (190, 191)
_ALSO_SUCCESS = {"start": (190,), "demote": (190,), "promote": (191,), "reload": _DEGRADED, "reload-agent": _DEGRADED}
"""Codes by which an action reports that the resource is in the requested state, although degraded."""

_STOPPED_CODES = {"monitor": 7, "stop": 0}

_MEANINGS = {
    2: "invalid parameter for this host",
    3: "not implemented",
    4: "insufficient privilege",
    NOT_INSTALLED: "not installed",
    NOT_CONFIGURED: "not configured",
    7: "not running",
    8: "promoted",
    9: "failed while promoted",
    190: "degraded",
    191: "degraded while promoted",
}


def status_attributes(result: CommandResult) -> dict[str, Any]:
    """Return the dynamic attributes that the result of `monitor` implies."""
    if result.code not in _STATES:
        return failure_attributes(format_exit_reason(result), result.code)
    degraded = result.code in _DEGRADED
    reason = format_exit_reason(result) if degraded else None
    return {"State": _STATES[result.code], "ExitCode": result.code, "Degraded": degraded, "Reason": reason}


def failure_attributes(reason: str, code: int | None = None) -> dict[str, Any]:
    """Return the dynamic attributes of a failed resource."""
    return {"State": "failed", "ExitCode": code, "Degraded": False, "Reason": reason}


def succeeded(action: str, code: int) -> bool:
    """Whether an action reached its goal."""
    return code == 0 or code in _ALSO_SUCCESS.get(action, ())


def reports_stop(action: str, code: int) -> bool:
    """Return whether the exit code of an agent's action means that the resource is stopped."""
    return code == _STOPPED_CODES.get(action)


def format_exit_reason(result: CommandResult) -> str:
    """Return the exit status with the last reason that the agent gave, or else its first line of errors."""
    status = f"terminated by signal {-result.code}" if result.code < 0 else f"exit code {result.code}"
    status += f" ({_MEANINGS[result.code]})" if result.code in _MEANINGS else ""
    lines = [line.strip() for line in scrub(result.errors).splitlines() if line.strip()]
    stated_reasons = [line.partition(REASON_PREFIX)[2].strip() for line in reversed(lines) if REASON_PREFIX in line]
    return f"{status}: {(stated_reasons or lines)[0][:200]}" if lines else status
