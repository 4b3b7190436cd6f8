"""Measure how long Prometheus waits for a scrape of `covey metrics`, with many resources on one node."""

import argparse
import gzip
import statistics
import subprocess
import sys
import time
import urllib.request
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from covey.testing import Cluster, Node
from lib.rounds import describe_machine
from resources import install_controller

SCRAPES = 9


def time_scrapes(node: Node, count: int) -> str:
    """Scrape a node as Prometheus does, check that every resource is exported, and return a line of results."""
    words = [sys.executable, "-P", "-m", "covey.cli", "metrics", "--listen", "127.0.0.1:0"]
    words += ["--max-series", str(10 * count + 1000)]
    with subprocess.Popen(words, env=node.environment, stderr=subprocess.PIPE, text=True) as exporter:
        try:
            assert exporter.stderr is not None
            url = exporter.stderr.readline().split()[3].rstrip(";")
            seconds = []
            for _ in range(SCRAPES):
                start = time.perf_counter()
                with urllib.request.urlopen(urllib.request.Request(url, headers={"Accept-Encoding": "gzip"})) as reply:
                    text = gzip.decompress(reply.read()).decode()
                seconds.append(time.perf_counter() - start)
                assert text.count("\ncovey_resource_sample_level{") == count, "the scrape is incomplete"
        finally:
            exporter.terminate()
    series = sum(not line.startswith("#") for line in text.splitlines())
    return f"{count:>10}{series:>10}{statistics.median(seconds):>10.3f}{max(seconds):>10.3f}"


def measure(count: int) -> str:
    """Start a node with `count` resources, and measure its scrapes."""
    with TemporaryDirectory() as site:
        install_controller(Path(site), count)
        with closing(Cluster(1, environment={"PYTHONPATH": site})) as cluster:
            cluster.up()
            node = cluster[1]
            Path(site, "covey_fleet", "begin").touch()
            node.covey("resource", "refresh", timeout=900)
            node.covey("resource", "ls", "Sample", "--fresh", "-s", "Index == 0", timeout=900)
            return time_scrapes(node, count)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure a scrape of a node with many resources.")
    parser.add_argument("counts", type=int, nargs="*", default=[100, 10_000], help="numbers of resources")
    counts = parser.parse_args(arguments).counts
    print(describe_machine())
    print(f"{'resources':>10}{'series':>10}{'median s':>10}{'max s':>10}")
    for count in counts:
        print(measure(count), flush=True)


if __name__ == "__main__":
    main()
