"""The refusals of a `Plugin` that need no process. `tests/cluster/test_cluster_plugin_plans.py` has the others."""

from pathlib import Path

import pytest
import yaml
from covey.components.daemon.hosting.feature_handlers import FeatureHandlers
from covey.components.daemon.process.test_harness import HostedNode
from covey.config.capabilities import PACKAGES
from covey.controllers.packages.manifest import Need
from covey.errors import InvalidFile
from covey.testing import clock, cluster, node
from support.packages import make_manifest, make_wheel

__all__ = ["clock", "cluster", "node"]  # fixtures

pytestmark = pytest.mark.slow


def refuse(node: HostedNode, directory: Path, name: str = "s3") -> str:
    wheel = make_wheel(directory, "covey-s3", "1.0", {}, tag="cp39-cp39-win_amd64")
    manifest, contents = make_manifest(wheel, needs=[Need("pydantic", "<2", "covey-s3")])
    node.call("resources", "content_stage", contents=list(contents.values()))
    resources = {
        "s3": {"class": "Plugin", "values": {"Name": name, "Package": manifest.reference}},
        "logs": {"class": "Bucket", "values": {"Name": "logs"}},
    }
    with pytest.raises(InvalidFile) as raised:
        node.call("dcm", "cluster_apply", text=yaml.safe_dump({"covey": 1, "resources": resources}), plan=True)
    assert "Bucket" not in raised.value.message
    return raised.value.message


def test_each_reason_why_a_node_cannot_run_a_package_is_named(node: HostedNode, tmp_path: Path) -> None:
    refusal = refuse(node, tmp_path)
    assert "`isolation: inline`" in refusal
    assert "covey_s3-1.0-cp39-cp39-win_amd64.whl is for another platform" in refusal
    assert "covey-s3 requires pydantic<2" in refusal
    assert "'file' is the name of a built-in plugin" in refuse(node, tmp_path, "file")


def test_a_plugin_is_refused_until_every_node_announces_packages(
    node: HostedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    declared = FeatureHandlers.declared_features
    monkeypatch.setattr(FeatureHandlers, "declared_features", lambda self: sorted(set(declared(self)) - {PACKAGES}))
    assert "a Plugin needs all nodes upgraded" in refuse(node, tmp_path)
