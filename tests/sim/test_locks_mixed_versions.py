"""Leases among servers of two releases, in the simulator. `make long-test SUITE=upgrade` runs the real release."""

from __future__ import annotations

from typing import Any

import msgspec
from covey.bus.machine import Effect, Send
from covey.components.registry.machine import RegistryMachine
from covey.components.registry.messages import Caller, GrantLease, Status
from covey.components.registry.raft.peer_messages import AppendEntriesResponse, RebuildRequest
from covey.errors import LeasesUnavailable
from support.registry.cluster import CLIENT_NODES, RegistryCluster


def mixed_cluster(old: set[int], spares: int = 0) -> RegistryCluster:
    """The servers in `old` report format 1 and must never hold a lease. Server 1 is the primary."""

    class Server(RegistryMachine):
        def step(self, now: float, event: Any = None) -> list[Effect]:
            effects = super().step(now, event)
            if self.node not in old:
                return effects
            assert self._log_format() == 1, "an older server received a lease"
            return [as_old(effect) for effect in effects]

    def as_old(effect: Effect) -> Effect:
        if isinstance(effect, Send) and isinstance(effect.message, AppendEntriesResponse | RebuildRequest):
            return Send(effect.to, msgspec.structs.replace(effect.message, format=1))
        return effect

    cluster = RegistryCluster(1, 3, spares, machine=Server)
    if cluster.wait_writable() != 1:
        cluster.transfer_leadership(1)
    cluster.world.run(3.0)
    assert cluster.wait_writable() == 1
    return cluster


def execute(cluster: RegistryCluster, request: Any, node: int = CLIENT_NODES[0]) -> Any:
    call = cluster.clients.call(node, request, remember=False)
    cluster.world.eventually(lambda: call.is_over, 10.0)
    return call.result


def grant(cluster: RegistryCluster) -> Any:
    return execute(cluster, GrantLease(cluster.clients.new_request_id(), 600, Caller()))


def test_leases_are_refused_until_the_last_server_is_upgraded() -> None:
    old = {3}
    cluster = mixed_cluster(old)
    assert "an older release runs on node 3" in grant(cluster).message
    cluster.crash(3)
    cluster.world.run(3.0)
    assert isinstance(grant(cluster), LeasesUnavailable)
    old.clear()
    cluster.start(3)
    cluster.world.run(1.0)
    assert grant(cluster)["ttl"] == 600


def test_the_first_lease_does_not_need_the_failed_primary() -> None:
    cluster = mixed_cluster(set())
    cluster.crash(1)
    cluster.wait_writable()
    assert grant(cluster)["ttl"] == 600


def test_an_older_server_that_is_added_later_gets_no_data_and_no_vote() -> None:
    old = {4}
    cluster = mixed_cluster(old, spares=1)
    grant(cluster)
    cluster.change_servers("define", 4)
    cluster.world.run(3.0)
    cluster.crash(1, down=1.0)
    cluster.world.run(6.0)
    added = execute(cluster, Status(), cluster.primary)["servers"][-1]
    assert (added["number"], added["voter"], added["outdated"]) == (4, False, True)
    old.clear()
    cluster.settle()
    assert cluster.voters == [1, 2, 3, 4]
