"""Kill a daemon at each numbered step of define, join, move, undefine, modify, reload and identity replacement.

n1 bootstraps cluster A, n4 bootstraps cluster B, n2 is the subject and n3 observes. `COVEY_CRASH_AT` selects the step.
After the restart, the operation must be fully applied or not applied at all, in the registry and on every node.
"""

import argparse
import json
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from covey.components.dcm.node.crash_points import STEPS
from covey.errors import CoveyError
from covey.testing import Cluster, Node

SUBJECT_STEPS = ("d3", "d12", "u4", "u5")
OBSERVER_STEPS = ("c4", "j7")
COMMITTED_DEFINE_STEPS = ("d9", "d10", "d11", "d13", "d14")
"""From these steps on the registry has the entry, so the define completes even if the coordinating member crashes."""

COMMITTED_MODIFY_STEPS = ("c3", "c4", "j7")
RECOVERY_TIMEOUT_SECONDS = 40.0


def start_clusters(isolation: str, moves: bool) -> Cluster:
    """Start the nodes and bootstrap the clusters. n2 reads its id from a file, so that a test can change it."""
    cluster = Cluster(4 if moves else 3, isolation=isolation, hardware=True)
    try:
        write_identity_file(cluster[2], "first")
        text = cluster[2].file.read_text().replace("identity: generated", f"identity: {{file: {cluster[2].name}.card}}")
        cluster[2].file.write_text(text)
        for node in cluster:
            node.start()
        for node in cluster:
            node.wait_up()
        for name, node in (("A", cluster[1]), *([("B", cluster[4])] if moves else [])):
            node.call("dcm", "cluster_define", name=name)
            node.wait_online()
        cluster[1].define(cluster[3], number=3)
        cluster[3].wait_online()
    except BaseException:
        cluster.show()
        cluster.close()
        raise
    return cluster


def write_identity_file(node: Node, identity: str) -> None:
    node.file.with_suffix(".card").write_text(f"card {identity}\n")


class CrashTest:
    """Tests crash points one after another on the same nodes."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.first, self.subject, self.observer = cluster[1], cluster[2], cluster[3]
        self.identity_count = 0

    def is_subject_listed(self) -> bool:
        self.first.wait_online(RECOVERY_TIMEOUT_SECONDS)
        nodes = self.first.wait("the list of nodes", bool, RECOVERY_TIMEOUT_SECONDS, ask=("dcm", "node_ls"))
        return any(entry["number"] == 2 for entry in nodes)

    def count_cluster_directories(self) -> int:
        return len([path for path in self.subject.state.iterdir() if (path / "configuration/node.json").exists()])

    def has_pending_define(self) -> bool:
        stored = json.loads((self.subject.state / "dcm/configuration/clusters.json").read_text())
        return bool(stored["content"]["pending"])

    def set_defined(self, defined: bool, cluster_name: str = "A") -> None:
        """Define n2 in a cluster, or undefine it from A."""
        clusters = [entry["name"] for entry in self.subject.call("dcm", "cluster_ls")]
        if defined and cluster_name not in clusters:
            (self.first if cluster_name == "A" else self.cluster[4]).define(self.subject, number=2, name="n2")
        if not defined and cluster_name in clusters:
            self.first.call("dcm", "node_undefine", number=2, timeout=30.0)
            self.subject.wait(
                "n2 to be undefined", lambda status: status["node_state"] == "undefined", RECOVERY_TIMEOUT_SECONDS
            )
        if defined:
            self.subject.wait_online(RECOVERY_TIMEOUT_SECONDS)

    def crash(self, node: Node, step: str, action: Callable[[], Any] | None = None) -> None:
        """Make a node's daemon crash at a step of `action`, or of its start if there is none, and restart it."""
        message = ""
        node.kill()
        node.environment["COVEY_CRASH_AT"] = step
        node.start()
        if action is not None:
            node.wait_up()
            if node is not self.subject or step[0] in "muf":
                node.wait_online(RECOVERY_TIMEOUT_SECONDS)
            try:
                action()
            except CoveyError as error:
                message = str(error)
        assert node.wait_end(RECOVERY_TIMEOUT_SECONDS) == -signal.SIGKILL, (
            f"{step}: the daemon did not crash at this step: {message}"
        )
        del node.environment["COVEY_CRASH_AT"]
        node.start()
        node.wait_up()

    def run(self, step: str) -> str:
        """Test a step and describe the outcome. Raises AssertionError if the operation was partly applied."""
        protocols = {"d": self.define, "j": self.join, "r": self.replace, "u": self.undefine, "c": self.modify}
        return (protocols | {"f": self.reload, "m": self.move})[step[0]](step)

    def define(self, step: str) -> str:
        self.set_defined(False)
        self.subject.call("dcm", "node_tokens_cancel")  # A node keeps only a few tokens, and earlier steps left some.
        victim = self.subject if step in SUBJECT_STEPS else self.first
        self.crash(victim, step, lambda: self.first.define(self.subject, number=2, name="n2"))
        if self.has_pending_define():
            self.subject.kill()  # Without a restart, it would query the outcome only after a timeout.
            self.subject.start()
        self.subject.wait("no define to be pending", lambda _: not self.has_pending_define(), RECOVERY_TIMEOUT_SECONDS)
        expected = step in COMMITTED_DEFINE_STEPS
        if expected:
            self.subject.wait_online(RECOVERY_TIMEOUT_SECONDS)
        else:
            self.subject.wait(
                "the define's files to be deleted",
                lambda _: not self.count_cluster_directories(),
                RECOVERY_TIMEOUT_SECONDS,
            )
        assert (self.is_subject_listed(), self.count_cluster_directories()) == (expected, int(expected)), (
            f"{step}: {self.is_subject_listed()}, {self.count_cluster_directories()}"
        )
        return "applied" if expected else "not applied"

    def join(self, step: str) -> str:
        if step in OBSERVER_STEPS:
            return self.modify(step)
        self.set_defined(True)
        before = self.subject.call("dcm", "local")["definition_id"]
        self.crash(self.subject, step)
        self.subject.wait_online(RECOVERY_TIMEOUT_SECONDS)
        self.first.wait("n2 to be seen", lambda status: 2 in status["view"]["members"], RECOVERY_TIMEOUT_SECONDS)
        assert self.subject.call("dcm", "local")["definition_id"] == before
        return "online at the next start"

    def replace(self, step: str) -> str:
        self.set_defined(True)
        self.identity_count += 1
        write_identity_file(self.subject, f"number {self.identity_count}")
        self.crash(self.subject, step)
        self.subject.wait_online(RECOVERY_TIMEOUT_SECONDS)
        new = f"card number {self.identity_count}"
        assert self.subject.call("dcm", "local")["node_id"] == new
        for node in (self.first, self.subject):
            node.wait(
                "the new id",
                lambda status: status["id"] == new,
                RECOVERY_TIMEOUT_SECONDS,
                ask=("dcm", "node_show"),
                number=2,
            )
        assert not list(self.subject.state.glob("*/configuration/replacement.json"))
        return "completed at the next start"

    def undefine(self, step: str) -> str:
        self.set_defined(True)
        victim = self.subject if step in SUBJECT_STEPS else self.first
        self.crash(victim, step, lambda: self.first.call("dcm", "node_undefine", number=2, timeout=30.0))
        self.first.wait_online(RECOVERY_TIMEOUT_SECONDS)
        removed = step not in ("u1", "u2")
        assert self.is_subject_listed() != removed, step
        if self.count_cluster_directories() and self.subject.call("dcm", "cluster_status")["node_state"] == "offline":
            self.subject.call("dcm", "node_online")
        state = "undefined" if removed else "online"
        self.subject.wait(f"n2 to be {state}", lambda status: status["node_state"] == state, RECOVERY_TIMEOUT_SECONDS)
        assert self.count_cluster_directories() == int(not removed), (
            f"{step}: {self.count_cluster_directories()} folders"
        )
        return "applied" if removed else "not applied"

    def modify(self, step: str) -> str:
        self.set_defined(True)
        old = self.first.call("dcm", "node_show", number=2)["name"]
        new = "owl" if old != "owl" else "n2"
        victim = self.observer if step in OBSERVER_STEPS else self.first
        self.crash(victim, step, lambda: self.first.call("dcm", "node_modify", number=2, name=new, timeout=30.0))
        expected = new if step in COMMITTED_MODIFY_STEPS else old
        for node in (self.first, self.subject, self.observer):
            node.wait_online(RECOVERY_TIMEOUT_SECONDS)
            node.wait(
                f"{expected}",
                lambda status: status["name"] == expected,
                RECOVERY_TIMEOUT_SECONDS,
                ask=("dcm", "node_show"),
                number=2,
            )
        if expected != "n2":
            self.first.call("dcm", "node_modify", number=2, name="n2", timeout=30.0)
        return "applied" if expected == new else "not applied"

    def reload(self, step: str) -> str:
        self.set_defined(True)
        text = self.subject.file.read_text()

        def action() -> None:
            self.subject.file.write_text(text + "controllers: {host: {poll: 7s}, adapter: {enabled: false}}\n")
            self.subject.call("dcm", "reload")

        self.crash(self.subject, step, action)
        self.subject.wait_online(RECOVERY_TIMEOUT_SECONDS)
        assert self.subject.call("dcm", "reload", plan=True)["changed"] == []
        states = {entry["name"]: entry["state"] for entry in self.subject.call("dcm", "plugins")}
        assert states["adapter"] == "blocked", step
        self.subject.file.write_text(text)
        return "applied"

    def move(self, step: str) -> str:
        self.set_defined(True)
        self.set_defined(True, "B")
        source = self.subject.wait_online(RECOVERY_TIMEOUT_SECONDS)["name"]
        target = "AB".replace(source, "")
        self.crash(self.subject, step, lambda: self.subject.call("dcm", "node_move", to=target, timeout=60.0))
        result = wait_for_cluster(self.subject)
        assert result == (target if step != "m1" else source), f"{step}: in {result}"
        for name, node in (("A", self.first), ("B", self.cluster[4])):
            inside = result == name
            node.wait(
                "n2 to be in exactly one cluster",
                lambda status, inside=inside: (2 in status["view"]["members"]) == inside,
                RECOVERY_TIMEOUT_SECONDS,
            )
        if result == "B":
            self.subject.call("dcm", "node_move", to="A", timeout=60.0)
        return f"only in the {'target' if result == target else 'source'} cluster"


def wait_for_cluster(node: Node) -> str:
    """Wait until a move has finished, and return the node's cluster. Its stored pointers must agree."""
    node.wait(
        "the move to be over",
        lambda status: status["state"] == "idle",
        RECOVERY_TIMEOUT_SECONDS,
        ask=("dcm", "node_moving"),
    )
    name = str(node.wait_online(RECOVERY_TIMEOUT_SECONDS)["name"])
    pointers = {entry["name"]: (entry["current"], entry["target"]) for entry in node.call("dcm", "cluster_ls")}
    assert pointers.pop(name) == (True, True)
    assert set(pointers.values()) <= {(False, False)}
    return name


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Kill real daemons at every numbered step of the DCM's protocols.")
    parser.add_argument("--only", default="", metavar="STEPS", help="steps to run, e.g. d8,u3 (default: all)")
    parser.add_argument("--isolation", choices=["process", "inline"], default="inline")
    parser.add_argument("--json", action="store_true", help="print JSON; progress goes to standard error")
    options = parser.parse_args(arguments)
    steps = [step for step in options.only.split(",") if step] or list(STEPS)
    if unknown := sorted(set(steps) - set(STEPS)):
        parser.error(f"no such step: {', '.join(unknown)}; choose from {', '.join(STEPS)}")

    results = []
    with closing(start_clusters(options.isolation, any(step[0] == "m" for step in steps))) as cluster:
        test = CrashTest(cluster)
        for step in steps:
            start_time = time.monotonic()
            try:
                outcome = test.run(step)
            except BaseException:
                cluster.show()
                raise
            results.append(
                {"step": step, "what": STEPS[step], "end": outcome, "s": round(time.monotonic() - start_time, 1)}
            )
            line = f"{step:>4}  {outcome:<28} {results[-1]['s']:5.1f} s  {STEPS[step]}"
            print(line, file=sys.stderr if options.json else sys.stdout, flush=True)
        for node in cluster:
            text = node.log.read_text() if node.log.exists() else ""
            assert "Traceback (most recent call last)" not in text, Path(node.log)
    if options.json:
        print(json.dumps({"schema": "covey/bench.dcm_crashes/1", "points": results}))


if __name__ == "__main__":
    main()
