"""An operator's command outlasts a slow registry."""

from unittest.mock import Mock

import pytest
from covey.components.management.failover.component.shared_state import mirror
from covey.testing import clock, cluster
from support.failover.pumps import SERVICE, pumps

__all__ = ["clock", "cluster", "pumps"]  # fixtures

pytestmark = pytest.mark.slow


def test_a_command_waits_for_its_write_as_long_as_its_caller_does(pumps, cluster, monkeypatch) -> None:
    (node,) = cluster(1, controllers={"pumps": {}})
    node.call("dcm", "cluster_apply", text=SERVICE, timeout=60)
    call_registry = Mock(wraps=mirror.call_registry)
    monkeypatch.setattr(mirror, "call_registry", call_registry)
    node.call("failover", "stop", name="water", timeout=40)
    assert max(call.kwargs["timeout"] for call in call_registry.call_args_list) > 30
