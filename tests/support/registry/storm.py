"""A minute of random faults on a simulated registry under load, followed by recovery and a check of the history.

`PYTHONPATH=tests python -m support.registry.storm FIRST END` runs the seeds FIRST to END - 1.
"""

import dataclasses
import itertools
import multiprocessing
import os
import sys
import time
from collections import Counter
from random import Random
from typing import Any

from covey.bus.machine import Message
from covey.bus.sim.line import Line
from covey.bus.sim.linearizability import NotLinearizable
from covey.bus.sim.simulation import Link
from covey.bus.transport.priorities import is_urgent

from support.registry.cluster import CLIENT_NODES, SETTINGS, RegistryCluster, with_tiny_slices
from support.registry.nemesis import PROFILES, RegistryNemesis

DURATION_SECONDS = 60.0
PROFILE_NAMES = sorted(PROFILES)


def run_simulation(
    seed: int, seconds: float = DURATION_SECONDS, rate: float = 16.0, **machines: Any
) -> RegistryCluster:
    """Run the cluster and the faults that a seed selects, and return the cluster after all checks have passed.

    `machines` are passed to `RegistryCluster`, for mutants.
    """
    start = time.process_time()
    random = Random(f"storm {seed}")
    profile = PROFILE_NAMES[seed % len(PROFILE_NAMES)]
    resizing = random.random() < 0.25
    size = 1 if resizing else random.choice([1, 2, 3, 3, 3, 3, 4, 5, 5])
    spares = 4 if resizing else random.choice([0, 0, 1]) if size < 5 else 0
    link = random.choice(
        [Link(), Link(loss=0.02, duplicate=0.02, reorder=0.05), Link(low=0.001, high=0.02, reorder=0.2)]
    )
    settings = SETTINGS if random.random() < 0.7 else _stress_settings(random)
    if seed % 3 == 1:
        settings = with_tiny_slices(settings)
    generation, old = (1, [3]) if size == 3 and random.random() < 0.15 else (0, [])
    cluster = RegistryCluster(
        seed, size, spares, link=link, settings=settings, generation=generation, old=old, **machines
    )
    if seed % 5 == 2:
        _slow_down_links(cluster, link, is_paced=seed % 2 == 0)
    clients = random.sample(
        [*cluster.server_nodes, *CLIENT_NODES, CLIENT_NODES[0], CLIENT_NODES[1]], min(4, len(cluster.server_nodes) + 2)
    )
    for node in clients:
        cluster.clients.start(node, rate / len(clients) * 1.5)
    for prefix in ("/app/", "/app/b", "/"):
        cluster.clients.watch(prefix, [*cluster.server_nodes, *CLIENT_NODES])
    cluster.wait_writable(20.0)
    nemesis = RegistryNemesis(
        cluster, PROFILES[profile], seconds, random.choice([0.7, 1.5, 3.0]), random.choice([1.0, 3.0, 8.0])
    )
    if resizing:
        nemesis.resize_through([3, 5, 3, 1, 2, 4, 3], random.choice([1.0, 3.0]))
    cluster.world.run(seconds)
    cluster.finish()
    counts = cluster.checker.counts
    counts.update({f"fault: {kind}": count for kind, count in nemesis.injected.items()})
    counts["faults"] += nemesis.injected.total()
    counts["operations"] += len(cluster.clients.calls)
    counts["operations of unknown outcome"] += sum(call.unknown for call in cluster.clients.calls)
    counts["operations that needed a retry"] += sum(call.attempts > 1 for call in cluster.clients.calls)
    counts["entries committed"] += cluster.model.last_index
    counts["entries of several transactions"] += cluster.model.entry_counts.get("BatchedTransactions", 0)
    counts["messages lost"] += cluster.world.counts["lost"]
    counts["steps checked"] += cluster.world.steps
    counts["simulated seconds"] += round(cluster.world.now)
    counts["processor milliseconds"] += round((time.process_time() - start) * 1000)
    counts[f"profile: {profile}"] += 1
    counts[f"runs with {size} servers" if not resizing else "runs that resize from 1 to 5 servers"] += 1
    return cluster


def _slow_down_links(cluster: RegistryCluster, link: Link, is_paced: bool) -> None:
    """Give the links between the servers a rate at which a few messages make a queue."""

    def overtakes(message: Message) -> bool:
        return is_paced and is_urgent(f"registry.message.{message.topic_label}")

    for source, target in itertools.permutations(cluster.server_nodes, 2):
        cluster.world.set_link(source, target, dataclasses.replace(link, line=Line(30_000, overtakes)))


def _stress_settings(random: Random) -> Any:
    """Return settings that make rare events common: evicted outcomes, tiny messages and frequent snapshots."""
    from msgspec.structs import replace

    return replace(
        SETTINGS,
        max_request_ids=random.choice([60, 400]),
        snapshot_interval_bytes=random.choice([1500, 6000]),
        append_bytes=random.choice([150, 700]),
        snapshot_chunk_bytes=random.choice([300, 4000]),
        max_history_revisions=random.choice([15, 150]),
        min_window_bytes=random.choice([100, SETTINGS.min_window_bytes]),
    )


EXPECTED_EVENTS = (
    "changes of primary",
    "leaderships ended",
    "snapshots installed",
    "replicas rebuilt",
    "damage recorded",
    "logs truncated",
    "votes refused",
    "pre-votes refused",
    "reads redirected",
    "writes with an unknown outcome",
    "appends rejected",
    "full disks",
    "membership changes",
    "learners promoted",
    "transfer elections",
    "committed without the primary's disk",
    "entries of several transactions",
    "answered registry.request_expired",
    "watches compacted",
    "operations of unknown outcome",
    "leaders elected with a backlog",
    "leaderships ended with a backlog",
    "restarts with a backlog",
    "snapshots overtaken by entries",
)
"""The events that a set of runs must reach, or it has tested too little."""

SEEDS_FOR_ALL_EVENTS = 200
"""A smaller set, such as one seed that is repeated, need not reach them all."""


def _run_seed(seed: int) -> tuple[int, dict[str, int], str]:
    try:
        return seed, dict(run_simulation(seed).checker.counts), ""
    except AssertionError as failure:
        return seed, {}, f"seed {seed}: {failure}"
    except NotLinearizable as failure:
        return seed, {}, f"seed {seed}: {failure}"


def format_report(total: Counter[str], seeds: int) -> str:
    """Return the counts as text."""
    speed = total["simulated seconds"] / max(total.pop("processor milliseconds") / 1000, 0.001)
    lines = [f"{seeds} runs, {total['simulated seconds'] / 3600:.1f} simulated hours, {total['faults']} faults"]
    lines += [f"{speed:.1f} simulated seconds per CPU second"]
    lines += [f"{count:>12}  {event_name}" for event_name, count in sorted(total.items())]
    missing = [event_name for event_name in EXPECTED_EVENTS if not total[event_name]]
    lines += [f"never: {', '.join(missing)}" if missing else "every expected event occurred"]
    return "\n".join(lines)


def main() -> int:
    first, last = int(sys.argv[1]), int(sys.argv[2])
    workers = int(os.environ.get("COVEY_SIM_WORKERS", os.cpu_count() or 1))
    total: Counter[str] = Counter()
    failures = 0
    with multiprocessing.Pool(workers) as pool:
        for _, counts, failure in pool.imap_unordered(_run_seed, range(first, last)):
            total.update(counts)
            if failure:
                failures += 1
                print(failure, flush=True)
    print(f"seeds {first} to {last - 1}, {failures} failures\n{format_report(total, last - first - failures)}")
    reached_all_events = all(total[event_name] for event_name in EXPECTED_EVENTS)
    has_tested_too_little = last - first >= SEEDS_FOR_ALL_EVENTS and not reached_all_events
    return int(failures > 0 or has_tested_too_little)


if __name__ == "__main__":
    sys.exit(main())
