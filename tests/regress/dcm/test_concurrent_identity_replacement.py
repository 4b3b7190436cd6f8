"""If two nodes start at once with the same new id, one gets it and the other fails with the reason."""

from pathlib import Path

import pytest
from support.nodes.in_process import define_cluster, retry_until, running, until_state
from support.nodes.with_fake_dcm import free_port


@pytest.mark.slow
async def test_the_second_node_fails_because_the_id_is_taken(folder: Path) -> None:

    port, new = free_port(), "{value: one-card}"
    async with running(folder, 1, port) as one:
        await define_cluster(one)
        async with running(folder, 2, port) as two, running(folder, 3, port) as three:
            for number, bus in ((2, two), (3, three)):
                await one.call("dcm", "node_define", address=f"127.1.0.{number}:{port}", number=number, timeout=20)
                await until_state(bus, "online")
        async with running(folder, 2, port, new) as two, running(folder, 3, port, new) as three:
            statuses = [
                await retry_until(
                    lambda bus=bus: bus.call("dcm", "cluster_status"),  # type: ignore[misc]
                    lambda status: status["node_state"] in ("online", "failed"),
                )
                for bus in (two, three)
            ]
            assert sorted(status["node_state"] for status in statuses) == ["failed", "online"]
            (reason,) = [status["reason"] for status in statuses if status["node_state"] == "failed"]
            assert "this host has the id of" in reason
