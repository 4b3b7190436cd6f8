"""Measure how much an attached tap reduces request throughput."""

from __future__ import annotations

import argparse
import statistics
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from lib.bus_systems import running, started

KINDS = ("none", "no match", "stuck")


def taps(said: argparse.Namespace, note: Any) -> dict[str, Any]:
    """Measure pipelined requests without a tap, with one that matches nothing, and with one that nobody reads.

    One broker, one client: the three take turns within a round, so their ratio is of neighbours in time.
    """
    rates: dict[str, list[float]] = {kind: [] for kind in KINDS}
    exact = True
    with running("covey", Path(said.folder) / "taps", said.uvloop) as (_, system), ExitStack() as stack:
        started(stack, system.script, "service", system.said("service"))
        client = started(stack, system.script, "client", system.said("client"))
        tapper = started(stack, system.script, "tapper", system.said("tapper"))
        for number in range(said.rounds * 2):
            order = KINDS if number % 2 else KINDS[::-1]
            for kind in order:
                tapper.ask(tap=kind)
                rate = client.ask(do="pipelined", seconds=said.seconds / 2, in_flight=said.in_flight)["rate"]
                counters = tapper.ask(tap="none")
                rates[kind].append(rate)
                if kind == "stuck":
                    kept = counters["fetched"] + counters["dropped"] + counters["waiting"]
                    exact &= counters["matched"] == kept and counters["passed"] == counters["matched"] > 0
            note(f"taps, round {number + 1}: " + ", ".join(f"{kind} {rates[kind][-1]:,.0f}" for kind in KINDS))
    ratio = {
        kind: [one / none for one, none in zip(rates[kind], rates["none"], strict=True)]
        for kind in KINDS
        if kind != "none"
    }
    words = {"no match": "attached, matches nothing", "stuck": "attached, matches all, never read"}
    lines = [
        f"{words[kind]:<36}{statistics.median(values):>6.3f} ({min(values):.2f}-{max(values):.2f})"
        for kind, values in ratio.items()
    ]
    lines.append(f"matched = fetched + dropped + waiting: {'always' if exact else 'VIOLATED'}")
    return {"rates": rates, "ratios": ratio, "exact": exact, "lines": lines}
