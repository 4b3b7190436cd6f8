"""A registry server never syncs on its event loop, so it keeps responding while its disk is stalled."""

import asyncio
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from covey.components.registry.raft import peer_messages
from covey.components.registry.runtime.server import EmbeddedEngine
from covey.components.registry.state import records
from covey.components.registry.storage.layout import DISTRUSTED_FILE, registry_directory
from covey.components.registry.storage.write_ahead_log import Disk
from support.registry.real_nodes import CLUSTER, server_and_client


class Syncs:
    """Replaces fsync and fdatasync. A sync returns at once, or blocks while `running` is clear."""

    def __init__(self) -> None:
        self.threads: set[int] = set()
        self.stalled, self.running = threading.Event(), threading.Event()
        self.running.set()

    def __call__(self, descriptor: int) -> None:
        self.threads.add(threading.get_ident())
        if not self.running.is_set():
            self.stalled.set()
            assert self.running.wait(20), "the event loop did not run during the stall"


@contextmanager
def syncs_off_the_loop() -> Iterator[Syncs]:
    """Check that the block syncs, and never in the calling thread."""
    syncs = Syncs()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", syncs)
        patch.setattr(os, "fdatasync", syncs)
        try:
            yield syncs
        finally:
            syncs.running.set()
    assert syncs.threads and threading.get_ident() not in syncs.threads


async def test_reads_are_served_while_a_write_waits_for_the_disk(folder: Path) -> None:
    async with server_and_client(folder) as (server_node, _, _):
        with syncs_off_the_loop() as syncs:
            await (await server_node.start()).wait_for("registry.writes")
            for value in range(20):
                await server_node.bus.call("registry", "put", key="/app/a", value=value)
            syncs.running.clear()
            put = asyncio.ensure_future(server_node.bus.call("registry", "put", key="/app/a", value="stalled"))
            assert await asyncio.to_thread(syncs.stalled.wait, 20)
            assert (await server_node.bus.call("registry", "get", key="/app/a"))["value"] == 19
            assert not put.done()
            syncs.running.set()
            assert (await put)["succeeded"]
            await server_node.stop()


async def test_a_replica_that_cannot_be_replayed_is_closed_off_the_loop(folder: Path) -> None:
    async with server_and_client(folder) as (server_node, _, _):
        replica_directory = registry_directory(server_node.directory / CLUSTER)
        disk, loaded = Disk.open(replica_directory, CLUSTER)
        assert disk
        unknown_kind = records.SEGMENT - 1
        disk.append([records.encode(unknown_kind, 1, 2, b"", loaded.entries[-1].digest)])
        disk.close()
        with syncs_off_the_loop():
            server = await EmbeddedEngine.open(server_node.bus, replica_directory, CLUSTER, 1)
            await server.close()
        assert "unknown kind" in server.machine.damaged[0].reason


async def test_a_rolled_back_replica_requests_a_rebuild_only_after_its_marker_is_durable(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    heartbeat = peer_messages.AppendEntries(
        generation=0, term=9, round=1, prev_log_index=50, prev_log_digest=b"", leader_commit=50, acknowledged_index=50
    )
    sent: list[type[Any]] = []
    async with server_and_client(folder) as (server_node, _, _):
        replica_directory = registry_directory(server_node.directory / CLUSTER)
        with syncs_off_the_loop() as syncs:
            server = await EmbeddedEngine.open(server_node.bus, replica_directory, CLUSTER, 1)
            monkeypatch.setattr(server._transport, "send", lambda effect: sent.append(type(effect.message)))
            syncs.running.clear()
            server._on_direct_message(2, heartbeat, "")
            assert await asyncio.to_thread(syncs.stalled.wait, 20)
            server._on_direct_message(2, heartbeat, "")
            assert server.machine.damaged and not sent
            syncs.running.set()
            while not sent:
                await asyncio.sleep(0.005)
                server._on_direct_message(2, heartbeat, "")
            assert sent == [peer_messages.RebuildRequest] and (replica_directory / DISTRUSTED_FILE).exists()
            await server.close()


async def test_a_server_that_is_stopped_while_it_opens_its_replica_unlocks_the_files(folder: Path) -> None:
    async with server_and_client(folder) as (server_node, _, _):
        replica_directory = registry_directory(server_node.directory / CLUSTER)
        with syncs_off_the_loop() as syncs:
            syncs.running.clear()
            opening = asyncio.ensure_future(EmbeddedEngine.open(server_node.bus, replica_directory, CLUSTER, 1))
            assert await asyncio.to_thread(syncs.stalled.wait, 20)
            opening.cancel()
            syncs.running.set()
            with pytest.raises(asyncio.CancelledError):
                await opening
        disk, _ = Disk.open(replica_directory, CLUSTER)
        assert disk
        disk.close()
