"""The broker was never told of the classes: recordings lacked them, and no value of any resource was shown in a tap."""

from __future__ import annotations

from collections.abc import Callable

from covey.testing import HostedCluster, clock, cluster

__all__ = ["clock", "cluster"]


def test_the_broker_knows_what_the_controllers_have(cluster: Callable[..., HostedCluster]) -> None:
    node = cluster(controllers={"host": {}})[1]
    classes = {one["class"] for one in node.call("resources", "classes")["items"]}
    assert {one["name"] for one in node.call("bus", "tap_state")["classes"]} == classes != set()
