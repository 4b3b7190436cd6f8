"""Whether the nodes undo a change with which a stopped failover service does not start."""

import json

import pytest
from covey.testing import clock, cluster
from support.failover.valves import define, valves, wait_until_running
from support.nodes.hosted_commands import with_commands

__all__ = ["clock", "cluster", "valves"]  # fixtures

pytestmark = pytest.mark.slow


def wait_for_rollout(node, state):
    node.wait(
        f"a rollout that is {state}", lambda status: status["state"] == state, ask=("resources", "rollout_status")
    )


def stop_during_first_start(node, valves):
    valves.held.add("Start fast")
    define(node, fast={"restarts": 0})
    wait_until_running(node, valves, "n1.fast")
    node.call("failover", "stop", name="fast", wait=False)
    node.wait("the stop", lambda row: row["state"] != "starting", ask=("failover", "why"), name="fast")
    valves.held.clear()
    node.call("failover", "stop", name="fast", timeout=60)


def stop_before_first_claim(node, valves):
    define(node, fast={"restarts": 0})
    node.call("failover", "stop", name="fast", timeout=60)


def apply_site(node, files, text, **keys):
    site = {
        "class": "File",
        "values": {"Content": text},
        "per_node": {file.name: {"Path": str(file)} for file in files},
        "on_change": [{"class": "Valve", "key": "fast", "action": "Reload"}],
        **keys,
    }
    node.call("dcm", "cluster_apply", text=json.dumps({"covey": 1, "resources": {"site": site}}), timeout=60)


def assert_typo_is_taken_back(node, files, **keys):
    apply_site(node, files, "typo", **keys)
    wait_for_rollout(node, "waiting")
    assert [file.read_text() for file in files] == ["typo", "typo"]
    node.call("failover", "start", name="fast", wait=False)
    wait_for_rollout(node, "halted")
    node.wait("the earlier files", lambda _: all(file.exists() and file.read_text() == "good" for file in files))


@pytest.mark.parametrize(
    ("stop", "keys"), [(stop_during_first_start, {}), (stop_before_first_claim, {"rollout": {"at_once": 1}})]
)
def test_a_service_without_a_recorded_start_gets_its_earlier_file_back(valves, cluster, stop, keys):
    node, _ = with_commands(cluster(2, controllers={"valves": {}, "file": {}}))
    files = [valves.settings / name for name in ("n1", "n2")]
    node.clock.advance("2s")
    apply_site(node, files, "good", **keys)
    wait_for_rollout(node, "complete")
    stop(node, valves)
    assert "proven" not in node.call("registry", "get", key="/failover/state/fast")["value"]
    assert_typo_is_taken_back(node, files, **keys)


def test_a_failed_start_brings_back_a_first_version_that_was_never_checked(valves, cluster):
    node, _ = with_commands(cluster(2, controllers={"valves": {}, "file": {}}))
    files = [valves.settings / name for name in ("n1", "n2")]
    node.clock.advance("2s")
    stop_during_first_start(node, valves)
    apply_site(node, files, "good")
    wait_for_rollout(node, "waiting")
    assert_typo_is_taken_back(node, files)
    node.wait("the start", lambda row: row["state"] == "running", ask=("failover", "why"), name="fast")
