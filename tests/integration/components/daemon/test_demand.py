"""The built-in components that start on demand cost a node one watch in all."""

from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from covey.bus.rpc.client import Client
from covey.components.client.registry.watch import RegistryChange, RegistryWatch
from covey.components.daemon.hosting import demand
from covey.components.dcm.plugins.declaration import Declaration
from covey.components.interfaces.queue import SERVICE
from covey.testing import HostedCluster, clock, cluster
from support.waiting import wait_until

__all__ = ["clock", "cluster"]  # fixtures


@pytest.mark.slow
def test_one_watch_serves_all_dormant_components_and_wakes_only_the_needed_one(
    cluster: Callable[..., HostedCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    watched: list[demand.Prefixes] = []

    def record_watch(bus: Client, prefixes: demand.Prefixes, **options: Any) -> AsyncIterator[RegistryChange]:
        if bus.node.number == 2:
            watched.append(prefixes)
        return RegistryWatch(bus, prefixes, **options)

    monkeypatch.setattr(demand, "RegistryWatch", record_watch)
    first, second = cluster(2)
    second.run(wait_until(lambda: watched))
    assert watched == [("/backups/", "/covey-apps/", "/failover/", "/queues/")]

    first.run(first.bus.queue("mail").put())
    second.run(wait_until(lambda: len(watched) > 1))
    assert watched[1:] == [("/backups/", "/covey-apps/", "/failover/")]
    second.call("dcm", "components_settled", wait=30)
    states = {row["name"]: row["state"] for row in second.call("dcm", "plugins")}
    assert states[SERVICE] == "running"
    assert states["backups"] == states["failover"] == "found"


def test_the_prefix_of_a_third_party_component_has_its_own_watch() -> None:
    declarations = [
        Declaration("failover", "covey.failover:main", on_demand="/failover/"),
        Declaration("backups", "covey.backups:main", on_demand="/backups/"),
        Declaration("shop", "shop:main", on_demand="not a prefix"),
    ]
    assert demand.group_prefixes(declarations) == {("/backups/", "/failover/"), ("not a prefix",)}
