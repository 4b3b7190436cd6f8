"""The broker knows the resource classes, which taps and recordings need in order to show values."""

from collections.abc import Callable

import pytest
from covey.testing import HostedCluster, clock, cluster

__all__ = ["clock", "cluster"]


@pytest.mark.slow
def test_the_broker_knows_the_classes_of_the_controllers(cluster: Callable[..., HostedCluster]) -> None:
    node = cluster(controllers={"host": {}})[1]
    items = node.call("resources", "classes")["items"]
    classes = {item["class"] for item in items if "scope" not in item}  # The health classes have no controller.
    assert {item["name"] for item in node.call("bus", "tap_state")["classes"]} == classes != set()
