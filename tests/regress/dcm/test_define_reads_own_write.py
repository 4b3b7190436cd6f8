"""A caller that has defined or undefined a node sees the change at once, even if the registry watch is slow."""

import asyncio
import tempfile
from pathlib import Path

import pytest
from covey import errors
from covey.components.dcm.lifecycle.watcher import Watcher
from support.nodes.in_process import define_cluster, running
from support.nodes.with_fake_dcm import free_port


@pytest.mark.slow
async def test_a_define_and_an_undefine_are_visible_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def never(*_: object) -> None:
        await asyncio.Event().wait()

    # This simulates a watch that never delivers.
    monkeypatch.setattr(Watcher, "_watch_registry", never)
    port = free_port()
    with tempfile.TemporaryDirectory(prefix="cv") as name:
        folder = Path(name)
        async with running(folder, 1, port) as one, running(folder, 2, port):
            await define_cluster(one)
            defined = await one.call("dcm", "node_define", address=f"127.1.0.2:{port}", timeout=20)
            assert (await one.call("dcm", "node_show", number=2))["name"] == defined["name"]
            await one.call("dcm", "node_undefine", number=2, timeout=30)
            with pytest.raises(errors.NotFound):
                await one.call("dcm", "node_show", number=2)
