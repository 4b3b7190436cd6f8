"""The faults of `make long-test SUITE=queue`. Each strikes one node, lasts for `seconds`, and is then repaired."""

import asyncio
import json
import os
import random
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Literal

from covey.cli.lab import partitions
from covey.components.interfaces.queue import LEASE_SECONDS
from covey.testing import Node

from support.waiting import TIMEOUT_SECONDS, block_until

from .site import Site

PAST_THE_LEASE_SECONDS = LEASE_SECONDS + 5


@dataclass(frozen=True)
class Fault:
    inject: Callable[[Site, Node, float], None]
    target: Literal["primary", "follower"] | int
    """A role in the registry, or a node's number."""
    seconds: float

    def __str__(self) -> str:
        return f"{self.inject.__name__} ({self.target}, {self.seconds:.1f} s)"

    def choose_victim(self, site: Site, rng: random.Random) -> Node:
        if isinstance(self.target, int):
            return site.cluster[self.target]
        primary = site.find_primary()
        if self.target == "primary":
            return primary
        return rng.choice([node for node in site.nodes if node is not primary])


def kill_worker(site: Site, node: Node, seconds: float) -> None:
    site.kill_worker(node)
    time.sleep(seconds)
    site.start_worker(node)


def restart_worker(site: Site, node: Node, seconds: float) -> None:
    site.stop_worker(node)
    time.sleep(seconds)
    site.start_worker(node)


def kill_component(site: Site, node: Node, seconds: float) -> None:
    """The daemon restarts it."""
    (pid,) = (pid for pid, name in node.processes().items() if "que" in name)
    os.kill(pid, signal.SIGKILL)
    time.sleep(seconds)


def kill_daemon(site: Site, node: Node, seconds: float) -> None:
    """The node's worker survives, with results that it cannot report."""
    node.kill()
    time.sleep(seconds)
    node.start()


def kill_host(site: Site, node: Node, seconds: float) -> None:
    site.kill_worker(node)
    kill_daemon(site, node, seconds)
    node.wait_online()
    site.start_worker(node)


def partition(site: Site, node: Node, seconds: float) -> None:
    """Cut the node off from the other nodes, though not from etcd."""
    for other in site.nodes:
        if other is not node:
            asyncio.run(partitions.cut(node, other, one_way=False, network=None))
    time.sleep(seconds)
    asyncio.run(partitions.heal(site.nodes))


def restart(site: Site, node: Node, seconds: float) -> None:
    assert node.stop() == 0
    time.sleep(seconds)
    node.start()


def kill_etcd_leader(site: Site, node: Node, seconds: float) -> None:
    etcd = site.etcd
    assert etcd

    def is_leader(member: int) -> bool:
        (endpoint,) = json.loads(etcd.ctl("endpoint", "status", "-w", "json", member=member))
        return endpoint["Status"].get("leader") == endpoint["Status"]["header"]["member_id"]

    leader = max(etcd.pids, key=is_leader)
    etcd.kill(leader)
    time.sleep(seconds)
    etcd.start(leader)
    etcd.wait()


def draw_faults(site: Site, rng: random.Random) -> list[Fault]:
    """Return each fault in a random order, and then rolling restarts of the workers and of the nodes."""
    faults = [
        Fault(kill_worker, "primary", rng.uniform(0, 1)),
        Fault(kill_worker, "follower", rng.uniform(0, 1)),
        Fault(kill_component, "primary", 0),
        Fault(kill_daemon, "primary", rng.uniform(0, 4)),
        Fault(kill_host, "primary", rng.uniform(0, 4)),
        Fault(kill_host, "follower", rng.uniform(0, 4)),
        Fault(partition, "follower", rng.uniform(1, 4)),
        Fault(partition, "primary", PAST_THE_LEASE_SECONDS),
    ]
    if site.etcd:
        faults.append(Fault(kill_etcd_leader, "primary", rng.uniform(0, 4)))
    rng.shuffle(faults)
    return faults + [Fault(inject, node.number, 0) for inject in (restart_worker, restart) for node in site.nodes]


def add_jobs_through_fault(site: Site, fault: Fault, victim: Node, count: int, rng: random.Random) -> None:
    """Add jobs, inject the fault while they are being added and run, and wait until the cluster has recovered."""
    added_at_fault = len(site.added) + count * rng.uniform(0.2, 0.6)
    with ThreadPoolExecutor() as threads:
        producers = threads.submit(asyncio.run, site.add_jobs(count))
        block_until(lambda: len(site.added) >= added_at_fault, "the moment of the fault")
        fault.inject(site, victim, fault.seconds)
        producers.result()
    site.cluster.wait_online(TIMEOUT_SECONDS)
    site.cluster.wait_voting(1, 2, 3)
