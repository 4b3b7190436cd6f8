"""Decides whether a measured quantity is level in the last third of its samples."""

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from statistics import median
from typing import NamedTuple

KIB = 1024
MIB = 1024 * KIB

TOLERANCES = {
    "memory": MIB,  # A third of a year has 2,920 hours, so this is 360 bytes for each hourly name.
    "descriptors": 7,  # A process can gain 7 descriptors and 3 threads in one step, long after its start.
    "threads": 3,
    "files": 0,
    "file bytes": 16 * KIB,
    "keys": 0,
    "value bytes": 4 * KIB,
    "series": 4,  # A method of covey may be called for the first time.
}
"""By how much a gauge of each kind may rise in the last third."""

MEMORY_TOLERANCES = {
    "covey:broker": 2 * MIB,
    "covey:controlle": 5 * MIB,
    "covey:registry": 5 * MIB,
    "covey:resources": 5 * MIB,
}
"""The tolerances of processes whose resident memory rises without a leak.

The allocator keeps most freed memory, so resident memory follows the highest use so far. These reasons come from
sampling the memory in use inside the processes, with glibc's `mallinfo2` and Python's allocator statistics:

- The registry needs up to 1.4 kB for each entry of the Raft log and for each change kept for watches. It keeps the
  changes of the last ten minutes, so it uses more whenever the test makes more writes per minute.
- The broker's retained events and its two tables of event counts hold 10,000 entries each, and fill only in the
  seventh month. After that, its memory in use varies by 2 MiB.
- The Resource Manager and the controllers grow in single steps of 2 to 4 MiB, which the allocator then holds unused.

Linux cuts the name of a process to 15 characters.
"""

MIN_SAMPLES = 6


class Gauge(NamedTuple):
    """One measured quantity. Its `place` is a process, a directory, a prefix of keys or a metric."""

    kind: str
    node: str
    place: str

    def __str__(self) -> str:
        return " ".join(filter(None, self))

    @property
    def tolerance(self) -> int:
        if self.kind == "memory" and self.place in MEMORY_TOLERANCES:
            return MEMORY_TOLERANCES[self.place]
        return TOLERANCES[self.kind]


Sample = Counter[Gauge]


def is_level(values: Sequence[int], tolerance: float) -> bool:
    """Return false if both the peaks and the troughs rise in the last third.

    A leak raises both. A burst raises only the peak, and the slope of a saw-tooth, such as a log between two
    compactions, raises only the trough. Peaks are compared with the middle third. Troughs are compared between the
    halves of the last third, because caches are still filling before it.
    """
    third = len(values) // 3
    middle = values[-2 * third : -third]
    last = values[-third:]
    peak_rise = max(last) - max(middle)
    trough_rise = min(last[third // 2 :]) - min(last[: third // 2])
    # A sample can miss the tip of a tooth by one step. A leak rises by many steps, so this does not hide it.
    step = median(abs(after - before) for before, after in pairwise(last))
    return peak_rise <= tolerance + step or trough_rise <= tolerance / 2 + step
