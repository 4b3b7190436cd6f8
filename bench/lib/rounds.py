"""Statistics for comparative benchmarks: per-round ratios, their medians, and the background load of the host."""

from __future__ import annotations

import argparse
import os
import platform
import resource
import statistics
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import zmq


def busy() -> tuple[float, float]:
    """Return the CPU seconds that the machine has worked, and those that this process and its ended children have."""
    fields = Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:]
    ticks = [int(field) for field in fields]
    idle_ticks = ticks[3] + ticks[4]
    own = sum(
        used.ru_utime + used.ru_stime
        for used in map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    )
    return (sum(ticks[:8]) - idle_ticks) / os.sysconf("SC_CLK_TCK"), own


def others(since: tuple[float, float], seconds: float) -> float:
    """Return what part of all CPUs others than the bench used since then."""
    machine, own = (now - then for now, then in zip(busy(), since, strict=True))
    return max(0.0, machine - own) / seconds / (os.cpu_count() or 1)


def look_around() -> dict[str, Any]:
    """Return what the machine is, and how much it works before anything is measured."""
    since = busy()
    time.sleep(1)
    return {
        "cpus": os.cpu_count(),
        "load": round(os.getloadavg()[0], 2),
        "busy": round(others(since, 1), 3),
        "python": platform.python_version(),
        "pyzmq": zmq.__version__,
        "libzmq": zmq.zmq_version(),
    }


def spread(values: list[float]) -> dict[str, float]:
    """Return median, min and max."""
    return {"median": statistics.median(values), "min": min(values), "max": max(values)}


def ratios(row: dict[str, list[dict[str, float]]], figure: str, against: str) -> dict[str, dict[str, float]]:
    """Return each system's figure as a multiple of another's, taken round by round."""
    return {
        name: spread([one[figure] / other[figure] for one, other in zip(rounds, row[against], strict=True)])
        for name, rounds in row.items()
        if name != against
    }


def machine_text(found: dict[str, Any], more: str) -> list[str]:
    """Return the lines that say what the machine is and whether the figures can be believed."""
    machine = found["machine"]
    lines = [
        "",
        f"{machine['cpus']} CPUs, load {machine['load']} and {machine['busy']:.0%} busy at the start; "
        f"median background CPU {found['others']:.0%}; Python {machine['python']}, {more}",
    ]
    if not found["quiet"]:
        lines.append("warning: the host was busy; use only the ratios, and note their spread")
    return lines


def listed(allowed: Sequence[str]) -> Any:
    """Return a reader of comma-separated names."""

    def read(words: str) -> list[str]:
        names = words.split(",")
        for name in names:
            if name not in allowed:
                raise argparse.ArgumentTypeError(f"'{name}' is not one of {', '.join(allowed)}")
        return [name for name in allowed if name in names]

    return read
