"""SIGHUP stops a node gracefully if it runs in a terminal. Elsewhere it reloads the node file."""

import os
import pty
import sys
import time
from collections.abc import Callable

import pytest
from covey.testing import PATIENCE, Cluster

pytestmark = pytest.mark.cluster


@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_closing_the_terminal_stops_the_node_gracefully(nodes: Callable[..., Cluster], isolation: str) -> None:
    node = nodes(1, isolation)[1]
    pid, terminal = pty.fork()
    if not pid:
        argv = [sys.executable, "-P", "-m", "covey.cli", "node", "start", str(node.file)]
        os.execve(sys.executable, argv, node.environment)
    deadline = time.monotonic() + 2 * PATIENCE
    try:
        while not (node.state / "run" / "bus.sock").exists() or node.covey("cluster", "ls").code != 0:
            assert time.monotonic() < deadline, "it does not start"
            time.sleep(0.05)
        os.close(terminal)
        while (ended := os.waitpid(pid, os.WNOHANG)) == (0, 0):
            assert time.monotonic() < deadline, "it goes on without its terminal"
            time.sleep(0.05)
        pid = 0
    finally:
        if pid:
            os.kill(pid, 9)
            os.waitpid(pid, 0)
    assert os.waitstatus_to_exitcode(ended[1]) == 0, "it did not end in order"
