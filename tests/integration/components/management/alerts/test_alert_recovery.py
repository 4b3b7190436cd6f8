"""Which ends of cluster-wide alerts a webhook's receiver gets after a recovery of the registry."""

import shutil
from collections.abc import Callable, Iterator

import pytest
import yaml
from covey.bus import wall_clock
from covey.components.daemon.process.test_harness import HostedCluster, HostedNode
from covey.components.management.alerts.conditions import definition_watch, sent_alerts
from covey.components.management.alerts.health import lost_senders
from covey.testing import clock, cluster
from support.http_receiver import Receiver, http_receiver

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

Start = Callable[..., HostedCluster]


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with http_receiver() as server:
        yield server


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sent_alerts, "CHECK_SECONDS", 2.0)
    monkeypatch.setattr(sent_alerts, "CLOCK_SKEW_SECONDS", 2.0)
    monkeypatch.setattr(lost_senders, "REPORT_WAIT_SECONDS", 19.0)


def define(node: HostedNode, receiver: Receiver) -> None:
    responses = {"pager": {"webhook": receiver.url, "on": "both", "built_in_conditions": True}}
    text = yaml.safe_dump({"covey": 1, "responses": responses})
    node.call("resources", "condition_define", text=text)


def news(node: HostedNode, receiver: Receiver, after: str) -> list[tuple[str, str, str]]:
    node.clock.advance(after)
    bodies, receiver.requests = receiver.accepted(), []
    return sorted((body["condition"], body["key"]["Name"], body["state"]) for body in bodies)


def restart(node: HostedNode, meanwhile: Callable[[], None] = lambda: None) -> None:
    node.call("dcm", "node_offline")
    node.clock.advance("3s")
    meanwhile()
    node.call("dcm", "node_online")
    node.clock.advance("3s")


def recover(monkeypatch: pytest.MonkeyPatch, *returning: HostedNode) -> None:
    """Let the nodes learn of a recovery that has lost nothing."""
    returning[0].clock.advance("2s")
    at = int(wall_clock.now().timestamp())
    monkeypatch.setattr(definition_watch, "last_recovery_time", lambda _: at)
    for node in returning:
        restart(node)


@pytest.mark.extended
def test_nothing_is_ended_when_every_node_returns_with_its_list(
    cluster: Start, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, third = cluster(nodes=3)
    define(first, receiver)
    recover(monkeypatch, third, second, first)
    assert news(first, receiver, "40s") == []
    third.call("dcm", "node_offline")  # The reports outlast their nodes, and so serve the next evaluating node.
    assert news(first, receiver, "40s") == []


@pytest.mark.parametrize("loss", ["absent", "undefined", "replaced"])
def test_what_a_lost_node_may_have_sent_is_ended_once_and_only_for_the_rows_of_that_time(
    cluster: Start, receiver: Receiver, monkeypatch: pytest.MonkeyPatch, loss: str
) -> None:
    first, second = cluster(nodes=2)
    define(first, receiver)
    if loss == "replaced":
        restart(second, lambda: shutil.rmtree(second.state / "sent-alerts"))
    elif loss == "undefined":
        first.call("dcm", "node_undefine", number=2)
        assert {name for _, name, _ in news(first, receiver, "3s")} == {"n2"}
    else:
        second.call("dcm", "node_offline")
    recover(monkeypatch, *([second, first] if loss == "replaced" else [first]))
    names = ["n1"] if loss == "undefined" else ["n1", "n2"]
    expected = [(condition, name, "rearmed") for condition in ("node-down", "node-fenced") for name in names]
    assert news(first, receiver, "40s") == [*expected, ("registry-at-risk", "registry", "rearmed")]
    if loss == "absent":
        first.call("dcm", "node_modify", number=2, name="newer", force=True)
        restart(first)
        assert news(first, receiver, "40s") == []
