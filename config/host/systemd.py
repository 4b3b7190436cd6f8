"""Runs `systemctl` for covey itself. Controllers use `controllers/commands/systemctl.py`, which is cancellable."""

from __future__ import annotations

import subprocess

from ...errors import Failed


def systemctl(verb: str, *arguments: str, timeout: float | None = None) -> str:
    """Run a command and return its output. Blocks, and raises Failed."""
    command = ["systemctl", verb, "--no-ask-password", *arguments]
    try:
        result = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=timeout, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failed(str(error)) from None
    if result.returncode:
        raise Failed(" ".join(result.stderr.split()) or f"systemctl exited with {result.returncode}")
    return result.stdout


def show_unit(unit: str, properties: str, timeout: float | None = None) -> dict[str, str] | None:
    """Return the comma-separated properties, or None if systemd does not respond. Blocks."""
    try:
        output = systemctl("show", f"--property={properties}", "--", unit, timeout=timeout)
    except Failed:
        return None
    omitted = dict.fromkeys(properties.split(","), "unknown")  # systemctl omits a property that it cannot read.
    return omitted | dict(line.partition("=")[::2] for line in output.splitlines())
