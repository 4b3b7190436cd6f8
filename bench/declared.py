"""Measure the time from `covey cluster apply` until every node has its declared resources.

The resources are notes of examples/controller-notes. The cluster has converged when all their files have the declared
text, the rollout is complete and no node reports a difference. The program fails if a second apply of the same file
writes to the registry.
"""

from __future__ import annotations

import argparse
import json
import time
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from covey.testing import Cluster, Node
from lib.rounds import describe_machine, summarize
from targets import grade

FLOOR_SECONDS, GOAL_SECONDS = 10.0, 3.0
TIMEOUT_SECONDS = 600.0
POLL_SECONDS = 0.02
EXAMPLE = Path(__file__).resolve().parents[1] / "examples" / "controller-notes" / "src"

FIGURES = {"define": "Define all", "set": "Change all", "unchanged": "Apply again"}


def install_notes(site: Path) -> None:
    """Install the example controller in a directory, as pip would."""
    info = site / "covey_notes-1.dist-info"
    info.mkdir()
    (site / "covey_notes").symlink_to(EXAMPLE / "covey_notes")
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: covey-notes\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[covey.controllers]\nnotes = covey_notes:Notes\n")


def write_file(cluster: Cluster, count: int, everywhere: bool, text: str) -> list[Path]:
    """Write the cluster file, and return the notes' files on all nodes."""
    nodes, lines, paths = list(cluster), ["covey: 1", "resources:"], []
    for index in range(count):
        chosen = nodes if everywhere else [nodes[index % len(nodes)]]
        placement = "" if everywhere else f"nodes: [{chosen[0].name}], "
        lines.append(f"  note{index}: {{class: Note, {placement}values: {{Name: note{index}, Text: {text}}}}}")
        paths += [cluster.folder / f"{node.name}.notes" / f"note{index}.txt" for node in chosen]
    (cluster.folder / "cluster.yaml").write_text("\n".join(lines) + "\n")
    return paths


def apply(cluster: Cluster) -> bool:
    """Run the command, and return whether it changed anything."""
    file = str(cluster.folder / "cluster.yaml")
    answer = cluster[1].covey("cluster", "apply", file, "-o", "json", timeout=TIMEOUT_SECONDS)
    assert answer.code == 0, answer.out[:1000] + answer.err[:1000]
    return bool(answer.data["changed"])


def wait_converged(cluster: Cluster, paths: list[Path], text: str) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    for path in paths:
        while not (path.exists() and path.read_text() == text):
            assert time.monotonic() < deadline, f"{path} did not converge"
            time.sleep(POLL_SECONDS)
    while (rollout := cluster[1].call("resources", "rollout_status"))["state"] != "complete":
        assert time.monotonic() < deadline and rollout["state"] == "running", rollout["message"]
        time.sleep(POLL_SECONDS)
    for node in cluster:
        node.wait("no differences", lambda status: not status["items"], ask=("resources", "declared"))


def revision(node: Node) -> int:
    return int(node.call("registry", "ls", prefix="/app/")["revision"])


def measure(options: argparse.Namespace, site: str) -> dict[str, float]:
    """Return the seconds of each figure on a new cluster."""
    seconds = {}
    servers, environment = min(options.nodes, 3), {"PYTHONPATH": site}
    with closing(
        Cluster(options.nodes, isolation=options.isolation, servers=servers, environment=environment)
    ) as cluster:
        for node in cluster:
            node.environment["COVEY_NOTES"] = str(cluster.folder / f"{node.name}.notes")
        cluster.up()
        for figure, text in (("define", "milk"), ("set", "bread")):
            paths = write_file(cluster, options.resources, options.everywhere, text)
            start = time.monotonic()
            assert apply(cluster)
            wait_converged(cluster, paths, text)
            seconds[figure] = time.monotonic() - start
        for node in cluster:  # This returns once the node's resources are in the registry.
            node.call("resources", "refresh", timeout=TIMEOUT_SECONDS)
        before, start = revision(cluster[1]), time.monotonic()
        changed = apply(cluster)
        seconds["unchanged"] = time.monotonic() - start
        for node in cluster:
            node.call("resources", "refresh", timeout=TIMEOUT_SECONDS)
        if changed or revision(cluster[1]) != before:
            raise SystemExit("the second apply wrote to the registry")
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=16)
    parser.add_argument("--resources", type=int, default=1000, help="number of declarations")
    parser.add_argument("--everywhere", action="store_true", help="declare each one for all nodes instead of one")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--isolation", choices=("process", "inline"), default="inline")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if min(options.nodes, options.resources, options.rounds) < 1:
        parser.error("use at least 1 node, resource and round")
    with TemporaryDirectory() as site:
        install_notes(Path(site))
        rounds = [measure(options, site) for _ in range(options.rounds)]
    result = {figure: summarize([seconds[figure] for seconds in rounds]) for figure in FIGURES}
    if options.json:
        print(json.dumps({"machine": describe_machine(), **result}))
        return
    for figure, title in FIGURES.items():
        print("{:<14}{median:6.2f} s  ({min:.2f} to {max:.2f})".format(title, **result[figure]))
    outcome = grade(result["define"]["median"], FLOOR_SECONDS, GOAL_SECONDS)
    print(f"the second apply wrote nothing; floor {FLOOR_SECONDS:g} s, goal {GOAL_SECONDS:g} s: {outcome}")


if __name__ == "__main__":
    main()
