"""A restore while other nodes still have the cluster's data, which is newer than the backup."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from covey.testing import Cluster, Node
from support.dcm.enrolling_nodes import configure, formed, generating_keys, wipe

pytestmark = pytest.mark.cluster

ClusterFactory = Callable[..., Cluster]


def back_up(node: Node) -> list[str]:
    """Take a backup, and return the command that restores it on this node."""
    file = str(node.file.with_suffix(".backup"))
    assert node.covey("registry", "backup", file).code == 0
    return ["registry", "restore", file, "--node", str(node.file), "--yes"]


@pytest.mark.extended
def test_a_restore_is_refused_while_a_server_waits_for_a_quorum(nodes: ClusterFactory) -> None:
    """The refusal's advice keeps the writes since the backup, and a restore is possible once that server is stopped."""
    cluster = nodes(2, isolation="inline")
    generating_keys(cluster)
    configure(cluster, servers=2)
    lost, survivor = cluster
    for node in cluster:
        node.start()
    formed(lost, "n1 n2", "n1 n2")
    restore = back_up(lost)
    lost.call("registry", "put", key="/app/newer", value=1)
    survivor.kill()
    wipe(lost)
    survivor.start()
    survivor.wait("its join to begin", lambda status: status["node_state"] == "checking")

    refused = lost.covey(*restore)
    assert refused.code == 5 and "prod still has its data on n2" in refused.err, refused.err
    assert "`covey registry force` there" in refused.err
    assert survivor.covey("node", "offline", "--wait").code == 0
    assert lost.covey(*restore).code == 5
    assert survivor.covey("node", "online", "--no-wait").code == 0

    assert survivor.stop() == 0
    assert survivor.covey("registry", "force", "--yes").code == 0
    for node in cluster:
        node.start()
    formed(survivor, "n1 n2", "n1 n2")
    assert lost.call("registry", "get", key="/app/newer")["value"] == 1

    survivor.kill()
    wipe(lost)
    assert lost.covey(*restore).code == 0
