"""The output of a Nagios plugin, as the Monitoring Plugins Development Guidelines describe it."""

import re

from .conversion import QUANTITY

STATUS_NAMES = ("OK", "WARNING", "CRITICAL", "UNKNOWN")
"""The meaning of the exit codes 0 to 3."""

MAX_TEXT_LENGTH = 64 * 1024
"""The text is truncated to this many characters."""

_PERFDATA = re.compile(r"(?<!\S)(?:'((?:[^']|'')++)'|([^\s=]++))=([^\s;]*+)\S*")
"""'label'=value, followed by the thresholds and the range, which are ignored."""

_UNITS = {"KB": "KiB", "MB": "MiB", "GB": "GiB", "TB": "TiB", "c": "", "µs": "us"}
"""Plugins use KB for 1024 bytes, and `c` for a unitless counter."""


def parse(output: str) -> tuple[str, dict[str, str | None]]:
    """Return the text and the performance data by label, with normalized units. An undetermined value is None."""
    first, _, rest = output.partition("\n")
    summary, _, data = first.partition("|")
    details, _, more_data = rest.partition("|")  # All later lines are performance data.
    text = "\n".join(line.strip() for line in f"{summary}\n{details}"[:MAX_TEXT_LENGTH].splitlines())
    values = {}
    for match in _PERFDATA.finditer(f"{data} {more_data}"):
        label = match[1].replace("''", "'") if match[1] else match[2]
        values[label] = _normalize_quantity(match[3].removesuffix(","))
    return text.strip(), values


def _normalize_quantity(raw: str) -> str | None:
    if not raw or raw.startswith("U"):
        return None
    match = QUANTITY.fullmatch(raw.replace(",", "."))
    if match is None:
        return raw
    number, unit = match[1], _UNITS.get(match[2], match[2])
    return f"{float(number) / 1000:.12g}us" if unit == "ns" else number + unit
