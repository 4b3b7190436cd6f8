"""A node does not join a member that reports an outdated release. tests/upgrade repeats this with real releases."""

import functools
from unittest.mock import AsyncMock

import pytest
from covey.components.daemon.hosting.feature_handlers import FeatureHandlers
from covey.components.dcm.lifecycle import outdated_nodes
from covey.testing import clock, cluster

__all__ = ["clock", "cluster"]  # fixtures


def wait_for_state(node, state):
    for _ in range(120):
        if (status := node.call("dcm", "cluster_status"))["node_state"] == state:
            return status
        node.clock.advance(0.25)
    pytest.fail(f"the node is {status['node_state']}, not {state}")


def test_a_joining_node_waits_until_an_outdated_member_is_upgraded(cluster, monkeypatch):
    versions = {}
    version = FeatureHandlers.version

    @functools.wraps(version)
    def report_version(self):
        return versions.get(self._local_node.bus.node.number) or version(self)

    monkeypatch.setattr(FeatureHandlers, "version", report_version)
    monkeypatch.setattr(outdated_nodes, "read_advertised_features", AsyncMock(return_value={}))
    first, second = cluster(2)
    second.call("dcm", "node_offline", wait=True)

    versions[1] = "0.9.0"
    second.call("dcm", "node_online")
    assert wait_for_state(second, "failed")["reason"].startswith("n1 runs a release older than 0.10.0")
    second.clock.advance(5)
    assert [node.call("dcm", "cluster_status")["node_state"] for node in (first, second)] == ["online", "failed"]

    versions[1] = "0.10.0"
    wait_for_state(second, "online")
