"""A host that joins after a recovery of the registry has been dealt with ends no alert that never fired."""

import json
import shutil
from collections.abc import Callable

import covey
import pytest
from covey.components.daemon.process.test_harness import HostedCluster, HostedNode
from covey.components.management.alerts.conditions import definition_watch, sent_alerts
from covey.components.management.alerts.conditions.sent_alerts import SenderReport, is_recovery_settled
from covey.testing import clock, cluster
from support.http_receiver import http_receiver

__all__ = ["clock", "cluster"]  # fixtures


def replace_host(node: HostedNode) -> None:
    node.call("dcm", "node_offline")
    node.clock.advance("3s")
    shutil.rmtree(node.state / "sent-alerts")
    node.call("dcm", "node_online")
    node.clock.advance("8s")


@pytest.mark.slow
@pytest.mark.usefixtures("instant_threads")
def test_only_the_first_host_of_a_node_after_a_recovery_restates_its_alerts(
    cluster: Callable[..., HostedCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sent_alerts, "CHECK_SECONDS", 2.0)
    first, second = cluster(nodes=2, controllers={"host": {}})
    with http_receiver() as receiver:
        responses = {"pager": {"webhook": receiver.url, "on": "both", "built_in_conditions": True}}
        first.call("resources", "condition_define", text=json.dumps({"covey": 1, "responses": responses}))
        recovered_at = int(covey.now().timestamp())
        monkeypatch.setattr(definition_watch, "last_recovery_time", lambda _: recovered_at)
        replace_host(second)
        assert ("resource-unreadable", "rearmed") in [
            (body["condition"], body["state"]) for body in receiver.accepted()
        ]
        receiver.requests.clear()
        (second.state / first.call("dcm", "local")["cluster_id"] / "alerts.json").unlink(missing_ok=True)
        replace_host(second)
        assert receiver.accepted() == []


def test_a_new_node_has_nothing_to_end_if_every_earlier_node_has_kept_its_list() -> None:
    senders = [(1, 10.0), (2, 10.0)]
    first, second = (SenderReport(node, 100, 10.0, senders) for node in (1, 2))
    assert is_recovery_settled(3, [first, second], 100)
    assert not is_recovery_settled(3, [first], 100)
    assert not is_recovery_settled(2, [first], 100)
    assert not is_recovery_settled(2, [first, second], 200)
