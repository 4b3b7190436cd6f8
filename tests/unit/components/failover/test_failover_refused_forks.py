"""A script's word that a resource is inactive does not count if a task limit has refused a fork meanwhile."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from covey.components.failover.host import refused_forks
from covey.components.failover.lines import encode_line
from covey.components.failover.model.worker_messages import Heartbeat, Perform, Result
from covey.components.failover.worker import server
from covey.components.interfaces.failover import ResourceRef


@pytest.mark.parametrize(
    ("memberships", "counts", "total"),
    [
        ("8:pids:/unit\n0::/other\n", {"v1/unit/pids.events": 3}, 3),
        ("0::/slice/unit/service\n", {"v2/slice/unit/pids.events": 3}, 3),
        ("0::/slice/unit\n", {"v2/slice/pids.events.local": 3, "v2/slice/pids.events": 50}, 3),
        ("0::/\n", {"v2/pids.events": 3}, 3),
        ("0::/unit\n", {"v2/other/pids.events": 3}, 0),
        ("", {}, 0),
    ],
)
def test_only_the_limits_on_this_process_count(tmp_path, monkeypatch, memberships, counts, total) -> None:
    (tmp_path / "cgroup").write_text(memberships)
    for name, count in counts.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"max {count}\n")
    monkeypatch.setattr(refused_forks, "MEMBERSHIPS", tmp_path / "cgroup")
    monkeypatch.setattr(refused_forks, "V1_ROOT", tmp_path / "v1")
    monkeypatch.setattr(refused_forks, "cgroup_root", lambda: tmp_path / "v2")
    assert refused_forks.count_refused_forks() == total


@pytest.mark.parametrize(
    ("controller", "operation", "outcome", "refusals", "reported"),
    [
        ("exec", "verify", "stopped", 0, "stopped"),
        ("exec", "verify", "stopped", 1, "failed"),
        ("ocf", "verify", "unknown", 1, "failed"),
        ("ocf", "probe", "missing", 1, "failed"),
        ("ocf", "monitor", "stopped", 1, "failed"),
        ("ocf", "monitor", "running", 1, "running"),
        ("ocf", "stop", "stopped", 1, "stopped"),
        ("service", "verify", "stopped", 1, "stopped"),
    ],
)
async def test_the_worker_doubts_only_a_script_that_finds_nothing(
    monkeypatch, controller, operation, outcome, refusals, reported
) -> None:
    monkeypatch.setattr(server, "count_refused_forks", Mock(side_effect=[7, 7 + refusals]))
    monkeypatch.setattr(server.Worker, "_perform", AsyncMock(return_value=Result(1, outcome)))
    reader = asyncio.StreamReader()
    reader.feed_data(encode_line(Perform(1, operation, ResourceRef("Flag", "a"), {"controller": controller})))
    outcomes = []

    def receive(line: bytes) -> None:
        message = msgspec.json.decode(line, type=Result | Heartbeat)
        if isinstance(message, Result):
            outcomes.append(message.outcome)
            reader.feed_eof()

    await server.Worker(Mock(write=receive, is_closing=lambda: False), 0, 0).serve(reader)
    assert outcomes == [reported]
