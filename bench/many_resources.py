"""Measure one controller with many resources on one node, at several sizes, to show how the cost grows.

The node uses process isolation. Times are wall-clock seconds; `cpu` is the CPU time of all of the node's processes.
"""

import argparse
import json
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
from covey.testing import Cluster, Node
from resources import SELECTION, install_controller


def cpu_seconds(node: Node) -> float:
    """Return the CPU seconds that the node's processes have used."""
    return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in node.processes())


def measure(count: int) -> None:
    """Print the seconds and CPU seconds of each step as it ends."""
    with TemporaryDirectory() as site:
        install_controller(Path(site), count)
        description = Path(site, "covey_fleet", "fleet.yaml")
        description.write_text(description.read_text().replace("every: 1m", "every: 1d").replace("20s", "1d"))
        with closing(Cluster(1, environment={"PYTHONPATH": site})) as cluster:
            cluster.up()
            node = cluster[1]

            def all_running(controllers: list[dict[str, object]]) -> bool:
                return all(controller["state"] == "running" for controller in controllers) and len(controllers) > 1

            def time_step(name: str, *argv: str, check: Callable[[str], bool]) -> None:
                start_time, start_cpu = time.monotonic(), cpu_seconds(node)
                result = node.covey("resource", *argv, timeout=900)
                assert result.code == 0 and check(result.out), f"{name}: {result.out[:500]} {result.err[:500]}"
                print(
                    f"{name:<28}{time.monotonic() - start_time:>9.2f}{cpu_seconds(node) - start_cpu:>9.2f}", flush=True
                )

            def all_read(output: str) -> bool:
                return sum(row["attributes"].get("Level") is not None for row in json.loads(output)["data"]) == count

            node.wait("the controllers to run", all_running, ask=("resources", "controllers"))
            Path(site, "covey_fleet", "begin").touch()
            time_step("discover and store", "refresh", check=lambda output: "fleet" in output)
            # This waits for the initial reads, so that they do not distort the next step.
            node.covey("resource", "ls", "Sample", "--fresh", "-s", "Index == 0", timeout=900)
            time_step("ls --fresh (reads all)", "ls", "Sample", "--fresh", "-o", "json", check=all_read)
            time_step("ls -o json", "ls", "Sample", "-o", "json", check=all_read)
            time_step("ls", "ls", "Sample", check=lambda output: output.count("\n") > count)
            time_step(
                "ls --select", "ls", "Sample", "-s", SELECTION, check=lambda output: output.count("\n") > count // 11
            )
            time_step("show", "show", "Sample", "7", check=lambda output: "Level" in output)
            time_step("set", "set", "Sample", "7", "Limit=90", check=lambda output: "90" in output)
            time_step("discover again", "refresh", check=lambda output: "fleet" in output)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure one controller with many resources.")
    parser.add_argument("counts", type=int, nargs="*", default=[5000, 50_000], help="numbers of resources")
    for count in parser.parse_args(arguments).counts:
        print(f"\n{f'{count} resources':<28}{'seconds':>9}{'cpu':>9}")
        measure(count)


if __name__ == "__main__":
    main()
