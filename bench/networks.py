"""Measure the CPU time to order one address list, and to recompute all routes after a network table changes."""

import argparse
import json
import random
import statistics
import time
from typing import Any

from covey.components.dcm.definitions import NetworkDefinition, NetworkTable, NodeDefinition, SubnetDefinition
from covey.components.dcm.network.routes import compute_routes
from covey.components.dcm.network.topology import CORE_SERVICES, Networks, NodeAddress

GOALS_MS = {"list_ms": 1.0, "change_ms": 1000.0}


def build_tables(
    addresses: int, networks: int, generator: random.Random
) -> tuple[NetworkTable, dict[int, NodeDefinition]]:
    """Return networks with one subnet each and random priorities, and nodes with two addresses each."""
    table = NetworkTable(
        {
            f"net{n}": NetworkDefinition(
                f"net{n}", f"{n}", {service: generator.randint(1, 3) for service in CORE_SERVICES[:4]}
            )
            for n in range(networks)
        },
        {f"s{n}": SubnetDefinition(f"s{n}", f"s{n}", f"10.{n}.0.0/16", f"net{n}") for n in range(networks)},
    )
    nodes = {}
    for number in range(1, addresses // 2 + 1):
        first, second = generator.sample(range(networks), 2)
        host = f"{number // 250}.{number % 250 + 1}"
        node_addresses = (f"10.{first}.{host}/16", f"10.{second}.{host}/16")
        nodes[number] = NodeDefinition(number, f"n{number}", f"id{number}", "", node_addresses, 7400)
    return table, nodes


def measure(addresses: int, networks: int) -> dict[str, Any]:
    """Return the CPU milliseconds to order a list of 15 addresses (five servers with three each), and for a change."""
    generator = random.Random(1)
    table, nodes = build_tables(addresses, networks, generator)
    topology = Networks(table, nodes)
    endpoints = topology.all_addresses()
    list_times = []
    for _ in range(1000):
        sample = generator.sample(endpoints, 15)
        start_time = time.thread_time()
        topology.rank_addresses("registry", 5, [NodeAddress(*endpoint) for endpoint in sample])
        list_times.append((time.thread_time() - start_time) * 1e3)
    start_time = time.thread_time()
    compute_routes(Networks(table, nodes), 5)
    change_time = (time.thread_time() - start_time) * 1e3
    return {
        "addresses": len(endpoints),
        "networks": networks,
        "list_ms": {"median": statistics.median(list_times), "p99": sorted(list_times)[989]},
        "change_ms": change_time,
        "goals": GOALS_MS,
        "met": sorted(list_times)[989] <= GOALS_MS["list_ms"] and change_time <= GOALS_MS["change_ms"],
    }


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--addresses", type=int, default=10_000)
    parser.add_argument("--networks", type=int, default=100)
    options = parser.parse_args()
    print(json.dumps(measure(options.addresses, options.networks), indent=2))
