"""Nodes find the only registry server after its address has changed, even if they were offline at the time."""

from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from support.nodes.in_process import define_cluster, retry_until, running, until_state
from support.nodes.with_fake_dcm import free_port


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["open", "curve"])
async def test_a_node_finds_a_server_that_moved_while_the_node_was_down(folder: Path, mode: str) -> None:

    port = free_port()
    async with running(folder, 2, port, mode=mode) as two:
        async with running(folder, 1, port, mode=mode) as one:
            await define_cluster(one)
            async with AsyncExitStack() as stack:
                for number, bus in (
                    (2, two),
                    (3, await stack.enter_async_context(running(folder, 3, port, mode=mode))),
                ):
                    token = (await bus.call("dcm", "node_prepare"))["token"] if mode == "curve" else None
                    endpoint = f"127.1.0.{number}:{port}"
                    await one.call("dcm", "node_define", address=endpoint, number=number, token=token, timeout=20)
                    await until_state(bus, "online")
            await one.call("dcm", "node_modify", number=1, addresses=["127.1.0.51/16"])
        async with running(folder, 1, port, mode=mode, host=51), running(folder, 3, port, mode=mode) as three:
            await until_state(two, "online")
            await until_state(three, "online")


@pytest.mark.slow
async def test_a_server_that_has_moved_informs_the_other_nodes(folder: Path) -> None:

    port = free_port()
    async with running(folder, 2, port) as two:
        async with running(folder, 1, port) as one:
            await define_cluster(one)
            await one.call("dcm", "node_define", address=f"127.1.0.2:{port}", number=2, timeout=20)
            await until_state(two, "online")
        async with running(folder, 1, port, host=51) as one:
            await until_state(one, "online")
            await one.call("dcm", "node_modify", number=1, addresses=["127.1.0.51/16"])
            await retry_until(lambda: two.call("registry", "get", key="/cluster/definition"), bool)
            await until_state(two, "online")
    async with running(folder, 1, port, host=61) as one, running(folder, 2, port, host=62) as two:
        # Both nodes have moved, so neither can find the other.
        await until_state(one, "online")
        for number in (1, 2):
            await one.call("dcm", "node_modify", number=number, addresses=[f"127.1.0.6{number}/16"], timeout=20)
        await until_state(two, "online")
