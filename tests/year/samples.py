"""Measures the nodes from outside: through /proc, their state directories, the registry's keys and the exporter."""

import asyncio
import os
import re
from collections import Counter
from contextlib import suppress
from pathlib import Path

import covey
import psutil
from covey.testing import Cluster, Node

from .levels import KIB, Gauge, Sample

MAX_DIRECTORY_DEPTH = 4
MAX_PREFIX_DEPTH = 2

ROTATING_LOG = re.compile(r"(node|audit|guard)\.log(\.[1-4])?")
"""A year does not fill these files, so they are checked against their limit instead."""

MAX_LOG_BYTES = 4200 * KIB


async def take_sample(cluster: Cluster, bus: covey.Connection, recent_days: set[int]) -> Sample:
    sample: Sample = Counter()
    for node in cluster:
        sample.update(await asyncio.to_thread(_measure_processes, node))
        sample.update(await asyncio.to_thread(_measure_files, node))
    for series in await asyncio.gather(*(asyncio.to_thread(_count_series, node, recent_days) for node in cluster)):
        sample.update(series)
    for entry in await bus.registry.ls("/", timeout=60):
        prefix = "/" + _generalise(entry.key.split("/")[1:][:MAX_PREFIX_DEPTH])
        sample[Gauge("keys", "", prefix)] += 1
        sample[Gauge("value bytes", "", prefix)] += len(repr(entry.value))
    return sample


def _generalise(segments: list[str]) -> str:
    """Join the segments of a path, with `*` for each name or id. All of those contain a digit."""
    return "/".join("*" if re.search(r"\d", segment) else segment for segment in segments)


def find_processes(node: Node) -> set[psutil.Process]:
    """Return the daemon's processes and failover's, which have sessions of their own."""
    in_session = node.processes()
    return {
        process
        for process in psutil.process_iter(["cwd"])
        if process.pid in in_session or process.info["cwd"] == str(node.state / "failover")
    }


def _measure_processes(node: Node) -> Sample:
    sample: Sample = Counter()
    for process in find_processes(node):
        with suppress(psutil.NoSuchProcess):
            name = _generalise([process.name()])
            memory = process.memory_info()
            # The kernel drops and reloads the pages of mapped files as it likes, so those do not count.
            sample[Gauge("memory", node.name, name)] += memory.rss - memory.shared
            sample[Gauge("descriptors", node.name, name)] += process.num_fds()
            sample[Gauge("threads", node.name, name)] += process.num_threads()
    return sample


def _measure_files(node: Node) -> Sample:
    sample: Sample = Counter()
    for directory, subdirectories, files in os.walk(node.state):
        place = _generalise(os.path.relpath(directory, node.state).split("/")[:MAX_DIRECTORY_DEPTH])
        sample[Gauge("files", node.name, place)] += len(subdirectories)
        for name in files:
            with suppress(FileNotFoundError):
                size = Path(directory, name).lstat().st_size
                if ROTATING_LOG.fullmatch(name):
                    assert size < MAX_LOG_BYTES, f"{name} of {node.name} is not rotated"
                    continue
                sample[Gauge("files", node.name, place)] += 1
                sample[Gauge("file bytes", node.name, place)] += size
    return sample


def _count_series(node: Node, recent_days: set[int]) -> Sample:
    """Count the series of each metric, except those of recent services, whose number depends on the test's speed."""
    answer = node.covey("metrics", "--once")
    assert "\ncovey_up 1" in answer.out, f"the exporter cannot read {node.name}: {answer.err}"
    assert '"(other)"' not in answer.out, f"{node.name} had no room for the series of a service"
    sample: Sample = Counter()
    for metric, labels in re.findall(r"(?m)^(\w+)(.*)", answer.out):
        if re.search(r'\ble="\d', labels):
            continue  # A histogram counts once, with its bucket `+Inf`.
        service = re.search(r'"run-(\d+)-', labels)
        if service is None or int(service[1]) not in recent_days:
            sample[Gauge("series", node.name, metric)] += 1
    return sample
