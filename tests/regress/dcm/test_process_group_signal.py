"""A signal to a node's whole process group, as `timeout` and service managers send it, shuts it down gracefully."""

import os
import signal

import pytest
from covey.testing import Cluster


@pytest.mark.system
def test_a_signal_to_the_process_group_stops_the_node_gracefully() -> None:
    lab = Cluster(1, fresh=True)
    try:
        lab.up()
        node = lab[1]
        os.killpg(os.getpgid(node.pid), signal.SIGTERM)
        assert node.wait_end() == 0
        log = node.log.read_text()
        assert "restarting it" not in log and "ERROR" not in log, log
    finally:
        lab.close()
