"""The component's connection to a guard that hangs or is outdated."""

import asyncio
import signal
import sys
from pathlib import Path

import pytest
from covey.components.management.failover import lines
from covey.components.management.failover.component.running import guard_link
from covey.components.management.failover.model.messages import GuardReport, Status
from covey.components.records.failover import VERSION
from covey.components.records.guard_files import GUARD_DIRECTORY

SILENT = """
import socket, sys
server = socket.socket(socket.AF_UNIX)
server.bind("sock")
server.listen()
print(flush=True)
sys.stdin.read()
"""


async def test_a_guard_that_hung_before_the_component_started_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise this node would count as probing for ever, and no other could start a service."""
    monkeypatch.chdir(tmp_path)  # keeps the socket's path short
    monkeypatch.setattr(lines, "HEARTBEAT_SECONDS", 0.001)
    monkeypatch.setattr(guard_link.GuardLink, "_spawn", lambda _: "")
    (tmp_path / GUARD_DIRECTORY).mkdir()
    pipe = asyncio.subprocess.PIPE
    guard = await asyncio.create_subprocess_exec(
        sys.executable, "-c", SILENT, cwd=GUARD_DIRECTORY, stdin=pipe, stdout=pipe
    )
    assert guard.stdin is not None and guard.stdout is not None
    await guard.stdout.readline()
    link = asyncio.create_task(guard_link.GuardLink(".", None, lambda: None).run())
    try:
        assert await asyncio.wait_for(guard.wait(), 60) == -signal.SIGKILL
    finally:
        link.cancel()
        guard.stdin.close()
        await asyncio.wait([link])


@pytest.mark.parametrize(
    ("version", "watchdog", "phases", "signals"),
    [
        (VERSION, None, ["running", "stopped"], []),
        (VERSION, "watchdog", ["running", "stopped"], []),
        (VERSION - 1, None, ["probing", "starting", "stopping"], []),
        (VERSION - 1, None, ["starting", "running"], [signal.SIGKILL]),
        (VERSION - 1, "watchdog", ["running", "running", "stopping", "blocked"], [signal.SIGTERM]),
        (VERSION - 1, "watchdog", ["stopped"], [signal.SIGKILL]),
    ],
)
async def test_an_outdated_guard_is_killed_only_without_an_action_or_an_armed_watchdog(
    monkeypatch: pytest.MonkeyPatch, version, watchdog, phases, signals
) -> None:
    sent = []
    monkeypatch.setattr(guard_link.os, "kill", lambda _, number: sent.append(number))
    reader = asyncio.StreamReader()
    for phase in phases:
        reader.feed_data(lines.encode_line(GuardReport({"web": (0, Status(phase))}, version)))
    reader.feed_eof()
    await guard_link.GuardLink(".", watchdog, lambda: None)._listen(reader, pid=4242)
    assert sent == signals
