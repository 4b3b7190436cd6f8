"""Three registry servers in network namespaces, through complete, partial and one-way partitions.

Clients on every node write, read and watch throughout, and their history is checked for linearizability.
"""

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest
from covey.errors import CoveyError
from covey.testing import Node
from support.nodes.netns_cluster import NetCluster, can_build_network
from support.registry.workload import (
    Workload,
    check_after_recovery,
    primary_and_followers,
    status,
    wait_for_three_voters,
)

pytestmark = pytest.mark.skipif(not can_build_network(), reason="needs root, ip(8), namespaces, veth and bridge")

REFUSAL_TIMEOUT_SECONDS = 40.0
"""The time until the minority refuses writes immediately. An idle host needs about 7 s."""


@pytest.fixture
def cluster() -> Iterator[NetCluster]:
    cluster = NetCluster(3, 3)
    with closing(cluster):
        try:
            cluster.up()
            yield cluster
        finally:
            cluster.show()


@contextmanager
def client_load(cluster: NetCluster, name: str) -> Iterator[Workload]:
    """Run clients while all servers vote. Afterwards, heal the network and check the clients' history."""
    wait_for_three_voters(cluster)
    clients = Workload([node.state for node in cluster], f"/app/{name}/")
    clients.start_and_wait()
    try:
        yield clients
    finally:
        cluster.heal()
    check_after_recovery(cluster, clients)


def wait_for_immediate_refusal(node: Node, partition_time: float) -> None:
    """Wait until a node refuses a write immediately because it has no quorum."""
    while True:
        start_time = time.monotonic()
        try:
            node.call("registry", "put", key="/app/minority", value=start_time)
            code = ""
        except CoveyError as error:
            code = error.code
        if code == "registry.no_quorum" and time.monotonic() - start_time < 0.5:
            return
        assert time.monotonic() - partition_time < REFUSAL_TIMEOUT_SECONDS, (
            f"{code or 'it was written'} after {time.monotonic() - start_time:.1f} s"
        )


def isolated_primary_refuses_writes_and_is_replaced(cluster: NetCluster, load: Workload) -> None:
    primary, follower, _ = primary_and_followers(cluster)
    before = status(primary)["epoch"]
    stale_read = {"key": "/cluster/definition", "consistency": "stale"}
    cluster.isolate(primary)
    partition_time = time.monotonic()
    wait_for_immediate_refusal(primary, partition_time)
    result = primary.covey("registry", "put", "/app/minority", "new", "-o", "json")
    assert result.code == 6 and "a majority of the servers is unreachable or damaged" in result.error["message"]
    assert primary.call("registry", "get", **stale_read)["consistency"] == "stale"
    load.wait_for_writes()
    elected = status(follower)["epoch"]
    assert elected > before
    cluster.heal()
    wait_for_three_voters(cluster)
    assert status(primary)["epoch"] == elected, "the old primary's return must not cause an election"


def partial_partition_causes_no_election(cluster: NetCluster, load: Workload) -> None:
    primary, follower, other_follower = primary_and_followers(cluster)
    before = status(primary)["epoch"]
    cluster.partition(primary, follower)
    # This follower has lost the primary, but the third server has not, and so rejects its pre-vote.
    wait_for_immediate_refusal(follower, time.monotonic())
    load.wait_for_writes(60)
    assert status(primary)["epoch"] == status(follower)["epoch"] == status(other_follower)["epoch"] == before
    cluster.heal()
    wait_for_three_voters(cluster)
    follower_status = follower.wait(
        "the follower to find the primary", lambda reply: reply["primary"], ask=("registry", "status")
    )
    assert follower_status["primary"] == primary.number and follower_status["epoch"] == before


def primary_that_cannot_send_is_replaced(cluster: NetCluster, load: Workload) -> None:
    primary, follower, other_follower = primary_and_followers(cluster)
    before = status(primary)["epoch"]
    cluster.drop_outbound(primary, follower, other_follower)
    follower.wait(
        "another primary", lambda reply: reply["epoch"] > before and reply["writable"], ask=("registry", "status")
    )
    load.wait_for_writes()


@pytest.mark.extended
def test_registry_stays_linearizable_through_partitions(cluster: NetCluster) -> None:
    """The scenarios share one cluster, because its start takes longer than any of them."""
    for scenario in (
        isolated_primary_refuses_writes_and_is_replaced,
        partial_partition_causes_no_election,
        primary_that_cannot_send_is_replaced,
    ):
        with client_load(cluster, scenario.__name__) as clients:
            scenario(cluster, clients)
