"""What a measurement costs all the processes that take part in it: CPU time and context switches per request.

Both are steadier than wall time on a busy host, because neither counts the time that a thread waits for a CPU.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

COST_TITLES = {"cpu": "CPU µs", "switches": "switches", "preemptions": "preempted"}
"""The figures of `Usage.per_request`, with their column titles."""

COST_HEADER = "".join(f"{title:>11}" for title in COST_TITLES.values())


class Usage(NamedTuple):
    """What threads have used, as the scheduler counts it."""

    cpu_seconds: float = 0.0
    switches: int = 0  # Voluntary context switches: a thread waited for input, a lock or the disk.
    preemptions: int = 0  # Involuntary context switches, which depend on the host's load.

    def per_request(self, requests: float) -> dict[str, float]:
        """Return the figures of `COST_TITLES` for each of `requests` requests."""
        return {
            "cpu": self.cpu_seconds / requests * 1e6,
            "switches": self.switches / requests,
            "preemptions": self.preemptions / requests,
        }


class CostMeter:
    """Counts what all threads of some processes use from its creation. A thread that exits meanwhile is left out."""

    def __init__(self, pids: Iterable[int]) -> None:
        self._pids = set(pids)
        self._at_start = self._read_threads()

    def read(self) -> Usage:
        """Return the total since the start."""
        cpu_seconds, switches, preemptions = 0.0, 0, 0
        for thread, now in self._read_threads().items():
            then = self._at_start.get(thread, Usage())
            cpu_seconds += now.cpu_seconds - then.cpu_seconds
            switches += now.switches - then.switches
            preemptions += now.preemptions - then.preemptions
        return Usage(cpu_seconds, switches, preemptions)

    def _read_threads(self) -> dict[Path, Usage]:
        threads = {}
        for pid in self._pids:
            for thread in Path(f"/proc/{pid}/task").glob("*"):
                with suppress(FileNotFoundError, ProcessLookupError):
                    threads[thread] = _read_thread(thread)
        return threads


def _read_thread(thread: Path) -> Usage:
    nanoseconds = int((thread / "schedstat").read_text().split()[0])
    status = dict(line.split(":", 1) for line in (thread / "status").read_text().splitlines())
    return Usage(nanoseconds / 1e9, int(status["voluntary_ctxt_switches"]), int(status["nonvoluntary_ctxt_switches"]))


def format_costs(summaries: Mapping[str, Any]) -> str:
    """Return the columns below `COST_HEADER`, from the result of `summarize` for each figure, or else blanks."""
    if "cpu" not in summaries:
        return " " * len(COST_HEADER)
    cpu, switches, preemptions = (summaries[figure]["median"] for figure in COST_TITLES)
    return f"{cpu:>11,.1f}{switches:>11,.2f}{preemptions:>11,.2f}"
