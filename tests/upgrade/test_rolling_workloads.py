"""Rolling upgrades of a cluster with files, a rollout, a silence, a fence device and a replicated database.

Each is judged from outside: on the hosts' files, by what the response and the fence agent have run, and by a client of
PostgreSQL. Part of `make long-test SUITE=upgrade`.
"""

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from covey.testing import Cluster, Node
from support.failover.devices import Devices
from support.postgresql import needs_postgresql
from support.waiting import block_until
from upgrade.databases import SERVICE, DatabaseClient, Databases
from upgrade.mixed_cluster import (
    CURRENT,
    PYTHONS,
    form_with_three_servers,
    make_primary,
    nodes_of,
    run_released,
    upgrade,
)
from upgrade.releases import PREVIOUS

pytestmark = [pytest.mark.long, pytest.mark.cluster, needs_postgresql]

NAMES = ("n1", "n2", "n3")
ROLLOUT = ("resources", "rollout_status")


def run(node: Node, *words: str) -> str:
    """Run a command that must succeed, with the version of covey that the node has."""
    version = next(version for version, python in PYTHONS.items() if python == node.python)
    result = run_released(version, node, *words)
    assert result.returncode == 0, result
    return result.stdout


def apply(node: Node, sections: dict[str, Any], *options: str) -> None:
    file = node.file.with_name("cluster.yaml")
    file.write_text(json.dumps({"covey": 1, **sections}))
    run(node, "cluster", "apply", str(file), "--yes", *options)


@dataclass
class ReplicatedCluster:
    """Three registry servers with the database, and a client that writes to it throughout."""

    cluster: Cluster
    databases: Databases
    client: DatabaseClient

    def check_primary(self, node: Node) -> None:
        """The node must commit, and every copy must have all that has ever been acknowledged."""
        self.databases.wait_until_redundant(node, node.name)
        self.client.wait_for_commits(node.name)
        self.databases.check_rows(list(self.client.acknowledged))

    def switch_over(self, caller: Node, target: Node) -> None:
        run(caller, "failover", "move", SERVICE, "--to", target.name)
        self.check_primary(target)

    def wait_for_successor(self, former: Node) -> Node:
        """Return the other node on which the client commits next."""
        known = len(self.client.acknowledged)

        def successors() -> set[str]:
            return set(list(self.client.acknowledged.values())[known:]) - {former.name}

        block_until(successors, f"commits after the loss of {former.name}", 180)
        (name,) = successors()
        return self.cluster[NAMES.index(name) + 1]


@contextmanager
def replicated_cluster(lease: str) -> Iterator[ReplicatedCluster]:
    """Yield a cluster of the previous release, with the primary on n1."""
    with (
        nodes_of(*[PREVIOUS] * 3, isolation="inline", hardware=True) as cluster,
        closing(Databases(cluster)) as databases,
    ):
        form_with_three_servers(cluster)
        cluster.wait_ready()
        apply(cluster[1], {"failover": databases.service(lease=lease, stop_timeout="10s")})
        with closing(DatabaseClient(databases)) as client:
            replicated = ReplicatedCluster(cluster, databases, client)
            replicated.check_primary(cluster[1])
            yield replicated


class Files:
    """A file, a template, and the file `site`, whose change passes its check only once it is approved."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        for name in NAMES:
            (directory / name).mkdir()
            (directory / name / "motd").write_text("original\n")

    def _declarations(self, site: str) -> dict[str, Any]:
        values = {
            "motd": {"Content": "welcome\n"},
            "peers": {
                "Template": "{{ node.name }} of{% for each in nodes %} {{ each.name }}:{{ port }}{% endfor %}\n",
                "Variables": {"port": 80},
            },
            "site": {"Content": site},
        }
        declarations: dict[str, Any] = {}
        for file, shared in values.items():
            paths = {name: {"Path": str(self._directory / name / file)} for name in NAMES}
            declarations[file] = {"class": "File", "values": paths["n1"] | shared, "per_node": paths}
        check = 'cd "$0" && { test -e approved || grep -q old "$COVEY_NODE_NAME/site"; }'
        declarations["site"]["rollout"] = {"at_once": 1, "check": ["sh", "-c", check, str(self._directory)]}
        return {"resources": declarations}

    def declare_and_halt(self, node: Node) -> None:
        apply(node, self._declarations("old\n"), "--wait")
        apply(node, self._declarations("new\n"), "--no-wait")
        self._halted = node.wait("the halt", lambda status: status["state"] == "halted", ask=ROLLOUT)
        self._wait_for_contents("old\n")

    def park(self, node: Node) -> None:
        """Roll out another file, which leaves the failed change aside."""
        path = self._directory / "other"
        other = {"class": "File", "nodes": [node.name], "values": {"Path": str(path), "Content": "other\n"}}
        apply(node, {"resources": {"other": other}}, "--wait")
        assert path.read_text() == "other\n"
        self._halted = node.wait("the halt", lambda status: status["state"] == "halted", ask=ROLLOUT)
        assert self._halted["unfinished"] == ["site"]

    def _wait_for_contents(self, site: str) -> None:
        def contents() -> dict[str, dict[str, str]]:
            return {
                name: {file: (self._directory / name / file).read_text() for file in ("motd", "peers", "site")}
                for name in NAMES
            }

        wanted = {
            name: {"motd": "welcome\n", "peers": f"{name} of n1:80 n2:80 n3:80\n", "site": site} for name in NAMES
        }
        block_until(lambda: contents() == wanted, "the declared contents on every node")

    def check_enforced_and_halted(self, node: Node) -> None:
        """The node must undo edits, with the content from before the rollout, and keep the copy of the original."""
        for file in ("motd", "peers", "site"):
            (self._directory / node.name / file).write_text("edited\n")
        self._wait_for_contents("old\n")
        saved = {copy.suffix: copy.read_text() for copy in node.state.glob("files/saved/motd-*/[0-9]*")}
        assert saved == {".original": "original\n", ".edited": "edited\n"}
        status = node.call(*ROLLOUT)
        assert (status["state"], status["id"]) == ("halted", self._halted["id"])

    def finish_rollout(self, node: Node) -> None:
        (self._directory / "approved").touch()
        run(node, "cluster", "rollout", "retry")
        node.wait("the end of the rollout", lambda status: status["state"] == "complete", ask=ROLLOUT)
        self._wait_for_contents("new\n")


class Alerts:
    """Two conditions that fire on every node. One of them is silenced."""

    def __init__(self, directory: Path) -> None:
        self._pages = directory / "pages"
        self._pages.touch()

    def fire(self, node: Node) -> None:
        def sections(event: str) -> dict[str, Any]:
            condition = {"class": "Host", "event": event, "responses": ["page"]}
            command = ["sh", "-c", 'echo "$COVEY_CONDITION" >>"$0"', str(self._pages)]
            return {
                "conditions": {"sent": condition, "silenced": condition},
                "responses": {"page": {"command": command}},
            }

        apply(node, sections("false"))
        run(node, "condition", "silence", "silenced", "--for", "1d", "--reason", "an upgrade")
        apply(node, sections("true"))
        block_until(lambda: len(self._sent()) >= 3, "an alert from every node")
        self.check_silenced(node)

    def _sent(self) -> list[str]:
        return sorted(self._pages.read_text().split())

    def check_silenced(self, node: Node) -> None:
        def has_fired_everywhere(shown: Any) -> bool:
            return [record["state"] for record in shown["records"]] == ["fired"] * 3

        node.wait("the silenced alerts", has_fired_everywhere, ask=("resources", "condition_show"), name="silenced")
        assert self._sent() == ["sent"] * 3

    def end_silence(self, node: Node) -> None:
        run(node, "condition", "unsilence", "silenced")
        block_until(lambda: self._sent() == ["sent"] * 3 + ["silenced"] * 3, "the alerts that were held back")


def test_files_a_rollout_a_silence_a_fence_device_and_a_database_survive(tmp_path: Path) -> None:
    files, alerts, devices = Files(tmp_path), Alerts(tmp_path), Devices(tmp_path)
    with replicated_cluster(lease="30s") as replicated:
        first, second, third = replicated.cluster
        apply(first, {"fencing": {"bmc": devices.entry("bmc", list(NAMES))}})
        alerts.fire(first)
        files.declare_and_halt(first)
        files.park(first)

        def check_upgraded(node: Node) -> None:
            replicated.cluster.wait_voting(1, 2, 3)
            make_primary(node)
            files.check_enforced_and_halted(node)
            alerts.check_silenced(node)
            run(node, "failover", "fence", NAMES[node.number % 3], "--test")
            assert devices.calls == []

        upgrade(second)
        replicated.check_primary(first)
        check_upgraded(second)
        replicated.switch_over(first, second)  # from the release to this checkout
        replicated.switch_over(second, third)  # and back

        upgrade(first)
        replicated.check_primary(third)
        check_upgraded(first)

        assert third.stop() == 0  # The last released node hands its primary over as it stops.
        primary = replicated.wait_for_successor(third)
        third.python = PYTHONS[CURRENT]
        third.start()
        replicated.check_primary(primary)
        check_upgraded(third)

        files.finish_rollout(third)
        alerts.end_silence(third)
        replicated.databases.power_off(primary)
        replicated.wait_for_successor(primary)
        assert devices.calls == [f"bmc off {primary.name}"]
        replicated.databases.check_rows(list(replicated.client.acknowledged))


@pytest.mark.parametrize("lost", ["released", "current"])
def test_a_node_of_the_other_version_takes_over_from_a_lost_primary(lost: str) -> None:
    with replicated_cluster(lease="30s") as replicated:
        first, second, third = replicated.cluster
        for node in (second, third) if lost == "released" else (second,):
            upgrade(node)
            replicated.cluster.wait_voting(1, 2, 3)
            replicated.check_primary(first)
        primary = first
        if lost == "current":
            primary = second
            replicated.switch_over(second, second)

        replicated.databases.power_off(primary)
        successor = replicated.wait_for_successor(primary)
        assert successor.python != primary.python
        primary.start()
        replicated.check_primary(successor)


@pytest.mark.parametrize("daemon", ["paused", "killed"])
def test_the_primary_keeps_running_while_the_daemons_are_replaced(daemon: str) -> None:
    """The package pauses the services for its restart. A daemon that is killed leaves them to the released guard."""
    with replicated_cluster(lease="3m") as replicated:
        first, second, third = replicated.cluster
        start_time = "SELECT pg_postmaster_start_time()"
        started_at = replicated.databases.servers["n1"].sql(start_time)

        for node in (second, first, third):
            if daemon == "paused":
                run(node, "failover", "pause")
                node.wait("the pause", lambda item: item["value"].get("unguarded"), ask=("registry", "get"),
                          key=f"/failover/state/{SERVICE}")  # fmt: skip
                upgrade(node)
                run(node, "failover", "resume")
            else:
                node.kill()
                node.python = PYTHONS[CURRENT]
                node.start()
            replicated.cluster.wait_online()
            replicated.cluster.wait_voting(1, 2, 3)
            replicated.check_primary(first)

        assert replicated.databases.servers["n1"].sql(start_time) == started_at
        replicated.switch_over(first, second)
