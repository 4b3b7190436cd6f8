"""A real daemon whose file has `servers: [localhost]` and no secret."""

from collections.abc import Callable

import psutil
import pytest
from covey.testing import Cluster
from support.dcm.enrolling_nodes import configure, formed, wipe

pytestmark = pytest.mark.cluster


def test_a_standalone_node_forms_a_cluster_at_once_and_admits_nobody(nodes: Callable[..., Cluster]) -> None:
    node, other = nodes(2)
    node.file.write_text(
        f"cluster: {{name: trial, servers: [localhost]}}\nnode: {{name: n1, state_dir: n1, port: {node.port}}}\n"
        "isolation: inline\n"
    )
    node.start()
    formed(node, "n1", "n1")
    assert not [each for pid in node.processes() for each in psutil.Process(pid).net_connections("inet")]
    assert node.covey("tap", "--last", "5m", "--brief").out.count("dcm@127.0.0.1") == 0
    assert not [finding for finding in node.call("dcm", "doctor") if finding["severity"] == "error"]
    for words in (("define", other.address), ("prepare",)):
        result = node.covey("node", *words)
        assert result.code != 0 and "to let the cluster grow" in result.err


@pytest.mark.extended
def test_a_standalone_node_refuses_a_valid_token_and_the_backup_of_a_larger_cluster(
    nodes: Callable[..., Cluster],
) -> None:
    cluster = nodes(2)
    node, other = cluster
    original = node.file.read_text()
    standalone = original + "cluster: {name: prod, servers: [localhost]}\n"
    node.file.write_text(standalone)
    node.start()
    other.start()
    formed(node, "n1", "n1")
    other.wait("its start", lambda _: True)
    token = other.call("dcm", "node_prepare")["token"]
    assert "it admits no other node" in node.covey("node", "define", other.address, "--token", token).err

    small, large = cluster.folder / "small.backup", cluster.folder / "large.backup"
    node.call("registry", "put", key="/app/kept", value=42)
    assert node.covey("registry", "backup", str(small)).code == 0
    configure(cluster, servers=1)
    for each in cluster:
        assert each.covey("reload").code == 0
    formed(other, "n1 n2", "n1")
    assert node.covey("registry", "backup", str(large)).code == 0

    other.stop()
    wipe(node)
    node.file.write_text(standalone)
    assert (
        "the backup has 2 nodes" in node.covey("registry", "restore", str(large), "--node", str(node.file), "--yes").err
    )
    result = node.covey("registry", "restore", str(small), "--node", str(node.file), "--yes")
    assert result.code == 0, result.err
    node.start()
    formed(node, "n1", "n1")
    assert node.call("registry", "get", key="/app/kept")["value"] == 42
