"""Statistics for comparative benchmarks: per-round ratios, their medians, and the background load of the host."""

import argparse
import os
import platform
import resource
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import zmq

Log = Callable[[str], None]


def progress_log(json_output: bool) -> Log:
    """Return a function that prints a line of progress, to standard error if standard output is for JSON."""
    return lambda line: print(line, file=sys.stderr if json_output else sys.stdout, flush=True)


def read_cpu_times() -> tuple[float, float]:
    """Return the CPU seconds used by the whole machine, and by this process and its exited children."""
    fields = Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:]
    ticks = [int(field) for field in fields]
    idle_ticks = ticks[3] + ticks[4]
    own = sum(
        used.ru_utime + used.ru_stime
        for used in map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    )
    return (sum(ticks[:8]) - idle_ticks) / os.sysconf("SC_CLK_TCK"), own


def background_load(since: tuple[float, float], seconds: float) -> float:
    """Return the fraction of all CPUs that other programs have used since a `read_cpu_times` reading."""
    machine, own = (now - then for now, then in zip(read_cpu_times(), since, strict=True))
    return max(0.0, machine - own) / seconds / (os.cpu_count() or 1)


def describe_machine() -> dict[str, Any]:
    """Return the machine's CPUs, library versions and load before the measurement."""
    since = read_cpu_times()
    time.sleep(1)
    return {
        "cpus": os.cpu_count(),
        "load": round(os.getloadavg()[0], 2),
        "busy": round(background_load(since, 1), 3),
        "python": platform.python_version(),
        "pyzmq": zmq.__version__,
        "libzmq": zmq.zmq_version(),
    }


def summarize(values: list[float]) -> dict[str, float]:
    """Return median, min and max."""
    return {"median": statistics.median(values), "min": min(values), "max": max(values)}


def grade(value: float, floor: float, goal: float) -> str:
    """Compare a result with the worst acceptable one and with the aim. Lower is better if the goal is lower."""
    sign = 1 if goal > floor else -1
    if sign * value >= sign * goal:
        return "goal met"
    return "floor met" if sign * value >= sign * floor else "FLOOR MISSED"


def ratios_to(row: dict[str, list[dict[str, float]]], figure: str, baseline: str) -> dict[str, dict[str, float]]:
    """Return each system's figure as a multiple of the baseline's, compared round by round."""
    return {
        name: summarize(
            [
                result[figure] / baseline_result[figure]
                for result, baseline_result in zip(rounds, row[baseline], strict=True)
            ]
        )
        for name, rounds in row.items()
        if name != baseline
    }


def format_machine(report: dict[str, Any], details: str) -> list[str]:
    """Return the lines that describe the machine and warn if it was busy."""
    machine = report["machine"]
    lines = [
        "",
        f"{machine['cpus']} CPUs, load {machine['load']} and {machine['busy']:.0%} busy at the start; "
        f"median background CPU {report['others']:.0%}; Python {machine['python']}, {details}",
    ]
    if not report["quiet"]:
        lines.append("warning: the host was busy; use only the ratios, and note their spread")
    return lines


def name_list_parser(allowed: Sequence[str]) -> Any:
    """Return an argparse type for a comma-separated subset of `allowed`."""

    def parse(text: str) -> list[str]:
        names = text.split(",")
        for name in names:
            if name not in allowed:
                raise argparse.ArgumentTypeError(f"'{name}' is not one of {', '.join(allowed)}")
        return [name for name in allowed if name in names]

    return parse
