"""A class with `scope: cluster` on real daemons. `make long-test SUITE=actor` has the long series of faults."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
from covey.testing import Cluster, Node, running_cluster
from support.nodes.fake_packages import put_package
from support.waiting import block_until, wait_for_log

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("actors")]

CODE = """\
import json
import os
import pathlib
import threading

import covey

BACKEND = pathlib.Path(__file__).parents[1]


class Zones(covey.Controller):
    def describe(self):
        text = {"type": "string", "kind": "persistent"}
        attributes = {"Name": text, "Target": text | {"writable": True, "required": True}}
        record = {"version": 1, "scope": "cluster", "key": ["Name"], "change_deadline": "1m", "attributes": attributes}
        return {"covey": 5, "classes": {"Record": record}}

    def _note(self, method):
        hung = [path.stem for path in BACKEND.glob("*.hung") if os.path.exists(f"/proc/{path.stem}/exe")]
        with (BACKEND / "calls").open("a") as file:
            print(json.dumps({"node": self.node.name, "method": method, "hung": hung}), file=file, flush=True)

    def discover(self):
        self._note("discover")
        for path in BACKEND.glob("*.record"):
            yield covey.Found("Record", key={"Name": path.stem}, Target=path.read_text())

    def set(self, resource, values):
        self._note("set")
        if values["Target"] == "hang":
            (BACKEND / f"{os.getpid()}.hung").touch()
            threading.Event().wait()
        covey.write_atomic(BACKEND / f"{resource.key['Name']}.record", values["Target"].encode())

    def define(self, resource, values):
        self.set(resource, values)

    def undefine(self, resource):
        self._note("undefine")
        (BACKEND / f"{resource.key['Name']}.record").unlink()
"""


@pytest.fixture(scope="module")
def backend(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of the plugin, its records and its list of calls."""
    directory = tmp_path_factory.mktemp("zones")
    put_package(directory, "covey-zones", {"zones/__init__.py": CODE}, {"zones": "zones:Zones"})
    (directory / "www.record").write_text("a")
    return directory


@pytest.fixture(scope="module")
def zone_nodes(backend: Path) -> Iterator[Cluster]:
    with running_cluster(2, isolation="process", environment={"PYTHONPATH": str(backend)}) as nodes:
        yield nodes


def read_calls(backend: Path) -> list[dict[str, Any]]:
    complete_lines = (backend / "calls").read_text().split("\n")[:-1]
    return [json.loads(line) for line in complete_lines]


def actor_and_other(nodes: Cluster) -> list[Node]:
    (status,) = nodes[1].wait("an actor", lambda rows: rows and rows[0].get("node"), ask=("resources", "actors"))
    return sorted(nodes, key=lambda node: node.number != status["node"])


def test_commands_work_on_a_node_that_is_not_the_actor(zone_nodes: Cluster, backend: Path, tmp_path: Path) -> None:
    def run(*words: str) -> str:
        answer = other.covey(*words)
        assert answer.code == 0, answer
        return answer.out

    actor, other = actor_and_other(zone_nodes)
    earlier_calls = len(read_calls(backend))
    assert f"{actor.name}, with the fencing token" in run("plugin", "why", "zones")
    assert other.covey("plugin", "why", "zones", "-o", "json").data["actor"]["node_name"] == actor.name

    run("resource", "set", "Record", "www", "Target=b")
    assert (backend / "www.record").read_text() == "b"

    file = tmp_path / "cluster.yaml"
    file.write_text("{covey: 1, resources: {mail: {class: Record, values: {Name: mail, Target: c}}}}")
    output = run("cluster", "apply", str(file), "--wait")
    assert "actor:zones" in output and "the rollout is complete" in output
    assert (backend / "mail.record").read_text() == "c"

    file.write_text("{covey: 1, resources: {}}")
    run("cluster", "apply", str(file), "--prune", "--undefine", "--yes", "--allow-irreversible")
    assert [path.name for path in backend.glob("*.record")] == ["www.record"]
    assert {call["node"] for call in read_calls(backend)[earlier_calls:]} == {actor.name}


def test_a_change_that_ignores_its_cancellation_is_ended_before_the_next_actor_begins(
    zone_nodes: Cluster, backend: Path
) -> None:
    """The Resource Manager is frozen, so the controller's process must notice the end of the lease by itself."""
    actor, other = actor_and_other(zone_nodes)
    earlier_calls = len(read_calls(backend))
    (manager,) = [psutil.Process(pid) for pid, name in actor.processes().items() if name == "covey:resources"]
    with ThreadPoolExecutor(1) as thread:
        change = thread.submit(other.covey, "resource", "set", "Record", "www", "Target=hang")
        block_until(lambda: list(backend.glob("*.hung")), "the change to hang")
        manager.suspend()
        try:
            calls = block_until(
                lambda: [call for call in read_calls(backend)[earlier_calls:] if call["node"] == other.name],
                "a takeover",
            )
        finally:
            with suppress(psutil.NoSuchProcess):  # The daemon replaces a process that does not respond.
                manager.resume()
        assert calls[0] == {"node": other.name, "method": "discover", "hung": []}
        assert change.result().code != 0
    wait_for_log(actor.log, "unless set stops now, its process is ended")
