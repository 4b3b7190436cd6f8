"""What a webhook's receiver gets when conditions and nodes are undefined, time windows close and silences end."""

from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import pytest
import yaml
from covey.bus import wall_clock
from covey.components.daemon.process.test_harness import HostedCluster, HostedNode
from covey.components.management.alerts.conditions import definition_watch
from covey.components.resources.settings import Settings
from covey.errors import NotFound, UsageError
from covey.testing import clock, cluster
from support.http_receiver import Receiver, http_receiver

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

Start = Callable[..., HostedCluster]
UP = {"class": "Host", "event": 'Name != ""', "responses": ["pager"]}


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with http_receiver() as server:
        yield server


def define(node: HostedNode, receiver: Receiver, conditions: dict[str, Any], **settings: Any) -> None:
    responses = {"pager": {"webhook": receiver.url, "on": "both", **settings}}
    text = yaml.safe_dump({"covey": 1, "conditions": conditions, "responses": responses})
    node.call("resources", "condition_define", text=text)


def news(node: HostedNode, receiver: Receiver, after: str = "3s") -> list[tuple[str, str, str, str | None]]:
    node.clock.advance(after)
    bodies, receiver.requests = receiver.accepted(), []
    return sorted((body["condition"], body["node_name"], body["state"], body.get("reason")) for body in bodies)


def test_undefining_a_node_or_a_condition_ends_its_alerts(cluster: Start, receiver: Receiver) -> None:
    node = cluster(nodes=2, controllers={"host": {}})[1]
    own = {"class": "NodeHealth", "event": "Quorate", "responses": ["pager"]}
    define(node, receiver, {"up": UP, "own": own})
    assert [state for _, _, state, _ in news(node, receiver, "12s")] == ["fired"] * 4
    node.call("dcm", "node_undefine", number=2)
    assert news(node, receiver) == [(name, "n2", "rearmed", "the node was undefined") for name in ("own", "up")]
    for name in ("own", "up"):
        node.call("resources", "condition_undefine", name=name)
        assert news(node, receiver) == [(name, "n1", "rearmed", "the condition was undefined")]
    assert node.call("registry", "ls", prefix="/firings/")["items"] == []
    assert node.call("resources", "health_alerts_local") == []


def test_a_time_window_lets_through_only_the_end_of_an_alert_that_it_let_start(
    cluster: Start, receiver: Receiver
) -> None:
    node = cluster(controllers={"host": {}})[1]
    define(node, receiver, {"early": UP})
    assert news(node, receiver) == [("early", "n1", "fired", None)]
    start, end = (wall_clock.now().astimezone() + timedelta(hours=hours) for hours in (2, 3))
    define(node, receiver, {"late": UP}, hours=f"{start:%H:%M}-{end:%H:%M}")
    assert news(node, receiver) == []
    for name in ("early", "late"):
        node.call("resources", "condition_undefine", name=name)
    assert news(node, receiver) == [("early", "n1", "rearmed", "the condition was undefined")]


def test_doctor_warns_before_silences_or_resources_are_refused(cluster: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("covey.components.management.alerts.rpc.silence_rpc.MAX_SILENCES", 1)
    monkeypatch.setattr(
        "covey.components.resources.host.settings_from_node_config", lambda *_: Settings(max_resources=1)
    )
    node = cluster(controllers={"host": {}})[1]
    node.call("resources", "condition_silence", of_node=1, seconds=20, reason="new disks")
    assert [finding["message"] for finding in node.call("resources", "findings")] == [
        "the resources of the controller host on n1 are at 100% of their limit: 1 of 1",
        "silences are at 100% of their limit: 1 of 1",
    ]


def test_what_still_fires_is_sent_when_a_silence_expires_or_is_ended(cluster: Start, receiver: Receiver) -> None:
    node = cluster(controllers={"host": {}})[1]
    own = {"class": "NodeHealth", "event": "Quorate", "responses": ["pager"]}
    node.call("resources", "condition_silence", of_node=1, seconds=20, reason="new disks")
    define(node, receiver, {"up": UP, "own": own})
    node.call("resources", "condition_silence", name="up", seconds=3600, reason="known")
    assert news(node, receiver, "15s") == []
    assert [row["fired"][0]["silenced"] for row in node.call("resources", "condition_ls")] == [True, True]
    assert news(node, receiver, "10s") == [("own", "n1", "fired", None)]
    assert [row["reason"] for row in node.call("resources", "condition_silences")] == ["known"]
    with pytest.raises(NotFound):
        node.call("resources", "condition_unsilence", name="up", of_node=1)
    node.call("resources", "condition_unsilence", name="up")
    assert news(node, receiver) == [("up", "n1", "fired", None)]
    node.call("resources", "condition_silence", resource="shop", seconds=5, reason="upgrade")
    assert len(node.call("registry", "ls", prefix="/silences/")["items"]) == 1, "the expired one is deleted"


def test_an_invalid_silence_is_refused(cluster: Start) -> None:
    node, valid = cluster()[1], {"name": "node-down", "seconds": 60, "reason": "reboot"}
    for changes in ({"name": None}, {"seconds": 0}, {"seconds": 1e30}, {"reason": " "}, {"resource": ""}):
        with pytest.raises(UsageError):
            node.call("resources", "condition_silence", **valid | changes)
    for changes in ({"name": "node-dwon"}, {"of_node": 7}):
        with pytest.raises(NotFound):
            node.call("resources", "condition_silence", **valid | changes)
    assert node.call("resources", "condition_silences") == []


@pytest.mark.parametrize("reason", ["the node was renamed", "the node was undefined"])
def test_the_alerts_of_a_renamed_node_end_under_its_old_name(cluster: Start, receiver: Receiver, reason: str) -> None:
    node, other = cluster(nodes=2)
    own = {"class": "NodeHealth", "event": 'Name == "n2"', "responses": ["pager"]}
    define(node, receiver, {"own": own, "listed": own | {"class": "ClusterNode"}})
    assert news(node, receiver, "12s") == [(name, "n2", "fired", None) for name in ("listed", "own")]
    node.call("dcm", "node_modify", number=2, name="renamed", force=True)
    assert news(node, receiver, "12s") == [("listed", "n2", "rearmed", "it is no longer listed")]
    if reason == "the node was undefined":
        node.call("dcm", "node_undefine", number=2)
    else:
        other.call("dcm", "node_offline")
        node.clock.advance("3s")
        other.call("dcm", "node_online")
    assert ("own", "n2", "rearmed", reason) in news(node, receiver, "12s")


def test_doctor_shows_a_rejected_end_for_three_days(cluster: Start, receiver: Receiver) -> None:
    node = cluster(controllers={"host": {}})[1]
    define(node, receiver, {"up": UP})
    assert news(node, receiver) == [("up", "n1", "fired", None)]
    receiver.status = 400
    define(node, receiver, {"up": UP | {"event": "false"}})
    assert news(node, receiver) == []
    (finding,) = [each for each in node.call("resources", "findings") if each["code"] == "doctor.delivery"]
    assert "the response pager to up" in finding["message"] and "400" in finding["message"]
    node.clock.jump("3d")
    assert [each for each in node.call("resources", "findings") if each["code"] == "doctor.delivery"] == []


@pytest.mark.parametrize(
    ("cls", "keeps_response"), [("Host", True), ("Host", False), ("ClusterNode", True), ("NodeHealth", True)]
)
def test_a_chat_gets_one_end_of_an_alert_that_a_recovery_has_lost(
    cluster: Start, receiver: Receiver, monkeypatch: pytest.MonkeyPatch, cls: str, keeps_response: bool
) -> None:
    node = cluster(controllers={"host": {}})[1]
    body = {name: f"{{{name}}}" for name in ("condition", "node_name", "state", "reason")}
    define(node, receiver, {"up": UP | {"class": cls}}, webhook={"url": receiver.url, "body": body})
    assert news(node, receiver, "35s") == [("up", "n1", "fired", "")]

    receiver.status = 400  # Like a restore, this deletes the record of an alert that is open at the receiver.
    node.call("resources", "condition_undefine", name="up")
    if not keeps_response:
        node.call("resources", "response_undefine", name="pager")
    assert news(node, receiver) == [] and node.call("registry", "ls", prefix="/firings/")["items"] == []
    receiver.status = 200
    monkeypatch.setattr(definition_watch, "last_recovery_time", lambda _: 1)
    assert news(node, receiver, "60s") == [("up", "n1", "rearmed", "the registry was restored or recovered")]
    assert [file.read_text() for file in (node.state / "sent-alerts").glob("*.json")] == ["[]"]


def test_an_open_alert_is_sent_again_only_to_a_response_that_has_not_received_it(
    cluster: Start, receiver: Receiver
) -> None:
    node = cluster(controllers={"host": {}})[1]
    receiver.status = 400
    define(node, receiver, {"up": UP})
    assert news(node, receiver) == []
    receiver.status = 200
    define(node, receiver, {}, summary="corrected")
    assert news(node, receiver) == [("up", "n1", "fired", None)]
    define(node, receiver, {"up": UP | {"severity": "critical"}}, summary="edited")
    assert news(node, receiver) == []
    with http_receiver() as other:
        text = yaml.safe_dump({"covey": 1, "responses": {"pager": {"webhook": other.url, "on": "both"}}})
        assert "close them at the old one" in str(node.call("dcm", "cluster_apply", text=text)["warnings"])
        assert news(node, other) == [("up", "n1", "fired", None)]
        assert news(node, other, "60s") == news(node, receiver) == []


def test_a_silence_of_a_node_is_refused_for_the_alerts_of_services(cluster: Start) -> None:
    with pytest.raises(UsageError, match="concern a service"):
        cluster()[1].call("resources", "condition_silence", name="service-down", of_node=1, seconds=9, reason="x")


def test_what_still_fires_is_sent_once_when_a_time_window_opens(cluster: Start, receiver: Receiver) -> None:
    node = cluster(controllers={"host": {}})[1]
    start, end = (wall_clock.now().astimezone() + timedelta(minutes=minutes) for minutes in (2, 30))
    own = {"class": "NodeHealth", "event": "Quorate", "responses": ["pager"]}
    define(node, receiver, {"up": UP, "own": own}, hours=f"{start:%H:%M}-{end:%H:%M}")
    assert news(node, receiver, "30s") == []
    assert news(node, receiver, "100s") == [("own", "n1", "fired", None), ("up", "n1", "fired", None)]
    assert news(node, receiver, "70s") == []
