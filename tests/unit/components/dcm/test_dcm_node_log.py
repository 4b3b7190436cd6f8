"""The log that all processes of a node write into, and that `covey log show` reads."""

import logging
import os
import sys
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any

import pytest
from covey.bus.rpc.services.service import current_cause
from covey.components.dcm.storage import node_log
from covey.components.dcm.storage.node_log import ROTATED_FILES, LogFile, read_log


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "dcm" / "logs" / "node.log"


def everything(_: Any) -> bool:
    return True


def write(path: Path, *messages: str, process: str = "registry", logger: str = "covey.test") -> None:
    handler = LogFile(path, process)
    for message in messages:
        handler.handle(logging.LogRecord(logger, logging.INFO, "", 0, "%s", (message,), None))
    handler.close()


def messages_of(result: dict[str, Any]) -> list[str]:
    return [line["message"] for line in result["lines"]]


def test_a_line_records_the_component_time_cause_and_traceback(path: Path) -> None:
    try:
        raise ValueError("two\nlines \udcff")
    except ValueError as error:
        record = logging.LogRecord("covey.bus.x", logging.ERROR, "", 0, "no %s", ("way",), (ValueError, error, None))
        handler = LogFile(path, "dcm")
        with current_cause.set("client-1#7"):
            handler.handle(record)
        handler.close()
    (line,) = read_log(path, everything, 10)["lines"]
    assert line.pop("at").endswith("Z")
    assert line.pop("trace") == "ValueError: two\nlines ?\n"
    assert line == {
        "component": "dcm",
        "level": "error",
        "message": "no way",
        "logger": "covey.bus.x",
        "cause": "client-1#7",
    }


@pytest.mark.parametrize(
    ("logger", "component"),
    [
        ("covey.components.groups.service", "groups"),
        ("covey.components.queue.routing", "queue"),
        ("covey.plugins.builtin.tracing.export", "tracing"),
        ("covey.bus.server.broker", "broker"),
        ("covey.controllers.runtime.runner", "controllers"),
        ("asyncio", "node"),
    ],
)
def test_an_inline_node_derives_the_component_from_the_logger(path: Path, logger: str, component: str) -> None:
    write(path, "x", process="node", logger=logger)
    assert read_log(path, everything, 1)["lines"][0]["component"] == component


def test_a_read_returns_the_last_lines_and_a_cursor_continues_after_them(path: Path) -> None:
    write(path, *"abcd")
    result = read_log(path, everything, 2)
    assert messages_of(result) == ["c", "d"]
    assert read_log(path, everything, 2, result["next"]) == {"lines": [], "next": result["next"]}
    write(path, *"efg")
    result = read_log(path, everything, 2, result["next"])
    assert messages_of(result) == ["e", "f"], "the oldest come first, so that the next read gets the rest"
    assert messages_of(read_log(path, everything, 2, result["next"])) == ["g"]


WRITER = """
import logging, pathlib, sys
from covey.components.dcm.storage import node_log

_, path, process = sys.argv
node_log.MAX_FILE_BYTES = 16_000
print("ready", flush=True)
sys.stdin.read()
handler = node_log.LogFile(pathlib.Path(path), f"p{process}")
for number in range(100):
    handler.handle(logging.LogRecord("covey.test", logging.INFO, "", 0, f"{process}.{number}", (), None))
handler.close()
"""


@pytest.mark.slow
def test_concurrent_writers_lose_nothing_during_rotation(path: Path) -> None:
    with ExitStack() as stack:
        commands = [[sys.executable, "-c", WRITER, path, str(process)] for process in range(4)]
        writers = [stack.enter_context(Popen(command, stdin=PIPE, stdout=PIPE)) for command in commands]
        for writer in writers:
            writer.stdout.readline()
        for writer in writers:  # They all start now.
            writer.stdin.close()
    assert [writer.returncode for writer in writers] == [0] * 4
    files = sorted(path.parent.iterdir())
    assert 2 <= len(files) <= ROTATED_FILES + 1
    assert all(file.stat().st_size < 17_000 for file in files), "each process may be one line late"
    result = messages_of(read_log(path, everything, 1000))
    assert sorted(result) == sorted(f"{process}.{number}" for process in range(4) for number in range(100))


def test_a_follower_misses_nothing_during_rotation(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_log, "MAX_FILE_BYTES", 2_000)
    received, cursor = [], ""
    for start in range(0, 200, 5):
        write(path, *map(str, range(start, start + 5)))
        result = read_log(path, everything, 1000, cursor)
        received += messages_of(result)
        cursor = result["next"]
    assert received == list(map(str, range(200)))
    assert len(list(path.parent.iterdir())) == ROTATED_FILES + 1
    assert (
        messages_of(read_log(path, everything, 1000)) == received[-len(messages_of(read_log(path, everything, 1000))) :]
    )


def test_invalid_lines_are_skipped_and_a_partial_line_is_read_once_complete(path: Path) -> None:
    write(path, "a")
    with path.open("ab") as file:
        file.write(b'7\n{"at": 1}\n\xff\n{"at": "2026')
    result = read_log(path, everything, 9)
    assert messages_of(result) == ["a"]
    with path.open("ab") as file:
        file.write(b'", "component": "x", "level": "info", "message": "b", "logger": "y"}\n')
    assert messages_of(read_log(path, everything, 9, result["next"])) == ["b"]


def test_an_unwritable_log_raises_no_error(tmp_path: Path) -> None:
    (tmp_path / "dcm").write_text("a file where a folder should be")
    write(tmp_path / "dcm" / "node.log", "x")
    assert read_log(tmp_path / "node.log", everything, 1) == {"lines": [], "next": ""}


def test_a_line_after_a_truncated_one_is_read(path: Path) -> None:
    write(path, "a")
    with path.open("ab") as file:
        # A full disk leaves a truncated line.
        file.write(b'{"at":"2026-01-01T00:00:00.000Z","component":"x","level":"inf')
    write(path, "b")
    assert messages_of(read_log(path, everything, 9)) == ["a", "b"]


def test_a_follower_continues_after_the_file_is_emptied(path: Path) -> None:
    write(path, "a", "b")
    cursor = read_log(path, everything, 9)["next"]
    os.truncate(path, 0)
    write(path, "c")
    assert messages_of(read_log(path, everything, 9, cursor)) == ["c"]


def test_a_named_pipe_at_the_log_path_blocks_neither_writers_nor_readers(path: Path) -> None:
    write(path, "a")
    path.unlink()
    os.mkfifo(path)
    write(path, "b")
    assert messages_of(read_log(path, everything, 9)) == []
