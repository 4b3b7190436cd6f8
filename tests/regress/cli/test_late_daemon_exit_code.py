"""A daemon that ended at once was said to have ended, without its exit code: its parent tells it a moment later."""

from __future__ import annotations

import os
import threading
from pathlib import Path

from covey.cli.lab.layout import Node
from covey.cli.lab.processes import Daemon
from covey.components.dcm.process.fork_server import ForkedProcess


def test_who_knows_that_it_is_gone_waits_for_the_code(tmp_path: Path) -> None:
    reads, writes = os.pipe()
    os.write(writes, b"123\n")
    daemon = Daemon(Node(1, tmp_path, 7400), 123, ForkedProcess(os.fdopen(reads, "rb")))
    assert daemon.wait_exit_code() is None

    def tell() -> None:
        with os.fdopen(writes, "wb") as told:
            told.write(b"10\n")

    late = threading.Timer(0.1, tell)
    late.start()
    assert daemon.wait_exit_code(20.0) == 10 == daemon.wait_exit_code()
    late.join()
