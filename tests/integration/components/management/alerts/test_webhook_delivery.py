"""Webhooks on in-process nodes with a virtual clock, sent to a local receiver and to a real Alertmanager."""

import json
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

import pytest
import yaml
from covey.bus import wall_clock
from covey.bus.messages import Role
from covey.bus.rpc.driver import Background
from covey.bus.rpc.services.service import Request
from covey.bus.wall_clock import current_timestamp
from covey.components.daemon.process.test_harness import HostedCluster, HostedNode
from covey.components.management.alerts.conditions.local_alerts import LocalAlerts
from covey.components.management.alerts.conditions.payloads import build_payload, webhook_body
from covey.components.management.alerts.conditions.webhook import post
from covey.components.management.alerts.definitions import Condition, Record, Response, Transition, Webhook
from covey.components.management.alerts.messages import ConditionsChanged
from covey.components.management.alerts.rpc import condition_rpc
from covey.components.management.cluster_file.apply import ClusterFileHandlers
from covey.controllers.api.base import Node
from covey.errors import Denied
from covey.testing import clock, cluster
from support.http_receiver import Receiver, http_receiver
from support.nodes.with_fake_dcm import free_port
from support.waiting import block_until, wait_until

__all__ = ["clock", "cluster"]  # fixtures

Start = Callable[..., HostedCluster]
TOKEN = "T0-sEcReT-0123456789abcdef"


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with http_receiver() as server:
        yield server


def file_with(**responses: Any) -> str:
    return yaml.safe_dump({"covey": 1, "responses": responses})


def delivery_findings(node: HostedNode) -> list[str]:
    return [entry["message"] for entry in node.call("resources", "findings") if entry["code"] == "doctor.delivery"]


@pytest.mark.slow
@pytest.mark.usefixtures("instant_threads")
def test_an_alert_reaches_a_receiver_that_was_down_and_the_failure_shows_meanwhile(
    cluster: Start, receiver: Receiver, tmp_path: Path
) -> None:
    node, url_file = cluster(controllers={"host": {}})[1], tmp_path / "chat.url"
    text = file_with(chat={"webhook": {"url": {"file": str(url_file)}}, "on": "both", "repeat": "1m"})
    (warning,) = node.call("resources", "condition_define", text=text)["warnings"]
    assert "cannot be sent from node n1" in warning and delivery_findings(node) == [warning]
    url_file.write_text(f"{receiver.url}/{TOKEN}\n")
    url_file.chmod(0o600)
    receiver.status = 503
    tested = node.call("resources", "response_test", name="chat")
    assert tested == {"name": "chat", "ended": "HTTP 503 Service Unavailable", "failed": True}

    text = "covey: 1\nconditions:\n  up: {class: Host, event: 'Name != \"\"', severity: critical, responses: [chat]}"
    node.call("resources", "condition_define", text=text)
    node.clock.advance("5s")
    (row,) = node.call("resources", "condition_ls")
    assert row["pending"] == 1 and [(entry["response"], entry["node"]) for entry in row["failing"]] == [("chat", 1)]
    (finding,) = delivery_findings(node)
    assert finding.endswith("HTTP 503 Service Unavailable")
    shown = [node.call("resources", "condition_show", name="up"), node.call("resources", "response_show", name="chat")]
    assert shown[1]["last"][0]["outcome"] == "retrying: HTTP 503 Service Unavailable"
    assert TOKEN not in json.dumps([row, finding, shown])

    receiver.status = 200
    node.clock.advance("60s")
    (row,) = node.call("resources", "condition_ls")
    assert (row["pending"], row["failing"], delivery_findings(node)) == (0, [], [])
    first, reminder = receiver.accepted()
    expected = {
        "condition": "up",
        "state": "fired",
        "severity": "critical",
        "class": "Host",
        "node": 1,
        "node_name": "n1",
    }
    assert first.items() >= expected.items() and first["cluster"] == node.call("dcm", "local")["cluster_name"]
    assert (first["reminder"], reminder["reminder"]) == (0, 1) and first["id"] != reminder["id"]
    assert "up fired (reminder 1): Host" in reminder["message"]


@pytest.mark.slow
def test_a_webhook_needs_the_admin_role_on_every_route(cluster: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    node = cluster()[1]
    hook = {"url": "http://127.0.0.1/a", "headers": {"X-Key": {"file": "/none"}}, "body": {"a": ["{key}", None, 1.5]}}
    old, current = (file_with(chat={"webhook": hook, "repeat": repeat, "retry_for": "0s"}) for repeat in ("1h", "4h"))
    for text in (old, current):
        node.call("dcm", "cluster_apply", text=text)
    dumped = node.call("dcm", "cluster_dump")
    assert dumped["responses"] == yaml.safe_load(current)["responses"]
    operator = Request("cli", 1, Role.OPERATOR)
    apply, require_role = ClusterFileHandlers.apply, condition_rpc._require_role
    monkeypatch.setattr(
        ClusterFileHandlers, "apply", lambda self, _, *more, **options: apply(self, operator, *more, **options)
    )
    monkeypatch.setattr(condition_rpc, "_require_role", lambda _, *change: require_role(operator, *change))
    files = [old, file_with(new={"webhook": hook}), file_with(chat={"log": "debug"})]
    for service, method, arguments in [
        *(("dcm", "cluster_apply", {"text": text}) for text in files),
        *(("resources", "condition_define", {"text": text}) for text in files),
        ("dcm", "cluster_apply", {"text": file_with(), "prune": True}),
        ("dcm", "cluster_rollback", {"version": 1}),
        ("resources", "response_undefine", {"name": "chat"}),
        ("registry", "put", {"key": "/responses/chat", "value": {}}),
    ]:
        with pytest.raises(Denied):
            node.call(service, method, **arguments)
    assert node.call("dcm", "cluster_dump") == dumped
    assert "/none" not in str(node.call("dcm", "cluster_apply", text=old, plan=True)["warnings"])
    node.call("resources", "condition_define", text=file_with(note={"log": "info", "repeat": "1h"}))


def test_an_inline_secret_gets_a_warning_that_does_not_show_it(cluster: Start) -> None:
    node = cluster()[1]
    (warning,) = node.call("dcm", "cluster_apply", text=file_with(chat={"webhook": f"http://127.0.0.1/{TOKEN}"}))[
        "warnings"
    ]
    assert "looks like a secret" in warning and TOKEN not in warning


@pytest.mark.parametrize("is_writable", [True, False])
async def test_a_local_alert_is_delivered_without_the_registry(
    receiver: Receiver, tmp_path: Path, is_writable: bool
) -> None:
    background, directory = Background(), tmp_path if is_writable else tmp_path / "missing"

    def start() -> LocalAlerts:
        node = Node(1, "n1", "prod", str(tmp_path))
        alerts = LocalAlerts(None, background, node, directory, lambda _: current_timestamp())  # type: ignore[arg-type]
        background.start(alerts.run())
        return alerts

    alerts, receiver.status = start(), 503
    try:
        condition = Condition(cls="Node", event="", responses=("chat",))
        response = Response(webhook=Webhook(receiver.url), on="both")
        alerts.set_definitions(ConditionsChanged({"lost": (condition, 7)}, {"chat": response}))
        for _ in range(2):
            alerts.set_state("lost", "Node", "n1", {"Name": "n1"}, "fired")
        await wait_until(lambda: any(record.failures for record in alerts.records()), "the first attempt")
        if is_writable:
            await wait_until(lambda: any("HTTP 503" in path.read_text() for path in directory.glob("alerts.json")))
            await background.close()
            alerts = start()
        alerts.set_state("lost", "Node", "n1", {"Name": "n1"}, "rearmed")
        receiver.status = 200
        await wait_until(lambda: len(receiver.accepted()) == 2, "both notifications")
    finally:
        await background.close()
    assert [body["state"] for body in receiver.accepted()] == ["fired", "rearmed"]


@pytest.fixture
def alertmanager(tmp_path: Path) -> Iterator[str]:
    """The URL of a real Alertmanager's alerts."""
    program = shutil.which("prometheus-alertmanager") or shutil.which("alertmanager")
    if program is None:
        pytest.skip("needs Alertmanager")
    address, config = f"127.0.0.1:{free_port()}", tmp_path / "alertmanager.yml"
    config.write_text("route: {receiver: nobody}\nreceivers: [{name: nobody}]\n")
    options = [f"--config.file={config}", f"--storage.path={tmp_path}", f"--web.listen-address={address}"]
    with subprocess.Popen([program, *options, "--cluster.listen-address="], stderr=subprocess.DEVNULL) as process:
        try:
            block_until(lambda: active_alerts(f"http://{address}/api/v2/alerts") is not None, "Alertmanager")
            yield f"http://{address}/api/v2/alerts"
        finally:
            process.kill()


def active_alerts(url: str) -> list[dict[str, Any]] | None:
    try:
        with build_opener(ProxyHandler({})).open(url, timeout=30) as response:
            return list(json.load(response))
    except OSError:
        return None


def test_alertmanager_shows_an_alert_until_it_resolves(alertmanager: str) -> None:
    webhook, record = (
        Webhook(alertmanager, format="alertmanager"),
        Record("full", "", "Disk", "1-a", {"Name": 'a"é'}, 1),
    )
    labels = {
        "alertname": "full",
        "class": "Disk",
        "cluster": "prod",
        "node": "n1",
        "resource": 'a"é',
        "severity": "warning",
    }
    for state, expected in (("fired", [labels]), ("gone", [labels]), ("rearmed", [])):
        payload = build_payload(Condition(cls="Disk", event=""), record, Transition.to(state, current_timestamp()))
        body = webhook_body(webhook, payload | {"cluster": "prod", "node_name": "n1"}, 60.0, wall_clock.now())
        assert post(webhook, body, 30) == "HTTP 200 OK"
        assert [alert["labels"] for alert in active_alerts(alertmanager) or ()] == expected


@pytest.mark.slow
def test_alertmanager_shows_an_alert_only_with_its_new_severity(cluster: Start, alertmanager: str) -> None:
    node = cluster(controllers={"host": {}})[1]
    response = {"webhook": {"url": alertmanager, "format": "alertmanager"}, "on": "both", "repeat": "1h"}
    node.call("resources", "condition_define", text=file_with(chat=response))
    for severity in ("info", "critical", "warning", "info"):
        condition = {"class": "Host", "event": 'Name != ""', "severity": severity, "responses": ["chat"]}
        node.call("resources", "condition_define", text=json.dumps({"covey": 1, "conditions": {"up": condition}}))
        node.clock.advance("2s")
        block_until(lambda: [each["labels"]["severity"] for each in active_alerts(alertmanager)] == [severity])  # noqa: B023


@pytest.mark.slow
def test_a_receiver_gets_the_pause_that_it_asks_for(cluster: Start, receiver: Receiver) -> None:
    node = cluster(controllers={"host": {}})[1]
    receiver.respond = lambda handler: handler.wfile.write(b"HTTP/1.1 429\r\nRetry-After: 40\r\n\r\n")
    node.call("resources", "condition_define", text=file_with(chat={"webhook": {"url": receiver.url}}))
    text = "covey: 1\nconditions:\n  up: {class: Host, event: 'Name != \"\"', responses: [chat]}"
    node.call("resources", "condition_define", text=text)
    node.clock.advance("30s")
    assert len(receiver.requests) == 1
    node.clock.advance("30s")
    assert len(receiver.requests) == 2
