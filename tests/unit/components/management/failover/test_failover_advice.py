"""Advice about registry servers suits each kind of cluster."""

from covey.components.management.failover.component.explanations.explain import WITNESS_HINT
from covey.components.policy.quorum_loss import describe_way_out


def test_only_a_node_without_a_replica_points_to_a_backup() -> None:
    assert "registry restore" in describe_way_out([], "", is_on_etcd=False)
    assert "registry restore" not in describe_way_out([], "/var/lib/covey", is_on_etcd=False)


def test_a_witness_can_enrol_or_be_defined() -> None:
    assert "cluster.servers" in WITNESS_HINT and "define-server" in WITNESS_HINT
