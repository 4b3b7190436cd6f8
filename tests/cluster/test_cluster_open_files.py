"""A broker that is short of file descriptors refuses new clients instead of letting them hang, and says why."""

import asyncio
import resource
import shlex
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

import psutil
import pytest
import zmq
from covey import connect, errors
from covey.components.management.diagnostics.doctor.checks import check_file_limit
from covey.testing import Cluster
from support.waiting import block_until, wait_for_log

pytestmark = pytest.mark.cluster


def test_clients_are_refused_and_doctor_names_the_limit(nodes: Callable[..., Cluster]) -> None:
    node = nodes(1)[1]
    node.start()
    node.wait_up()
    daemon = psutil.Process(node.pid)
    for process in (daemon, *daemon.children(recursive=True)):
        process.rlimit(resource.RLIMIT_NOFILE, (256, 256))

    async def fill() -> None:
        async with AsyncExitStack() as clients, asyncio.timeout(60):
            with pytest.raises(errors.Overloaded, match="limit is 256"):
                for _ in range(256):
                    last = await clients.enter_async_context(connect(node.state))
            await last.call("bus", "ping")
            doctor = await asyncio.to_thread(node.covey, "doctor")
            assert "doctor.open_files" in doctor.out

    asyncio.run(fill())
    wait_for_log(node.state / "dcm/logs/node.log", "refuses new clients")


@pytest.mark.parametrize("isolation", ["inline", "process"])
def test_a_node_survives_a_burst_of_connections(nodes: Callable[..., Cluster], tmp_path: Path, isolation: str) -> None:
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nulimit -n 256\nexec {shlex.quote(sys.executable)} "$@"\n')
    python.chmod(0o755)
    node = nodes(1, isolation)[1]
    node.python = str(python)
    node.start()
    node.wait_up()
    log = node.state / "dcm/logs/node.log"

    with zmq.Context() as context, ExitStack() as sockets:
        for kind, name in [(zmq.DEALER, "bus"), (zmq.SUB, "events"), (zmq.PUB, "publish")] * 100:
            socket = sockets.enter_context(context.socket(kind))
            socket.linger = 0
            socket.connect(f"ipc://{node.state}/run/{name}.sock")
        block_until(lambda: "refuses new clients" in log.read_text(), "the log names the cause")
        assert "doctor.open_files" in node.covey("doctor").out

    block_until(lambda: node.covey("bus", "status").code == 0, "the node serves again")
    assert node.ended is None
    assert "SIGABRT" not in log.read_text()


def test_only_a_low_limit_is_a_finding() -> None:
    assert [len(list(check_file_limit(1, "n1", limit))) for limit in (0, 256, 65536)] == [0, 1, 0]
