"""A cluster of three registry servers can be deleted whichever of them are offline."""

from collections.abc import Callable

import pytest
from covey.components.dcm.membership.stopped_cluster import is_stopped
from covey.errors import NodeOnline
from covey.testing import HostedCluster, clock, cluster
from support.nodes.hosted_commands import with_commands

__all__ = ["clock", "cluster"]  # fixtures


@pytest.mark.parametrize(
    ("activities", "expected"),
    [
        ("active idle idle", True),
        ("active elsewhere silent", True),
        ("idle idle silent", True),
        ("active active idle", False),
        ("active silent silent", False),
        ("idle silent silent", False),
        ("active", False),
        ("idle", True),
    ],
)
def test_a_cluster_counts_as_stopped_only_if_no_quorum_can_exist(activities: str, expected: bool) -> None:
    by_number = dict(enumerate(activities.split()))
    assert is_stopped(by_number, by_number) is expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("offline", "force"), [((2, 3, 4), False), ((1, 2, 3, 4), False), ((2, 3), True), ((3,), True)]
)
def test_every_node_erases_its_data(cluster: Callable[..., HostedCluster], offline: tuple[int], force: bool) -> None:
    nodes = with_commands(cluster(4))
    first = nodes[1]
    for number in (2, 3):
        first.call("dcm", "registry_define_server", number=number, timeout=60)
    first.wait("three voters", lambda status: status["registry"].get("tolerates_now") == 1)
    for number in reversed(offline):
        nodes[number].call("dcm", "node_offline", wait=True, timeout=60)
    if force:
        with pytest.raises(NodeOnline, match="n4"):
            first.call("dcm", "cluster_undefine", which="test", timeout=120)
    result = first.call("dcm", "cluster_undefine", which="test", force=force, timeout=120)
    assert [member["erased"] for member in result["nodes"]] == [True] * 4
    for node in nodes:
        node.wait("the node to be in no cluster", lambda status: status["node_state"] == "undefined")
        assert not (node.state / result["id"]).exists()
