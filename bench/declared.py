"""Measure the time from `covey cluster apply` until every node has its declared resources.

The resources are notes of examples/controller-notes. The cluster has converged when all their files have the declared
text, the rollout is complete and no node reports a difference. The program fails if a second apply of the same file
writes to the registry.

The CPU time is that of the command and of all nodes' processes until then. With `--against`, the rounds alternate with
those of another installation of covey, and the ratios of the CPU times are computed round by round. A release
before 0.6.0 cannot load today's example, so give it its own with `--against-example`.
"""

import argparse
import json
import os
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from covey.testing import Cluster, Node
from lib.rounds import describe_machine, summarize

TIMEOUT_SECONDS = 600.0
POLL_SECONDS = 0.05
EXAMPLE = Path(__file__).resolve().parents[1] / "examples" / "controller-notes" / "src"

FIGURES = {"define": "Define all", "set": "Change all", "unchanged": "Apply again"}

Round = dict[str, dict[str, float]]
"""The `seconds` and the `cpu` seconds of each figure."""


def install_notes(site: Path, example: Path) -> None:
    """Install the example controller in a directory, as pip would."""
    info = site / "covey_notes-1.dist-info"
    info.mkdir()
    (site / "covey_notes").symlink_to(example.resolve() / "covey_notes")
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
    command = [
        Path(sys.executable).with_name("covey"),
        "cluster",
        "apply",
        cluster.folder / "cluster.yaml",
        "-o",
        "json",
    ]
    output = subprocess.check_output(command, env=cluster[1].environment, timeout=TIMEOUT_SECONDS)
    return bool(json.loads(output)["data"]["changed"])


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


def read_cpu_seconds(cluster: Cluster) -> float:
    """Return the CPU time of the nodes and of the finished commands. That of a process includes its ended threads."""
    ticks = 0
    for pid in (pid for node in cluster for pid in node.processes()):
        user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        ticks += int(user) + int(system)
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return ticks / os.sysconf("SC_CLK_TCK") + commands.ru_utime + commands.ru_stime


@contextmanager
def timed(cluster: Cluster, result: Round, figure: str) -> Iterator[None]:
    cpu, start = read_cpu_seconds(cluster), time.monotonic()
    yield
    result[figure] = {"seconds": time.monotonic() - start, "cpu": read_cpu_seconds(cluster) - cpu}


def measure(options: argparse.Namespace, site: str) -> Round:
    """Measure one round on a new cluster."""
    result: Round = {}
    servers, environment = min(options.nodes, 3), {"PYTHONPATH": site}
    with closing(
        Cluster(options.nodes, isolation=options.isolation, servers=servers, environment=environment)
    ) as cluster:
        for node in cluster:
            node.environment["COVEY_NOTES"] = str(cluster.folder / f"{node.name}.notes")
        cluster.up()
        for figure, text in (("define", "milk"), ("set", "bread")):
            paths = write_file(cluster, options.resources, options.everywhere, text)
            with timed(cluster, result, figure):
                assert apply(cluster)
                wait_converged(cluster, paths, text)
        for node in cluster:  # This returns once the node's resources are in the registry.
            node.call("resources", "refresh", timeout=TIMEOUT_SECONDS)
        before = revision(cluster[1])
        with timed(cluster, result, "unchanged"):
            changed = apply(cluster)
        for node in cluster:
            node.call("resources", "refresh", timeout=TIMEOUT_SECONDS)
        if changed or revision(cluster[1]) != before:
            raise SystemExit("the second apply wrote to the registry")
    return result


def measure_other(options: argparse.Namespace) -> Round:
    """Measure one round of another installation, by running this program with its interpreter."""
    arguments = [f"--{name}={getattr(options, name)}" for name in ("nodes", "resources", "isolation")]
    arguments.append(f"--example={options.against_example}")
    if options.everywhere:
        arguments.append("--everywhere")
    report = json.loads(subprocess.check_output([options.against, __file__, *arguments, "--rounds=1", "--json"]))
    return {figure: {"seconds": report[figure]["median"], "cpu": report[figure]["cpu"]["median"]} for figure in FIGURES}


def summarize_figure(figure: str, rounds: list[Round], other_rounds: list[Round]) -> dict[str, Any]:
    """Return the summary of the seconds, with those of `cpu` and, after a comparison, `other_cpu` and `cpu_ratio`."""
    cpu, other_cpu = ([each[figure]["cpu"] for each in side] for side in (rounds, other_rounds))
    summary: dict[str, Any] = {**summarize([each[figure]["seconds"] for each in rounds]), "cpu": summarize(cpu)}
    if other_rounds:
        summary["other_cpu"] = summarize(other_cpu)
        summary["cpu_ratio"] = summarize([own / other for own, other in zip(cpu, other_cpu, strict=True)])
    return summary


def format_figure(title: str, summary: dict[str, Any]) -> str:
    line = "{:<14}{median:6.2f} s ({min:.2f} to {max:.2f}), CPU {cpu[median]:.2f} s".format(title, **summary)
    if "cpu_ratio" in summary:
        line += f" against {summary['other_cpu']['median']:.2f} s"
        line += ", ratio {median:.2f} ({min:.2f} to {max:.2f})".format(**summary["cpu_ratio"])
    return line


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=16)
    parser.add_argument("--resources", type=int, default=1000, help="number of declarations")
    parser.add_argument("--everywhere", action="store_true", help="declare each one for all nodes instead of one")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--isolation", choices=("process", "inline"), default="inline")
    parser.add_argument("--against", metavar="PYTHON", help="the interpreter of an installation to compare with")
    parser.add_argument("--example", type=Path, default=EXAMPLE, help="the `src` of examples/controller-notes")
    parser.add_argument("--against-example", type=Path, default=EXAMPLE, help="the same, for the other installation")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if min(options.nodes, options.resources, options.rounds) < 1:
        parser.error("use at least 1 node, resource and round")
    rounds, other_rounds = [], []
    with TemporaryDirectory() as site:
        install_notes(Path(site), options.example)
        for _ in range(options.rounds):
            rounds.append(measure(options, site))
            if options.against:
                other_rounds.append(measure_other(options))
    result = {figure: summarize_figure(figure, rounds, other_rounds) for figure in FIGURES}
    if options.json:
        print(json.dumps({"machine": describe_machine(), **result}))
        return
    for figure, title in FIGURES.items():
        print(format_figure(title, result[figure]))
    print("the second apply wrote nothing")


if __name__ == "__main__":
    main()
