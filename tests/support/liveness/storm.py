"""Random faults on a simulated cluster, followed by convergence. Also a program that searches for failing seeds.

`cluster.py` checks the chain of views at every step. At the end, all nodes must agree, and a fault must explain every
removal.

PYTHONPATH=tests python -m support.liveness.storm FIRST LAST            minutes, clusters of three to seven nodes
PYTHONPATH=tests python -m support.liveness.storm FIRST LAST 10 [3600]  that many nodes, that many seconds
"""

import re
import sys
import time
from collections import Counter
from typing import Any

from covey.bus.sim.nemesis import ALL, FIREWALL, Nemesis
from covey.bus.sim.simulation import Link, World
from covey.components.liveness.machine import LivenessMachine

from support.liveness.cluster import Cluster

FAULT_SECONDS = 60.0
FAULT_EFFECT_SECONDS = 25.0  # How long a fault can explain a removal.
CONVERGENCE_SECONDS = 30.0  # The time allowed after the last fault (INV-31).


def storm(seed: int, machine: type[LivenessMachine] = LivenessMachine, **nemesis: Any) -> Cluster:
    """Derive a cluster and its faults from the seed, run them, and return the converged cluster."""
    n = (3, 5, 7, 4)[seed % 4]
    servers = () if seed % 2 else (1, 2, 3)
    link = Link(loss=0.02 * (seed % 3 == 0), duplicate=0.02, reorder=0.05)
    cluster = Cluster(seed, n, servers=servers, link=link, machine=machine, networks=2 * (seed % 4 == 1))
    cluster.converge(10)
    Nemesis(cluster.world, FAULT_SECONDS, **nemesis)
    cluster.world.run(FAULT_SECONDS + 0.001)
    cluster.converge(CONVERGENCE_SECONDS)
    check_no_healthy_node_removed(cluster)
    return cluster


def long_storm(seed: int, n: int, seconds: float = 3600.0) -> Cluster:
    """Like `storm`, on two networks and with failures of single adapters and liveness processes too."""
    servers = () if seed % 2 else (1, 2, 3, 4, 5)[: 3 + seed % 4]
    link = Link(loss=0.01 * (seed % 3 == 0), duplicate=0.02, reorder=0.05)
    cluster = Cluster(seed, n, servers=servers, link=link, networks=2)
    world, end = cluster.world, cluster.world.now + 10 + seconds
    cluster.converge(10)
    Nemesis(world, seconds, ALL + FIREWALL)
    schedule_local_faults(world, end)
    world.run(end - world.now + 0.001)
    world.eventually(
        lambda: cluster.is_converged(cluster.delayed_joiners()),
        CONVERGENCE_SECONDS,
        "convergence of the nodes without a rejoin delay",
    )
    cluster.converge(CONVERGENCE_SECONDS + cluster.settings.max_rejoin_delay)
    check_no_healthy_node_removed(cluster)
    return cluster


def schedule_local_faults(world: World, end: float) -> None:
    """About every twenty seconds, fail one adapter for a while or crash one liveness process."""

    def inject_fault() -> None:
        length = world.random.uniform(0.2, 8.0)
        if world.now + length >= end:
            return
        running = [
            n for n in sorted(world.nodes) if "liveness" in world.nodes[n].machines and not world.nodes[n].paused
        ]
        victim = world.random.choice(running)
        if world.random.random() < 0.5:
            network = world.random.choice(("10.1.0.0/16", "10.2.0.0/16"))
            dead = {(a, b, network) for other in world.nodes for a, b in ((victim, other), (other, victim))}
            world.cut(victim, 0, network=network)
            world.cut_networks |= dead
            world.after(length, lambda: world.cut_networks.difference_update(dead))
        else:
            world.crash_service(victim, "liveness")
            boot_count = world.nodes[victim].life
            world.after(length / 8, lambda: restart_process(victim, boot_count))
        world.after(world.random.expovariate(1 / 20), inject_fault)

    def restart_process(number: int, boot_count: int) -> None:
        node = world.nodes[number]
        if node.life == boot_count and node.running and "liveness" not in node.machines:
            world.start_service(number, "liveness")

    world.after(world.random.expovariate(1 / 20), inject_fault)


def check_no_healthy_node_removed(cluster: Cluster) -> None:
    """Check INV-21: each removed node had crashed, paused, been partitioned, or lost most of its peers at once."""
    minority = (len(cluster.world.nodes) - 1) // 2
    for at, boot_id in cluster.departures():
        number = int(boot_id[1:].partition(".")[0])
        recent = [text for when, text in cluster.world.faults if at - FAULT_EFFECT_SECONDS < when <= at]
        failed_itself = cut_off = False
        unavailable: set[int] = set()
        for text in recent:
            kind, named = text.split()[0], set(map(int, re.findall(r"\d+", text.partition("Link")[0])))
            if kind in ("cut", "link") and number in named:
                cut_off = True
                unavailable |= named
            elif kind == "block":
                cut_off = True
                unavailable |= named
                failed_itself |= number in named and "tcp" in text
            elif kind in ("crash", "pause", "partition", "start", "resume"):
                failed_itself |= number in named
                unavailable |= named if kind in ("crash", "pause") else set()
        unreachable = cut_off and len(unavailable - {number}) > minority
        assert failed_itself or unreachable, f"{boot_id} was removed at {at:.3f} s without a fault: {recent}"


def count_events(cluster: Cluster) -> Counter[str]:
    """Count the faults by kind and their consequences, so that tests can check that rare states were reached."""
    world = cluster.world
    counts = Counter(text.split()[0] for _, text in world.faults)
    counts.update(f"node {event.what}" for event in world.notified if event.service == "liveness")
    counts["views"] = len(cluster.views)
    counts["epochs"] = len({view.id[0] for view in cluster.views.values()})
    events = [event.body for event in world.published if event.what == "liveness.view"]
    counts["frozen"] = sum(not body.quorate for body in events)
    counts["removed"] = len(cluster.departures())
    counts["left together"] = sum(len(body.left) > 1 for body in events)
    return counts


def main() -> int:
    first, last, *size = map(int, sys.argv[1:])
    total: Counter[str] = Counter()
    failed = 0
    for seed in range(first, last):
        started_at = time.process_time()
        try:
            cluster = long_storm(seed, *size) if size else storm(seed)
        except AssertionError as failure:
            print(f"seed {seed}: {failure}", flush=True)
            failed += 1
            continue
        counts = count_events(cluster) + Counter(runs=1, seconds=round(cluster.world.now), steps=cluster.world.steps)
        total += counts
        if size:
            print(
                f"seed {seed}: {dict(sorted(counts.items()))}; {time.process_time() - started_at:.0f} s of work",
                flush=True,
            )
    print(f"failures: {failed}; {dict(sorted(total.items()))}")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
