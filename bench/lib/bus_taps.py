"""Measure how much an attached tap reduces request throughput."""

import argparse
import statistics
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from lib.bus_systems import running_system, start_worker
from lib.rounds import Log

TAP_KINDS = ("none", "no match", "stuck")


def measure_taps(options: argparse.Namespace, log: Log) -> dict[str, Any]:
    """Measure pipelined requests without a tap, with one that matches nothing, and with one that is never read.

    The three alternate within each round on the same broker and client, so each ratio compares adjacent measurements.
    """
    rates: dict[str, list[float]] = {kind: [] for kind in TAP_KINDS}
    exact = True
    with running_system("covey", Path(options.directory) / "taps", options.uvloop) as (_, system), ExitStack() as stack:
        start_worker(stack, system.module, "service", system.options_for("service"))
        client = start_worker(stack, system.module, "client", system.options_for("client"))
        tapper = start_worker(stack, system.module, "tapper", system.options_for("tapper"))
        for number in range(options.rounds * 2):
            order = TAP_KINDS if number % 2 else TAP_KINDS[::-1]
            for kind in order:
                tapper.request(tap=kind)
                rate = client.request(do="pipelined", seconds=options.seconds / 2, in_flight=options.in_flight)["rate"]
                counters = tapper.request(tap="none")
                rates[kind].append(rate)
                if kind == "stuck":
                    accounted = counters["fetched"] + counters["dropped"] + counters["waiting"]
                    exact &= counters["matched"] == accounted and counters["passed"] == counters["matched"] > 0
            log(f"taps, round {number + 1}: " + ", ".join(f"{kind} {rates[kind][-1]:,.0f}" for kind in TAP_KINDS))
    ratios = {
        kind: [tapped / untapped for tapped, untapped in zip(rates[kind], rates["none"], strict=True)]
        for kind in TAP_KINDS
        if kind != "none"
    }
    titles = {"no match": "attached, matches nothing", "stuck": "attached, matches all, never read"}
    lines = [
        f"{titles[kind]:<36}{statistics.median(values):>6.3f} ({min(values):.2f}-{max(values):.2f})"
        for kind, values in ratios.items()
    ]
    lines.append(f"matched = fetched + dropped + waiting: {'always' if exact else 'VIOLATED'}")
    return {"rates": rates, "ratios": ratios, "exact": exact, "lines": lines}
