"""The graceful shutdown of the primary's node, with complete nodes in one process."""

import logging
from pathlib import Path

import pytest
from covey.components.registry.runtime import server
from support.nodes.in_process import define_cluster, retry_until, running, until_phase
from support.nodes.with_fake_dcm import free_port
from support.waiting import TIMEOUT_SECONDS


@pytest.mark.slow
async def test_the_primary_sees_its_successor_before_its_node_stops(
    folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Without a transfer, the others would keep following the primary for as long as it waits."""
    monkeypatch.setattr(server, "SHUTDOWN_TRANSFER_SECONDS", TIMEOUT_SECONDS)  # A busy host can exceed the real limit.
    caplog.set_level(logging.INFO, server.__name__)
    port = free_port()
    async with running(folder, 2, port) as second, running(folder, 3, port) as third:
        async with running(folder, 1, port) as first:
            await define_cluster(first)
            for number, bus in ((2, second), (3, third)):
                await first.call("dcm", "node_define", address=f"127.1.0.{number}:{port}", number=number, timeout=30.0)
                await until_phase(bus, "online")
                await retry_until(
                    lambda number=number: first.call("dcm", "registry_define_server", number=number), bool
                )
            await retry_until(
                lambda: first.call("registry", "status"),
                lambda status: [each["state"] for each in status["servers"]] == ["primary", "follower", "follower"],
            )
            caplog.clear()
        assert "took over as the primary" in caplog.text
        # The last two servers cannot replace each other, so they must not wait for a successor.
        monkeypatch.setattr(server, "SHUTDOWN_TRANSFER_SECONDS", 0.0)
