"""A node that was away while all other nodes were replaced finds its cluster again."""

from collections.abc import Callable

import pytest
from covey.config import cluster_secret
from covey.testing import Cluster, Node
from support.dcm.enrolling_nodes import configure, formed, secret_of

pytestmark = pytest.mark.cluster

ClusterFactory = Callable[..., Cluster]


def succeed(node: Node, *lines: str) -> None:
    for line in lines:
        answer = node.covey(*line.split())
        assert answer.code == 0, answer


@pytest.mark.extended
def test_nodes_rejoin_with_the_secret_although_their_files_list_removed_servers(nodes: ClusterFactory) -> None:
    cluster = nodes(5)
    configure(cluster, servers=3)
    first, second, old_server, worker, new = cluster
    for node in cluster:
        node.start()
    formed(first, "n1 n2 n3 n4 n5", "n1 n2 n3")
    # The two nodes must know nothing of the new one, so it gets a definition after they have left.
    succeed(first, "node undefine n5 --yes", "node offline n4 --wait")
    for node in (old_server, worker):
        node.wait("the undefine of n5", lambda status: len(status["nodes"]) == 4)
    assert old_server.stop() == 0
    succeed(first, "registry undefine-server n3", "node readmit n5")
    assert worker.stop() == 0
    formed(first, "n1 n2 n5", "n1 n2")
    succeed(new, "registry define-server n5 --wait", "registry put /app/kept 1")
    for name in ("n1", "n2"):
        succeed(new, f"registry undefine-server {name}", f"node undefine {name} --yes")
    assert (first.stop(), second.stop()) == (0, 0)

    secret = secret_of(old_server).read_bytes()
    secret_of(old_server).unlink()
    cluster_secret.create(secret_of(old_server))
    old_server.start()
    old_server.wait("its search to fail", lambda status: "no registry server of prod responds" in status["reason"])
    advice = " ".join(finding["hint"] for finding in old_server.call("dcm", "doctor", timeout=60))
    assert "If they were replaced" in advice and "to cluster.servers" not in advice

    secret_of(old_server).write_bytes(secret)
    worker.start()
    worker.wait("the new member", lambda status: "n5" in [node["name"] for node in status["nodes"]])
    succeed(new, "node online n4")
    formed(new, "n3 n4 n5", "n5")
    assert old_server.call("registry", "get", key="/app/kept")["value"] == "1"


@pytest.mark.extended
def test_without_a_secret_the_advice_of_doctor_brings_the_node_back(nodes: ClusterFactory) -> None:
    old, lost, new = nodes(3)
    for node in (old, lost, new):
        node.start()
    for node in (old, lost, new):
        node.wait_up()
    succeed(old, "cluster define prod --wait")
    old.define(lost)
    lost.wait_online()
    assert lost.stop() == 0
    old.define(new)
    new.wait_online()
    succeed(new, "registry define-server n3 --wait", "registry undefine-server n1", "node undefine n1 --yes")
    lost.start()
    lost.wait("its join to wait", lambda status: "no registry server of prod responds" in status["reason"])
    assert "`covey node offline` and `covey node prepare` here" in str(lost.call("dcm", "doctor", timeout=60))

    succeed(lost, "node offline --wait")
    succeed(new, "node undefine n2 --yes")
    new.define(lost)
    formed(new, "n2 n3", "n3")
