"""A signal to the whole process group of a node, as `timeout` and service managers send it, ended the broker first: the
node said that it crashed, and could not leave its cluster in order."""

from __future__ import annotations

import os
import signal

import pytest
from covey.testing import Cluster


@pytest.mark.cluster
def test_a_signal_to_the_group_ends_the_node_in_order() -> None:
    lab = Cluster(1, fresh=True)
    try:
        lab.up()
        node = lab[1]
        os.killpg(os.getpgid(node.pid), signal.SIGTERM)
        assert node.wait_end() == 0
        said = node.log.read_text()
        assert "restarting it" not in said and "ERROR" not in said, said
    finally:
        lab.close()
