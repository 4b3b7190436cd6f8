"""The quota through a node that is not a registry server: changing it, and `doctor`."""

from collections.abc import Callable

import pytest
from covey.components.daemon.process.test_harness import HostedCluster
from covey.components.registry.settings import GIB, MIB
from covey.errors import BadArguments, QuotaExceeded
from covey.testing import clock, cluster

__all__ = ["clock", "cluster"]  # fixtures


@pytest.mark.slow
def test_a_full_registry_is_reported_and_recovers_when_its_quota_is_raised(
    cluster: Callable[..., HostedCluster],
) -> None:
    _, node = cluster(2)

    def severities() -> list[str]:
        findings = node.call("dcm", "doctor")
        return [finding["severity"] for finding in findings if finding["code"] == "doctor.quota"]

    def fill_to(fraction: float) -> None:
        missing = int(MIB * fraction) - node.call("registry", "status")["size_bytes"]
        node.call("registry", "put", key=f"/app/{fraction}", value="x" * missing)

    for quota_bytes in (-1, MIB - 1, 3 * GIB + 1):
        with pytest.raises(BadArguments):
            node.call("dcm", "registry_quota", quota_bytes=quota_bytes)
    node.call("dcm", "registry_quota", quota_bytes=2 * GIB)
    assert node.call("registry", "status")["quota_bytes"] == 2 * GIB

    node.call("dcm", "registry_quota", quota_bytes=MIB)
    for fraction, expected in ((0.7, []), (0.81, ["warning"]), (0.995, ["error"])):
        fill_to(fraction)
        assert severities() == expected
    leases = node.call("registry", "leases")
    for expiry in ({}, {"ttl": 3600}):
        with pytest.raises(QuotaExceeded):
            node.call("registry", "put", key="/app/more", value="x" * 10_000, **expiry)
    assert len(node.call("registry", "leases")) == len(leases)

    node.call("dcm", "registry_quota", quota_bytes=2 * MIB)
    assert node.call("registry", "put", key="/app/more", value="x" * 10_000)["succeeded"] and not severities()
