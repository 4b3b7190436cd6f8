"""A log that hangs delays nobody."""

import json
import logging
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from covey.components.daemon.process import queued_log

FLOOD = """
import logging, os, pathlib, sys
from covey.components.daemon.process import child

def work():
    for number in range(200):
        logging.warning("%d %s", number, "x" * 1000)

sys.exit(child.run_child(sys.argv[2], os.getppid(), work, 1, pathlib.Path(sys.argv[1])))
"""


def test_a_full_queue_drops_lines_and_reports_their_number(monkeypatch) -> None:
    monkeypatch.setattr(queued_log, "MAX_QUEUED_BYTES", 3)
    written = []
    responds = threading.Event()

    def write(line: bytes) -> None:
        responds.wait(60)
        if line == b"b":
            raise OSError("the disk is full")
        written.append(line)

    handler = queued_log.QueuedLog(lambda record: record.getMessage().encode(), write)
    for message in "abcde":
        handler.handle(logging.makeLogRecord({"msg": message}))
    responds.set()
    handler.drain(60)
    assert written == [b"a", b"c", b"dropped 2 lines, because the log was too slow"]

    handler.handle(logging.makeLogRecord({"msg": "%d", "args": ("text",)}))
    handler.drain(60)
    assert written[-1].startswith(b"cannot format the line")


def test_a_caller_can_wait_for_its_line() -> None:
    written = []
    handler = queued_log.QueuedLog(lambda record: record.getMessage().encode(), written.append, wait_seconds=60)
    handler.handle(logging.makeLogRecord({"msg": "last words"}))
    assert written == [b"last words"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["failover", "covey-queue"])
def test_an_unread_standard_error_blocks_neither_the_process_nor_its_log_file(tmp_path: Path, name: str) -> None:
    log = tmp_path / "node.log"
    with subprocess.Popen([sys.executable, "-c", FLOOD, log, name], stderr=subprocess.PIPE) as process:
        assert process.wait(60) == 0
    numbers = [int(json.loads(line)["message"].split()[0]) for line in log.read_text().splitlines()]
    assert numbers == list(range(200))
