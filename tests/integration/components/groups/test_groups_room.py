"""A whole node makes room for new groups."""

from collections.abc import Callable
from functools import partial

import pytest
from covey.components.groups import service
from covey.components.groups.settings import Settings
from covey.components.management.diagnostics.doctor import groups as doctor
from covey.testing import HostedCluster, clock, cluster

__all__ = ["clock", "cluster"]  # fixtures


@pytest.mark.slow
def test_more_names_than_the_limit_can_be_used(
    cluster: Callable[..., HostedCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = Settings(max_groups=3)  # Two are the system's.
    monkeypatch.setattr(service, "GroupsEngine", partial(service.GroupsEngine, settings=settings))
    monkeypatch.setattr(doctor, "LIMITS", settings)
    (node,) = cluster(1)
    for name in ("a", "b", "a"):
        node.call("groups", "join", group=name)
        left = node.call("groups", "leave", group=name)
    assert node.call("groups", "join", group="b")["sequence"] > left["sequence"]
    assert "doctor.limit" in [finding["code"] for finding in node.call("dcm", "doctor")]
