"""Measure how long the web console takes to show the first page of a class with many resources.

`api` is the request for the first 50 rows. `browser` runs from navigation in a new tab until those rows are in the
page, and needs Chromium. The node uses process isolation.
"""

import argparse
import json
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.request import ProxyHandler, Request, build_opener

from covey.testing import Cluster
from playwright.sync_api import sync_playwright
from resources import install_controller, wait_listed

FLOOR_SECONDS, GOAL_SECONDS = 2.0, 0.3
"""The targets for the first page of 10,000 resources."""

OFFLINE_FLAGS = ["--disable-background-networking", "--disable-component-update", "--disable-quic", "--disable-sync"]
"""Chromium flags that keep it from contacting other hosts."""


@contextmanager
def running_console(count: int) -> Iterator[str]:
    """Start a node with `count` resources and a console, and yield its URL."""
    with TemporaryDirectory() as site:
        install_controller(Path(site), count)
        description = Path(site, "covey_fleet", "fleet.yaml")
        description.write_text(description.read_text().replace("every: 1m", "every: 1d").replace("20s", "1d"))
        Path(site, "covey_fleet", "begin").touch()
        with closing(Cluster(1, environment={"PYTHONPATH": site})) as cluster:
            cluster.up()
            wait_listed(cluster[1], count)
            # This waits for the initial reads, so that they do not distort the measurement.
            cluster[1].covey("resource", "ls", "Sample", "--fresh", "-s", "Index == 0", timeout=900)
            argv = [sys.executable, "-m", "covey.cli", "web", "--listen", "127.0.0.1:0"]
            with subprocess.Popen(argv, env=cluster[1].environment, stdout=subprocess.PIPE) as server:
                assert server.stdout is not None
                try:
                    yield json.loads(server.stdout.readline())["url"]
                finally:
                    server.terminate()


def time_requests(url: str, count: int, rounds: int) -> Iterator[float]:
    """Yield the seconds of each request."""
    address, _, token = url.partition("#token=")
    request = Request(f"{address}api/resource/ls?class=Sample&limit=50", headers={"X-Covey-Token": token})
    for _ in range(rounds):
        start_time = time.perf_counter()
        with build_opener(ProxyHandler({})).open(request) as response:
            assert json.load(response)["total"] == count
        yield time.perf_counter() - start_time


def time_page_loads(url: str, count: int, rounds: int, chromium: str) -> Iterator[float]:
    """Yield the seconds of each page load, as the page's own clock has them."""
    loaded_expression = f"document.querySelector('.pager')?.textContent.includes('of {count:,}') && performance.now()"
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium, args=OFFLINE_FLAGS)
        for _ in range(rounds):
            with browser.new_page() as page:
                page.goto(f"{url}#/resources?class=Sample")
                yield page.wait_for_function(f"() => {loaded_expression}").json_value() / 1000


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure the first page of a class in the web console.")
    parser.add_argument("--resources", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args(arguments)
    with running_console(options.resources) as url:
        durations = {"api": list(time_requests(url, options.resources, options.rounds))}
        if chromium := shutil.which("chromium-headless-shell") or shutil.which("chromium"):
            durations["browser"] = list(time_page_loads(url, options.resources, options.rounds, chromium))
    print(f"first page of {options.resources:,} resources; floor {FLOOR_SECONDS:g} s, goal {GOAL_SECONDS:g} s")
    for name, seconds in durations.items():
        print(f"{name:<8} median {statistics.median(seconds):.3f} s, from {min(seconds):.3f} to {max(seconds):.3f}")


if __name__ == "__main__":
    main()
