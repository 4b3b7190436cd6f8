"""Reads the properties of a systemd unit. The controller `service` runs the commands that change units."""

from __future__ import annotations

import subprocess


def show_unit(unit: str, properties: str, timeout: float | None = None) -> dict[str, str] | None:
    """Return the comma-separated properties, or None if systemd does not respond. Blocks."""
    command = ["systemctl", "show", f"--property={properties}", "--", unit]
    try:
        output = subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL, timeout=timeout)
    except (OSError, subprocess.SubprocessError):
        return None
    omitted = dict.fromkeys(properties.split(","), "unknown")  # systemctl omits a property that it cannot read.
    return omitted | dict(line.partition("=")[::2] for line in output.splitlines())
