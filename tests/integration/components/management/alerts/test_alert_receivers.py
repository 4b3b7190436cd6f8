"""Alerts reach receivers that have rules of their own, and the built-in conditions fire in what they describe."""

import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from covey.bus import wall_clock
from covey.bus.rpc.client import connect
from covey.bus.wall_clock import current_timestamp
from covey.components.dcm.storage.store import write_document
from covey.components.management.alerts.conditions.payloads import build_payload, webhook_body
from covey.components.management.alerts.definitions import Condition, Record, Transition, Webhook
from covey.components.records.hold import HOLD_KEY
from covey.errors import QuotaExceeded
from covey.testing import HostedNode, clock, cluster, node
from support.http_receiver import Receiver, http_receiver

__all__ = ["clock", "cluster", "node"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

KEY = "0123456789abcdef" * 2


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with http_receiver() as server:
        yield server


def apply(node: HostedNode, **sections: Any) -> None:
    node.call("dcm", "cluster_apply", text=json.dumps({"covey": 1, **sections}))


def route_built_ins(node: HostedNode, webhook: Any, **sections: Any) -> None:
    apply(node, responses={"chat": {"webhook": webhook, "on": "both", "built_in_conditions": True}}, **sections)


def states(receiver: Receiver, condition: str) -> list[str]:
    return [body["state"] for body in receiver.accepted() if body["condition"] == condition]


@pytest.fixture
def set_disk_full(node: HostedNode, monkeypatch: pytest.MonkeyPatch) -> Callable[[bool], None]:
    """Fire or resolve `state-disk-full`, whose message is too long for a chat."""
    usage = shutil.disk_usage(node.state)
    apply(node, conditions={"state-disk-full": {"summary": "x" * 2454}})

    def set_full(is_full: bool) -> None:
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(used=1, free=0 if is_full else 2**40))
        node.clock.advance("12s")

    return set_full


def test_a_pagerduty_incident_is_resolved_after_an_outage_and_a_rename(
    node: HostedNode, receiver: Receiver, tmp_path: Path, set_disk_full: Callable[[bool], None]
) -> None:
    (key_file := tmp_path / "key").write_text(KEY + "\n")
    key_file.chmod(0o600)
    route_built_ins(node, {"format": "pagerduty", "url": receiver.url, "routing_key": {"file": str(key_file)}})
    receiver.status = 503
    set_disk_full(True)
    set_disk_full(False)
    node.call("dcm", "cluster_modify", name="renamed")
    receiver.status = 200
    node.clock.advance("35s")
    trigger, resolve = receiver.accepted()
    assert (resolve["event_action"], resolve["dedup_key"]) == ("resolve", trigger["dedup_key"])
    assert json.loads(receiver.requests[0].body)["dedup_key"] == trigger["dedup_key"]
    assert (trigger["routing_key"], trigger["event_action"]) == (KEY, "trigger") and len(trigger["dedup_key"]) <= 255
    event = trigger["payload"]
    assert (event["source"], event["severity"], len(event["summary"])) == ("n1", "critical", 1024)
    assert KEY not in json.dumps(
        [node.call("dcm", "cluster_dump"), node.call("resources", "response_show", name="chat")]
    )


@pytest.mark.parametrize(
    ("status", "is_retried", "is_kept"), [(400, False, False), (403, True, False), (408, True, True)]
)
def test_a_rejected_request_is_reported_and_holds_nothing_up(
    node: HostedNode,
    receiver: Receiver,
    set_disk_full: Callable[[bool], None],
    status: int,
    is_retried: bool,
    is_kept: bool,
) -> None:
    route_built_ins(node, receiver.url)
    receiver.status = status
    set_disk_full(True)
    node.clock.advance("5s")
    assert (len(receiver.requests) > 1) == is_retried
    assert any(f"HTTP {status}" in finding["message"] for finding in node.call("resources", "findings"))
    set_disk_full(False)
    node.clock.advance("35s")
    attempted = {json.loads(request.body)["state"] for request in receiver.requests}
    assert attempted == ({"fired"} if is_kept else {"fired", "rearmed"})


def test_a_file_that_configures_a_retired_built_in_condition_applies_and_rolls_back(node: HostedNode) -> None:
    name, responses = "registry-server-outdated", {"note": {"log": "info"}}
    assert name not in {row["name"] for row in node.call("resources", "condition_ls", built_in=True)}
    apply(node, conditions={name: {"responses": ["note"]}}, responses=responses)
    version = node.call("dcm", "cluster_history")[-1]["version"]
    dump = node.call("dcm", "cluster_dump")
    assert dump["conditions"][name]["event"] == 'Code == "doctor.server_outdated"'
    node.call("resources", "condition_undefine", name=name)
    node.call("dcm", "cluster_rollback", version=version)
    assert node.call("dcm", "cluster_dump") == dump


def test_one_line_routes_built_in_conditions_and_no_others(node: HostedNode) -> None:
    conditions = {"node-down": {"responses": ["note"]}, "backup-failing": {"class": "NodeHealth", "event": "false"}}
    responses = {"note": {"log": "info"}, "all": {"log": "info", "built_in_conditions": True}}
    apply(node, conditions=conditions, responses=responses)
    routes = {row["name"]: row.get("responses") for row in node.call("resources", "condition_ls", built_in=True)}
    assert routes["node-down"] == routes["quorum-lost"] == ["note", "all"] and not routes.pop("backup-failing")
    assert all("all" in names for names in routes.values())
    assert node.call("dcm", "cluster_dump")["responses"] == responses


def test_a_full_registry_is_reported(node: HostedNode, receiver: Receiver) -> None:
    route_built_ins(node, receiver.url)
    node.call("dcm", "registry_quota", quota_bytes=2**20)
    node.call("registry", "put", key="/app/large", value="x" * 860_000)
    node.clock.advance("35s")
    assert (states(receiver, "registry-nearly-full"), states(receiver, "registry-full")) == (["fired"], [])
    with pytest.raises(QuotaExceeded):
        for number in range(100):
            node.call("registry", "put", key=f"/app/{number}", value="x" * 8000)
    node.clock.advance("35s")
    assert states(receiver, "registry-full") == ["fired"]
    node.call("registry", "delete", key="/app/large")
    node.clock.advance("35s")
    assert states(receiver, "registry-nearly-full") == states(receiver, "registry-full") == ["fired", "rearmed"]


def test_a_hold_that_nobody_ends_is_reported(node: HostedNode, receiver: Receiver) -> None:
    async def hold() -> None:
        async with connect(node.state, component=True) as bus:
            await bus.call("registry", "put", key=HOLD_KEY, value={"since": current_timestamp()})

    route_built_ins(node, receiver.url, conditions={"cluster-held": {"for": "10s"}})
    node.run(hold())
    node.clock.advance("65s")
    assert states(receiver, "cluster-held") == ["fired"]
    node.call("dcm", "cluster_resume")
    node.clock.advance("35s")
    assert states(receiver, "cluster-held") == ["fired", "rearmed"]


def test_failing_and_overdue_backups_are_reported(node: HostedNode, receiver: Receiver, tmp_path: Path) -> None:
    route_built_ins(node, receiver.url, backups={"nightly": {"directory": str(tmp_path), "every": "20s"}})
    tmp_path.chmod(0o777)
    node.clock.advance("110s")
    assert states(receiver, "backup-failing") == states(receiver, "backup-overdue") == ["fired"]
    tmp_path.chmod(0o700)
    node.clock.advance("55s")
    assert states(receiver, "backup-failing") == states(receiver, "backup-overdue") == ["fired", "rearmed"]


def test_a_crash_loop_is_reported_until_the_process_has_run_for_a_while(node: HostedNode, receiver: Receiver) -> None:
    route_built_ins(node, receiver.url)
    core = Path(node.call("dcm", "local")["folder"]) / "core"
    core.mkdir(exist_ok=True)
    for number in range(3):
        assert states(receiver, "component-crashing") == []
        write_document(core / f"{number}.json", "crash", {"name": "liveness", "at": current_timestamp(), "status": 1})
        node.clock.advance("35s")
    (body,) = receiver.accepted()
    assert "on n1, liveness has crashed 3 times" in body["message"]
    node.clock.jump("5m")
    node.clock.advance("35s")
    assert states(receiver, "component-crashing") == ["fired", "rearmed"]


@pytest.mark.parametrize(
    "settings", [{"body": {"content": "{message}"}}, {"format": "alertmanager"}, {"format": "pagerduty"}]
)
def test_each_format_has_the_reason_of_an_end(settings: dict[str, Any]) -> None:
    end = Transition(2, "rearmed", current_timestamp(), {"Note": "x" * 5000}, reason="the condition was undefined")
    payload = build_payload(Condition(cls="Disk", event=""), Record("full", "", "Disk", "1-a", {"Name": "a"}, 1), end)
    payload |= {"cluster": "prod", "node_name": "n1", "dedup_key": "key"}
    assert end.reason.encode() in webhook_body(Webhook("", **settings), payload, 60.0, wall_clock.now())


def test_a_page_arrives_once_a_wrong_routing_key_is_corrected(
    node: HostedNode, receiver: Receiver, tmp_path: Path, set_disk_full: Callable[[bool], None]
) -> None:
    (key_file := tmp_path / "key").write_text(KEY)
    key_file.chmod(0o600)
    route_built_ins(node, {"format": "pagerduty", "url": receiver.url, "routing_key": {"file": str(key_file)}})
    receiver.status = 400
    set_disk_full(True)
    receiver.status = 200
    node.clock.advance("35s")
    assert [body["event_action"] for body in receiver.accepted()] == ["trigger"]
