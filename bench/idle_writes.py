"""The bytes that each of three idle registry servers writes in a day, extrapolated from a shorter time.

The figure is `write_bytes` in `/proc/PID/io`, summed over a node's processes. It counts whole pages and includes the
node's log, but not the file system's journal. It is always 0 on tmpfs, so `TMPDIR` must be on a disk.
"""

import argparse
import json
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import psutil
from covey.testing import Cluster, Node

SECONDS_PER_DAY = 86_400


class Sample(NamedTuple):
    """What a node has written since its start, and when each of its files last changed."""

    written_bytes: int
    modified_at: dict[Path, int]


def take_sample(node: Node) -> Sample:
    written_bytes = 0
    for pid in node.processes():
        with suppress(psutil.NoSuchProcess):  # The kernel adds its count to that of its parent.
            written_bytes += psutil.Process(pid).io_counters().write_bytes
    modified_at = {}
    for path in (node.log, *node.state.rglob("*")):
        with suppress(FileNotFoundError):
            modified_at[path] = path.stat().st_mtime_ns
    return Sample(written_bytes, modified_at)


def compare_samples(before: Sample, after: Sample, seconds: float) -> dict[str, object]:
    changed = [path.name for path, at in after.modified_at.items() if at != before.modified_at.get(path)]
    return {
        "bytes_at_start": before.written_bytes,
        "bytes_per_day": round((after.written_bytes - before.written_bytes) * SECONDS_PER_DAY / seconds),
        "changed_files": sorted(changed),
    }


def main() -> None:
    """Print the figures of each node as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--settle", type=float, default=60, help="seconds before measuring (default %(default)s)")
    parser.add_argument("--seconds", type=float, default=600, help="seconds to measure (default %(default)s)")
    options = parser.parse_args()
    if options.seconds <= 0 or options.settle < 0:
        parser.error("--seconds must be positive, and --settle must not be negative")
    with closing(Cluster(3, servers=3, hardware=True)) as cluster:
        cluster.up()
        time.sleep(options.settle)
        before = {node.name: take_sample(node) for node in cluster}
        time.sleep(options.seconds)
        report = {node.name: compare_samples(before[node.name], take_sample(node), options.seconds) for node in cluster}
    print(json.dumps(report))


if __name__ == "__main__":
    main()
