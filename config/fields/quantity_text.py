"""The spellings of durations and sizes, shared by files, the command line and the Python API.

Only forms with one meaning are parsed. `5M` could be minutes or months, and `512M` could be MB or MiB.
"""

import re
from datetime import timedelta
from functools import lru_cache
from typing import TYPE_CHECKING

from covey.errors import UsageError

if TYPE_CHECKING:
    from fractions import Fraction

DurationLike = float | timedelta | str
"""A duration as a program gives it: seconds, a `timedelta`, or a text such as "30s"."""

MAX_QUANTITY_LENGTH = 40
"""Characters in a duration or size."""

NUMBER = r"(?:[0-9]{1,18}(?:\.[0-9]+)?|\.[0-9]+)"
TIME_UNITS = {
    word: round(seconds * 1e6)
    for seconds, words in (
        (0.000001, "us usec µs μs"),
        (0.001, "ms msec msecs millis millisecond milliseconds"),
        (1, "s sec secs second seconds"),
        (60, "m min mins minute minutes"),
        (3600, "h hr hrs hour hours"),
        (86400, "d day days"),
        (604800, "w week weeks"),
    )
    for word in words.split()
}
"""The microseconds of each unit."""

SIZE_UNITS = dict.fromkeys(("b", "byte", "bytes"), 1) | {
    letter + suffix: base**power
    for power, letter in enumerate("kmgt", 1)
    for suffix, base in (("b", 1000), ("ib", 1024), ("i", 1024))
}

_TERM = re.compile(rf"({NUMBER})\s*([^\W\d_]+)\s*")


def to_seconds(duration: DurationLike) -> float:
    """Return the seconds of a `timedelta` or of a text such as "30s"; raises UsageError for an invalid text.

    Any other value is returned unchanged, so the caller still has to check its type and range.
    """
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if not isinstance(duration, str):
        return duration
    if (seconds := parse_seconds(duration)) is None:
        raise UsageError(f"{duration!r} is not a duration", 'write it like "30s" or "5m"')
    return seconds


@lru_cache(maxsize=256)
def parse_seconds(text: str) -> float | None:
    """Parse `30s`, `30 s`, `5min` or `1h30m`, whose units must get smaller. Return None for anything else."""
    terms = _split_terms(text)
    units = [TIME_UNITS[word.lower()] for _, word in terms if word != "M" and word.lower() in TIME_UNITS]
    if not terms or len(units) < len(terms) or units != sorted(set(units), reverse=True):
        return None
    microseconds = sum(number * unit for (number, _), unit in zip(terms, units, strict=True))
    return round(float(microseconds / 1_000_000), 9)


def parse_bytes(text: str) -> Fraction | None:
    """Parse `10MiB`, `512Mi` or `1.5 GB`, which need not be a whole number of bytes. Return None for anything else."""
    terms = _split_terms(text)
    if len(terms) != 1 or terms[0][1].lower() not in SIZE_UNITS:
        return None
    return terms[0][0] * SIZE_UNITS[terms[0][1].lower()]


def _split_terms(text: str) -> list[tuple[Fraction, str]]:
    from fractions import Fraction  # Imported late, so that commands start faster.

    if len(text) > MAX_QUANTITY_LENGTH or _TERM.sub("", text.strip()):
        return []
    return [(Fraction(number), word) for number, word in _TERM.findall(text)]
