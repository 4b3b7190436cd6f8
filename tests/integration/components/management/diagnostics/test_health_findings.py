"""The built-in alerts need only a part of `covey doctor`. A user's condition, watch or listing gets all of it."""

import re
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock

import pytest
from covey.components.dcm.membership import preflight_probes
from covey.components.dcm.plugins.status import PluginList
from covey.components.groups.settings import Settings
from covey.components.management.alerts.definitions import BUILT_IN_CONDITIONS
from covey.components.management.diagnostics.doctor import checks, groups, probes
from covey.components.management.diagnostics.doctor import handlers as doctor
from covey.testing import Clock, HostedCluster, HostedNode, clock, cluster

__all__ = ["clock", "cluster"]  # fixtures

Start = Callable[..., HostedCluster]

PERIOD_SECONDS = 32
"""The 30 s between two reads of `Finding`, and time for a read and for recording its alerts."""


def firing(node: HostedNode) -> set[str]:
    return {row["name"] for row in node.call("resources", "condition_ls") if row["fired"]}


@pytest.fixture
def probed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The endpoints that any node has probed."""
    targets, probe = [], preflight_probes.probe_endpoint

    def record(node: int, target: str, request: Any) -> Any:
        targets.append(target)
        return probe(node, target, request)

    monkeypatch.setattr(preflight_probes, "probe_endpoint", record)
    return targets


@pytest.mark.slow
def test_built_in_alerts_fire_within_one_period_without_any_probe(
    cluster: Start, clock: Clock, probed: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = cluster(2)
    probed.clear()
    monkeypatch.setattr(doctor, "find_crash_loops", lambda core: ("x",) if core.is_relative_to(second.state) else ())
    monkeypatch.setattr(checks, "QUOTA_USE_LIMITS", (0.0, 0.0))
    monkeypatch.setattr(PluginList, "list_problems", lambda *_: (("gpu", "it is not installed"),))
    clock.advance(PERIOD_SECONDS)
    assert firing(first) == {"component-crashing", "registry-nearly-full", "registry-full"}
    (record,) = first.call("resources", "condition_show", name="component-crashing")["records"]
    assert record["key"]["Name"] == "doctor.crash_loop:n2"
    clock.advance(2 * PERIOD_SECONDS)
    assert "plugin-failed" in firing(first)
    assert probed == []


@pytest.mark.slow
def test_empty_groups_do_not_count_towards_the_limit(cluster: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    (node,) = cluster(1)
    monkeypatch.setattr(groups, "LIMITS", Settings(max_groups=5))
    for name in "abcd":
        node.call("groups", "join", group=name)
        node.call("groups", "leave", group=name)
    assert "doctor.limit" not in [finding["code"] for finding in node.call("dcm", "doctor")]


@pytest.mark.slow
def test_an_alert_of_waiting_jobs_stays_open_during_the_hold(
    cluster: Start, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    (node,) = cluster(1)
    findings = [checks.Finding("doctor.jobs_waiting", "warning", None, "jobs wait", "")]
    monkeypatch.setattr(checks, "BRIEF_CHECKS", (lambda survey: findings,))
    clock.advance(3 * PERIOD_SECONDS)
    findings.clear()
    monkeypatch.setattr(
        "covey.components.management.cluster_file.drift.handlers.describe_hold", AsyncMock(return_value="held")
    )
    clock.advance(2 * PERIOD_SECONDS)
    assert firing(node) == {"jobs-waiting"}


def test_the_built_in_conditions_test_only_codes_of_the_brief_report() -> None:
    """Before you list another code here, make the brief `doctor_report` run its check, and test its alert."""
    events = [condition.event for condition in BUILT_IN_CONDITIONS.values() if condition.cls == "Finding"]
    codes = {re.findall(r'^Code == "doctor\.(\w+)"(?: && [^|]+)?$', event)[0] for event in events}
    assert codes == {
        "backup_failing",
        "backup_overdue",
        "crash_loop",
        "declaration",
        "events_not_durable",
        "fence_device",
        "held",
        "jobs_failed",
        "jobs_failing",
        "jobs_stalled",
        "jobs_waiting",
        "plugin",
        "queues_down",
        "queues_full",
        "quota",
        "rollout",
    }


@pytest.mark.slow
def test_a_users_condition_gets_every_finding_in_each_period(
    cluster: Start, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    (node,) = cluster(1)
    monkeypatch.setattr(probes, "open_files_limit", lambda: 10)
    text = "covey: 1\nconditions:\n  few-files: {class: Finding, event: 'Code == \"doctor.open_files\"'}\n"
    node.call("resources", "condition_define", text=text)
    clock.advance("3s")
    assert firing(node) == {"few-files"}
    for limit, expected in ((10**6, set()), (10, {"few-files"})):
        monkeypatch.setattr(probes, "open_files_limit", lambda limit=limit: limit)
        clock.advance(PERIOD_SECONDS)
        assert firing(node) == expected


@pytest.mark.slow
def test_a_listing_and_a_watch_get_every_finding(cluster: Start, clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    (node,) = cluster(1)
    monkeypatch.setattr(probes, "open_files_limit", lambda: 10)
    clock.advance(PERIOD_SECONDS)
    assert "doctor.open_files:n1" in [
        row["key"]["Name"] for row in node.call("resources", "ls", cls="Finding")["items"]
    ]

    watch = node.bus.resources.watch("Finding", select='Code == "doctor.open_files"')
    assert clock.run(anext(watch)).row.key == {"Name": "doctor.open_files:n1"}
    for limit, expected in ((10**6, "gone"), (10, "appeared")):
        monkeypatch.setattr(probes, "open_files_limit", lambda limit=limit: limit)
        changed_at = clock.now
        assert clock.run(anext(watch)).type == expected
        assert clock.now - changed_at <= PERIOD_SECONDS
    watch.close()
