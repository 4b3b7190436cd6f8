"""The output of a Nagios plugin, as the Monitoring Plugins Development Guidelines describe it."""

from __future__ import annotations

import re

from .conversion import QUANTITY

STATUS = ("OK", "WARNING", "CRITICAL", "UNKNOWN")
"""The meaning of the exit codes 0 to 3."""

LONGEST_TEXT = 64 * 1024
"""Characters of the text that are kept."""

_PERFDATA = re.compile(r"(?<!\S)(?:'((?:[^']|'')++)'|([^\s=]++))=([^\s;]*+)\S*")
"""'label'=value, followed by the thresholds and the range, which are ignored."""

_UNITS = {"KB": "KiB", "MB": "MiB", "GB": "GiB", "TB": "TiB", "c": "", "µs": "us"}
"""Plugins use KB for 1024 bytes, and `c` for a unitless counter."""


def parse(printed: str) -> tuple[str, dict[str, str | None]]:
    """Return the text and the performance data by label, with normalized units. An undetermined value is None."""
    first, _, rest = printed.partition("\n")
    summary, _, data = first.partition("|")
    details, _, more_data = rest.partition("|")  # all later lines are performance data
    text = "\n".join(line.strip() for line in f"{summary}\n{details}"[:LONGEST_TEXT].splitlines())
    found = {}
    for match in _PERFDATA.finditer(f"{data} {more_data}"):
        label = match[1].replace("''", "'") if match[1] else match[2]
        found[label] = _quantity(match[3].removesuffix(","))
    return text.strip(), found


def _quantity(written: str) -> str | None:
    if not written or written.startswith("U"):
        return None
    match = QUANTITY.fullmatch(written.replace(",", "."))
    if match is None:
        return written
    number, unit = match[1], _UNITS.get(match[2], match[2])
    return f"{float(number) / 1000:.12g}us" if unit == "ns" else number + unit
