"""The version that a rollback's plan reports, for `--if-version`."""

import pytest
from covey.components.management.cluster_file.apply import ClusterFileHandlers
from covey.testing import clock, cluster

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = pytest.mark.slow

NOTE = "covey: 1\nresponses: {note: {log: info}}\n"


def test_a_plan_names_no_newer_version_than_it_has_compared(cluster, monkeypatch) -> None:
    (node,) = cluster(1)
    version = node.call("dcm", "cluster_apply", text=NOTE, timeout=60)["current_version"]

    async def apply_meanwhile(*_arguments) -> bool:
        await node.bus.call("dcm", "cluster_apply", text=NOTE.replace("info", "debug"), timeout=60)
        return False

    monkeypatch.setattr(ClusterFileHandlers, "_has_later_removals", apply_meanwhile)
    planned = node.call("dcm", "cluster_rollback", version=version, plan=True, timeout=60)
    assert (planned["changes"], planned["current_version"]) == ([], version)
