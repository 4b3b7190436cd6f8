"""Two nodes that were started at once with one new identity: one of them had it, and the other tried for ever to get
it, with no word of why, also when its own was put right."""

from __future__ import annotations

import asyncio
from pathlib import Path

from support.nodes.in_process import define_cluster, running, until, until_state
from support.nodes.with_fake_dcm import free_port


def test_the_second_is_told_that_the_id_is_taken(folder: Path) -> None:
    async def story() -> None:
        port, new = free_port(), "{value: one-card}"
        async with running(folder, 1, port) as one:
            await define_cluster(one)
            async with running(folder, 2, port) as two, running(folder, 3, port) as three:
                for number, bus in ((2, two), (3, three)):
                    await one.call("dcm", "node_define", address=f"127.1.0.{number}:{port}", number=number, timeout=20)
                    await until_state(bus, "online")
            async with running(folder, 2, port, new) as two, running(folder, 3, port, new) as three:
                ended = [
                    await until(
                        lambda bus=bus: bus.call("dcm", "cluster_status"),  # type: ignore[misc]
                        lambda status: status["node_state"] in ("online", "failed"),
                    )
                    for bus in (two, three)
                ]
                assert sorted(status["node_state"] for status in ended) == ["failed", "online"]
                (why,) = [status["reason"] for status in ended if status["node_state"] == "failed"]
                assert "this host has the id of" in why

    asyncio.run(story())
