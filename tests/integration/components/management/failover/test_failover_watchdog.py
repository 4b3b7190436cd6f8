"""A watchdog that another program uses. /dev/null stands in for the device, and a directory for sysfs."""

import os
from pathlib import Path

import pytest
from covey.components.management.failover.host import watchdog
from covey.testing import clock, cluster
from support.failover.pumps import SERVICE, pumps, wait_for_state
from support.nodes.hosted_commands import with_commands

__all__ = ["clock", "cluster", "pumps"]  # fixtures

TAKEN = "the watchdog is in use by another program"


@pytest.mark.slow
def test_a_watchdog_in_use_is_reported_before_any_start(pumps, cluster, tmp_path: Path, monkeypatch) -> None:
    device = Path(os.devnull).stat().st_rdev
    state = tmp_path / f"dev/char/{os.major(device)}:{os.minor(device)}/state"
    state.parent.mkdir(parents=True)
    state.write_text("active\n")
    monkeypatch.setattr(watchdog, "SYSFS", tmp_path)
    components = {"failover": {"options": {"watchdog": os.devnull}}}
    (node,) = with_commands(cluster(controllers={"pumps": {}}, components=components))

    def is_reported() -> bool:
        node.clock.advance("2s")
        return TAKEN in str(node.call("dcm", "doctor", timeout=60))

    node.call("failover", "standby", name="n1")
    assert TAKEN in str(node.call("dcm", "cluster_apply", text=SERVICE, timeout=60)["warnings"])
    wait_for_state(node, "stopped")
    assert is_reported()
    state.write_text("inactive\n")
    assert not is_reported()
    state.write_text("active\n")
    assert is_reported()
    assert pumps.journal == []
