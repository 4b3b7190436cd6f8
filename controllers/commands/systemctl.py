"""Runs `systemctl` for the built-in controllers."""

from collections.abc import Mapping

from covey.controllers.api.base import Failed

from . import subprocesses


def run_systemctl(
    verb: str, *arguments: str, env: Mapping[str, str], timeout: float, max_output: int = subprocesses.MAX_OUTPUT_BYTES
) -> str:
    """Run a command and return its output. Raises Failed or Cancelled."""
    command = ["systemctl", "--no-pager", "--no-ask-password", verb, *arguments]
    result = subprocesses.run_command(command, env=env, timeout=timeout, max_output=max_output)
    if result.code != 0:
        raise Failed(f"systemctl {verb}: {result.reason}")
    return result.output
