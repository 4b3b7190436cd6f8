"""Real brokers report what fills their links."""

import asyncio
import os
import socket
from pathlib import Path

import covey
from covey.bus.server.interface import call_broker
from covey.components.client.link_loads import fetch_loads
from covey.components.management.diagnostics.doctor.black_holes import measure_black_hole
from support.bus.brokers import Brokers, cluster


async def test_both_ends_report_the_events_on_a_link(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as (first, second), second.subscribe("camera.*", node=1) as events:
        for _ in range(3):
            await first.publish("camera.frame", os.urandom(100_000))
            await anext(events)
        for bus in (first, second):
            busiest, reverse = await fetch_loads(bus)
            assert (busiest.from_node, busiest.to_node) == (1, 2)
            assert [(each.topic, each.events) for each in busiest.topics] == [("camera.frame", True)]
            assert busiest.bytes_per_second > 10 * reverse.bytes_per_second
            assert busiest.queue_bytes == 0
            assert busiest.rtt_seconds > 0


async def test_events_that_wait_for_a_link_are_counted_by_subscription(tmp_path: Path) -> None:
    brokers = Brokers(tmp_path)
    await brokers.start(1)
    await brokers.start(2)
    try:
        async with (
            covey.connect(tmp_path / "1") as first,
            covey.connect(tmp_path / "2") as second,
            second.subscribe("quiet.*", node=1),
            second.subscribe("camera.*", node=1) as events,
        ):
            await first.publish("camera.frame", b"")
            await anext(events)
            await call_broker(first).cut(out=("127.1.0.2",), into=())
            published = 0
            while not (backlogs := await call_broker(first).link_backlogs()):
                await first.publish("camera.frame", os.urandom(200_000))
                await asyncio.sleep(0)
                published += 1
            [backlog] = backlogs
            assert (backlog.node, backlog.pattern) == (2, "camera.*")
            assert 0 < backlog.events <= published
    finally:
        await brokers.stop(1)
        await brokers.stop(2)


async def test_neither_a_hung_process_nor_a_closed_port_is_a_black_hole() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        endpoint = f"127.0.0.1:{server.getsockname()[1]}"
        assert await measure_black_hole("", endpoint, 1500) is None
        server.shutdown(socket.SHUT_RDWR)
        assert await measure_black_hole("", endpoint, 1500) is None
