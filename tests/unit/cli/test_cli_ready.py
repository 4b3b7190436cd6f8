"""`covey cluster wait-for ready` names the node that is not ready, and the reason."""

import asyncio
import json
from collections.abc import Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
from covey.bus.rpc import client
from covey.errors import NoDaemon, NoVerb, Timeout
from support.status import cluster_status, node_status, server_status

SERVERS = [server_status(1, "primary")]
STATUS = cluster_status([node_status(1), node_status(2)])
HOST = {"class": "Host", "version": 1, "controller": "host", "nodes": [1, 2]}
CLASSES = {"items": [HOST], "warnings": [], "told": [1, 2]}
READY = {
    ("dcm", "cluster_status"): STATUS,
    ("dcm", "readiness"): [],
    ("resources", "classes"): CLASSES,
    ("dcm", "failover_readiness"): {},
}


def with_registry(**fields: Any) -> dict[str, Any]:
    return STATUS | {"registry": STATUS["registry"] | fields}


def on_node(bus: Any, number: int, response: Any, otherwise: Any) -> Callable[[], Any]:
    return lambda: response if bus.options[-1]["node"] == number else otherwise


def test_a_ready_cluster_prints_its_status(covey, bus) -> None:
    bus.responses.update(READY)
    result = covey("cluster", "wait-for", "ready", "-o", "json")
    assert (result.exit_code, json.loads(result.stdout)["data"]) == (0, STATUS)


def test_a_node_of_the_previous_release_leaves_the_failover_check_to_the_client(covey, bus) -> None:
    bus.responses.update(READY | {("dcm", "failover_readiness"): NoVerb("it has no such method")})
    bus.responses["registry", "ls"] = {"items": [], "revision": 1, "consistency": "linear", "more": False}
    assert covey("cluster", "wait-for", "ready").exit_code == 0


def test_a_node_that_is_defined_during_a_pass_is_checked_too(covey, bus) -> None:
    statuses = iter([cluster_status([node_status(1)])])
    bus.responses.update(READY | {("dcm", "cluster_status"): lambda: next(statuses, STATUS)})
    result = covey("cluster", "wait-for", "ready", "-o", "json")
    assert (result.exit_code, json.loads(result.stdout)["data"]) == (0, STATUS)


@pytest.mark.parametrize(
    ("number", "method", "response", "reason"),
    [
        (2, "dcm.cluster_status", STATUS | {"quorate": False}, "it has no quorum"),
        (2, "dcm.cluster_status", STATUS | {"nodes": STATUS["nodes"][1:]}, "it does not see n1 online"),
        (2, "dcm.cluster_status", with_registry(writable=False, phase="reads"), "the registry is not writable (reads)"),
        (
            2,
            "dcm.cluster_status",
            with_registry(servers=[*SERVERS, server_status(2, "learner", voter=False)]),
            "its registry server does not vote yet",
        ),
        (2, "dcm.readiness", Timeout("no response"), "it cannot be checked: no response"),
        (2, "dcm.readiness", [{"reason": "controller a failed:\nb", "failed": True}], "controller a failed: b"),
        (1, "resources.classes", CLASSES | {"told": [1]}, "it has not received the classes of n2"),
        (
            1,
            "resources.classes",
            CLASSES | {"items": [HOST | {"nodes": [1]}]},
            "it has not received the classes of n2",
        ),
    ],
)
def test_a_timeout_names_the_node_and_the_reason(
    number: int, method: str, response: Any, reason: str, covey, bus, monkeypatch
) -> None:
    # No second poll fits the timeout.
    monkeypatch.setattr("covey.components.operations.waiting.POLL_INTERVAL_SECONDS", 3600.0)
    key = tuple(method.split("."))
    bus.responses.update(READY | {key: on_node(bus, number, response, READY[key])})
    result = covey("cluster", "wait-for", "ready", "-o", "json")
    assert result.exit_code == 7
    assert json.loads(result.stdout)["error"]["message"].endswith(f"ready; last state: n{number}: {reason}")


def test_a_timeout_during_a_check_reports_the_previous_check(covey, bus, monkeypatch) -> None:
    async def respond_once(*_: Any, **__: Any) -> Any:
        if bus.calls:
            await asyncio.Event().wait()
        bus.calls.append("cluster_status")
        return STATUS | {"nodes": [], "reason": ""}

    monkeypatch.setattr(bus, "call", respond_once)
    result = covey("cluster", "wait-for", "ready", "--timeout", "500ms", "-o", "json")
    assert json.loads(result.stdout)["error"]["message"].endswith("n1: it is not in a cluster")


@pytest.mark.parametrize(("refusals", "timeout", "exit_code"), [(2, "60s", 0), (1000, "0.05s", 9)])
def test_a_daemon_that_is_still_starting_is_awaited(covey, bus, monkeypatch, refusals, timeout, exit_code) -> None:
    monkeypatch.setattr("covey.cli.core.session.RECONNECT_DELAY_SECONDS", 0.001)
    bus.responses.update(READY)
    errors = [NoDaemon("no daemon is listening")] * refusals

    @asynccontextmanager
    async def connect(state):
        if errors:
            raise errors.pop()
        yield bus

    monkeypatch.setattr(client, "connect", connect)
    assert covey("cluster", "wait-for", "ready", "--timeout", timeout).exit_code == exit_code


def test_a_failed_plugin_is_reported_once_while_the_wait_goes_on(covey, bus, monkeypatch) -> None:
    failed = [{"reason": "controller a failed: b", "failed": True}]
    responses = iter([failed] * 6)
    bus.responses.update(READY | {("dcm", "readiness"): lambda: next(responses, [])})
    monkeypatch.setattr("covey.components.operations.waiting.POLL_INTERVAL_SECONDS", 0.0)
    result = covey("cluster", "wait-for", "ready")
    assert (result.exit_code, result.stderr.count("warning: n1: controller a failed: b")) == (0, 1)

    bus.responses["dcm", "readiness"] = failed
    monkeypatch.setattr("covey.components.operations.waiting.POLL_INTERVAL_SECONDS", 3600.0)
    assert "covey plugin why" in covey("cluster", "wait-for", "ready").stderr
