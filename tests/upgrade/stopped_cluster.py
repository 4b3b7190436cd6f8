"""Fills and stops three nodes of a release, and checks that this checkout starts from their files with nothing lost.

CI installs no release, so it starts from a recording. Run this module with the interpreter of the checkout to make one:

    PYTHONPATH=tests .venv/bin/python -m upgrade.stopped_cluster COMMIT

The daemons inherit the working directory, which is that of the node files. All paths are relative to it.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import chdir, closing, contextmanager
from itertools import cycle
from pathlib import Path
from typing import Any

import covey
from covey.testing import PATIENCE, Cluster, Node
from support.failover.flags import Flags
from support.waiting import block_until
from upgrade.mixed_cluster import CURRENT, PYTHONS, form_with_three_servers, nodes_of, run_released, working_in
from upgrade.recording import check_anonymous, without_owner
from upgrade.releases import FIXTURES, V0_1, V0_2, V0_3, V0_4, V0_7, V0_10, since

ARCHIVE_NAME = "stopped-cluster.tar.xz"
NAMES = ("n1", "n2", "n3")
KEYS = {f"/app/shop/{name}/{size}": f"grüße from {name} " * size for name in NAMES for size in (1, 5000)}
QUEUE = "mail"
ROLLOUT = ("resources", "rollout_status")
YEAR_SECONDS = 365 * 86_400

PRODUCER = f"""
import covey

def send(body):
    if body == "failed":
        raise ValueError("the mailbox is full")

with covey.connect_sync() as bus, covey.headers({{"tenant": "acme"}}):
    queue = bus.queue("{QUEUE}")
    with queue.work(send):
        queue.put("failed", id="failed", attempts=1)
        queue.put("done", id="done").result(60)
    queue.put("delayed", id="delayed", delay={YEAR_SECONDS})
    for number in range(3):
        queue.put(f"ready-{{number}}", id=f"ready-{{number}}")
"""


@contextmanager
def three_nodes(version: str, release: str) -> Iterator[Flags]:
    """Yield three nodes of `version` that have not been started. Their files are those that `release` can read."""
    with (
        nodes_of(*[version] * 3, isolation="inline", hardware=True) as cluster,
        working_in(cluster),
        closing(Flags(cluster, without=(1, 2, 3) if release == V0_1 else ())) as flags,
    ):
        for node in cluster:  # A recording must have no data of this host.
            text = node.file.read_text()
            node.file.write_text(text.replace("controllers: {", 'controllers: {"host": {"enabled": false}, '))
        yield flags


# --- the release ------------------------------------------------------------------------------------------------------


def run(release: str, node: Node, *words: str) -> None:
    result = run_released(release, node, *words)
    assert result.returncode == 0, result


def apply(release: str, node: Node, sections: dict[str, Any], *options: str) -> None:
    Path("cluster.yaml").write_text(json.dumps({"covey": 1, **sections}))
    run(release, node, "cluster", "apply", "cluster.yaml", "--yes", *options)


def start_services(release: str, node: Node, flags: Flags) -> None:
    """`web` still runs when the daemons stop. `batch` is stopped first, as the upgrade guide recommends."""
    services = {"web": "ab", "batch": ["link"]} if release in since(V0_3) else {"web": "ab"}
    fence = {"fence": "none"} if release in since(V0_10) else {}
    definitions = {
        name: {"resources": [{"class": "Flag", "key": key} for key in keys], "lease": "10s", **fence}
        for name, keys in services.items()
    }
    apply(release, node, {"failover": definitions})
    for name in services:
        flags.wait_for_row(node, lambda row: row["state"] == "running", name)
    if "batch" in services:
        run(release, node, "failover", "stop", "batch")
        flags.wait_for_row(node, lambda row: row["state"] == "stopped", "batch")


def read_sites() -> set[str]:
    return {Path(f"{name}.conf").read_text() for name in NAMES}


def halt_rollout(release: str, node: Node) -> None:
    """Change a file on each node. The new content passes its check only once the file `approved` exists."""
    check = 'cd "$COVEY_STATE/.." && { test -e approved || grep -q old "$COVEY_NODE_NAME.conf"; }'

    def declare(content: str, *options: str) -> None:
        site = {
            "class": "File",
            "values": {"Content": content},
            "per_node": {name: {"Path": f"/proc/self/cwd/{name}.conf"} for name in NAMES},
            "rollout": {"at_once": 1, "check": ["sh", "-c", check]},
        }
        apply(release, node, {"resources": {"site": site}}, *options)

    declare("old", "--wait")
    declare("new", *(["--no-wait"] if release in since(V0_10) else []))
    halted = node.wait("the halt", lambda status: status["state"] == "halted", ask=ROLLOUT)
    Path("rollout.json").write_text(json.dumps(halted["id"]))
    block_until(lambda: read_sites() == {"old"}, "the previous content")


def fill_and_stop(release: str, flags: Flags) -> None:
    """Form a cluster of three registry servers, use all that the release has, and stop the daemons at once."""
    first, second, third = nodes = form_with_three_servers(flags.cluster)
    for node in nodes:
        node.wait_discovered()
    for (key, value), node in zip(KEYS.items(), cycle(nodes)):
        node.call("registry", "put", key=key, value=value)
    if release in since(V0_2):
        run(release, second, "registry", "put", "/app/shop/leased", "yes", "--ttl", "1h")
        start_services(release, first, flags)
    if release in since(V0_4):
        halt_rollout(release, third)
    if release in since(V0_7):
        subprocess.run([PYTHONS[release], "-Pc", PRODUCER], env=second.environment, check=True)
    for node in nodes:
        os.kill(node.pid, signal.SIGTERM)
    assert [node.wait_end(PATIENCE) for node in nodes] == [0, 0, 0]
    assert flags.active == []


# --- this checkout ----------------------------------------------------------------------------------------------------


def check_keys(release: str, cluster: Cluster) -> None:
    """Each server's own replica must have the keys, and accept a new one."""
    revision = cluster[1].call("registry", "put", key="/app/shop/new", value=1)["revision"]
    expected = KEYS | {"/app/shop/new": 1} | ({"/app/shop/leased": "yes"} if release in since(V0_2) else {})
    for node in cluster:
        asked = {"ask": ("registry", "ls"), "prefix": "/app/shop/", "consistency": "stale"}
        listing = node.wait("its replica", lambda listing: listing["revision"] >= revision, **asked)
        stored = {item["key"]: item["value"] for item in listing["items"]}
        assert stored == expected, (node.name, list(stored))


def check_jobs(node: Node) -> None:
    """The jobs that were waiting run once and in order, and the failed one when it is retried. No other runs."""
    received = []

    def send(body: str, job: covey.RunningJob) -> None:
        received.append((body, job.headers["tenant"]))

    failed = node.wait("the dispatcher", bool, ask=("covey-queue", "job"), queue=QUEUE, id="failed")
    assert failed["state"] == "failed" and "the mailbox is full" in failed["error"]["message"]
    with covey.connect_sync(node.state) as bus:
        queue = bus.queue(QUEUE)
        assert queue.job("delayed").cancel()
        with queue.work(send):
            queue.job("ready-2").result(PATIENCE)
            node.call("covey-queue", "retry", queue=QUEUE, id="failed")
            queue.job("failed").result(PATIENCE)
    assert received == [(body, "acme") for body in ("ready-0", "ready-1", "ready-2", "failed")]


def check_rollout(cluster: Cluster, *, roll_back: bool) -> None:
    """The same rollout is still halted, the nodes enforce the content from before it, and an operator can end it."""
    for node in cluster:
        status = node.call(*ROLLOUT)
        assert (status["state"], status["id"]) == ("halted", json.loads(Path("rollout.json").read_text()))
    assert read_sites() == {"old"}
    for name in NAMES:
        Path(f"{name}.conf").write_text("edited")
    block_until(lambda: read_sites() == {"old"}, "the corrections")

    if roll_back:
        before_the_change = cluster[1].call("dcm", "cluster_history")[-2]["version"]
        result = cluster[1].covey("cluster", "rollback", str(before_the_change), "--yes", "--wait")
    else:
        Path("approved").touch()
        result = cluster[1].covey("cluster", "rollout", "retry")
    assert result.code == 0, result
    cluster[1].wait("the end of the rollout", lambda status: status["state"] == "complete", ask=ROLLOUT)
    assert read_sites() == {"old" if roll_back else "new"}


def check_services(release: str, flags: Flags) -> None:
    """`web` starts by itself, once and on one node. `batch` waits for the operator."""
    client = flags.cluster[1]
    owner = flags.wait_for_row(client, lambda row: row["state"] == "running")["node"]
    assert flags.active == [f"{owner}.a", f"{owner}.b"]
    assert [line for line in flags.journal() if line.startswith("start")] == [f"start {owner}.a", f"start {owner}.b"]
    if release in since(V0_3):
        result = client.covey("failover", "start", "batch")
        assert result.code == 0, result
        flags.wait_for_row(client, lambda row: row["state"] == "running", "batch")
        assert len([flag for flag in flags.active if flag.endswith(".link")]) == 1


def is_content(findings: Any) -> bool:
    """Return whether `covey doctor` finds only the stored services' lack of fencing, and how the tests are run."""
    expected = "there is no fence device and no watchdog|Delegate=yes|isolation: inline"
    return all(re.search(expected, finding["message"]) for finding in findings)


def start_and_check(release: str, flags: Flags, *, roll_back: bool) -> None:
    """Start the stopped nodes of a release with this checkout, and use all that they have stored."""
    cluster = flags.cluster
    flags.journal()
    for node in cluster:
        node.python = PYTHONS[CURRENT]
        node.start()
    cluster.wait_online()
    cluster.wait_voting(1, 2, 3)
    cluster.wait_ready()
    check_keys(release, cluster)
    if release in since(V0_7):
        check_jobs(cluster[3])
    if release in since(V0_4):
        check_rollout(cluster, roll_back=roll_back)
    if release in since(V0_2):
        check_services(release, flags)
    cluster[2].wait("doctor to be content", is_content, ask=("dcm", "doctor"))


# --- the recording ----------------------------------------------------------------------------------------------------


def record(release: str) -> None:
    with three_nodes(release, release) as flags:
        fill_and_stop(release, flags)
        for node in flags.cluster:
            for name in ("run", "failover", "dcm/logs"):
                shutil.rmtree(node.state / name)
        names = ["rollout.json", *(name + suffix for name in NAMES for suffix in ("", ".yaml", ".key", ".conf"))]
        with chdir(FIXTURES):  # The check looks for the working directory.
            check_anonymous(flags.cluster[1], *(path for node in flags.cluster for path in node.state.rglob("*")))
        with tarfile.open(FIXTURES / release / ARCHIVE_NAME, "w:xz") as archive:
            for name in names:
                archive.add(name, filter=without_owner)


if __name__ == "__main__":
    record(sys.argv[1])
