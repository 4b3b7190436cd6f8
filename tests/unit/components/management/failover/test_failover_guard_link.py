"""The component's connection to a guard that hangs."""

from __future__ import annotations

import asyncio
import signal
import sys
from pathlib import Path

import pytest
from covey.components.interfaces.failover import GUARD_DIRECTORY
from covey.components.management.failover import lines
from covey.components.management.failover.component.running import guard_link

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
