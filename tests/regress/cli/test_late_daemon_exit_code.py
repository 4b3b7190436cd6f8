"""The fork server reports an exit code shortly after the daemon exits, so the lab must wait for it."""

import os
import threading
from pathlib import Path

from covey.cli.lab.layout import Node
from covey.cli.lab.processes import Daemon
from covey.components.daemon.process.fork_server import ForkedProcess


def test_wait_exit_code_waits_for_the_late_report(tmp_path: Path) -> None:
    read_end, write_end = os.pipe()
    os.write(write_end, b"123\n")
    daemon = Daemon(Node(1, tmp_path, 7400), 123, ForkedProcess(os.fdopen(read_end, "rb")))
    assert daemon.wait_exit_code() is None

    def report_exit_code() -> None:
        with os.fdopen(write_end, "wb") as pipe:
            pipe.write(b"10\n")

    timer = threading.Timer(0.1, report_exit_code)
    timer.start()
    assert daemon.wait_exit_code(20.0) == 10 == daemon.wait_exit_code()
    timer.join()
