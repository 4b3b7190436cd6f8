"""The log that all processes of a node write into, and that `covey log show` reads."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import Any

import pytest
from covey.bus.rpc.service import current_cause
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


def said(found: dict[str, Any]) -> list[str]:
    return [line["message"] for line in found["lines"]]


def test_a_line_says_who_when_and_what_led_to_it(path: Path) -> None:
    token = current_cause.set("client-1#7")
    try:
        raise ValueError("two\nlines \udcff")
    except ValueError as problem:
        record = logging.LogRecord("covey.bus.x", logging.ERROR, "", 0, "no %s", ("way",), (ValueError, problem, None))
        handler = LogFile(path, "dcm")
        handler.handle(record)
        handler.close()
    finally:
        current_cause.reset(token)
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
        ("covey.bus.server.broker", "broker"),
        ("covey.controllers.runtime.runner", "controllers"),
        ("asyncio", "node"),
    ],
)
def test_a_node_in_one_process_says_which_part_speaks(path: Path, logger: str, component: str) -> None:
    write(path, "x", process="node", logger=logger)
    assert read_log(path, everything, 1)["lines"][0]["component"] == component


def test_the_last_ones_and_then_what_came_since(path: Path) -> None:
    write(path, *"abcd")
    found = read_log(path, everything, 2)
    assert said(found) == ["c", "d"]
    assert read_log(path, everything, 2, found["next"]) == {"lines": [], "next": found["next"]}
    write(path, *"efg")
    found = read_log(path, everything, 2, found["next"])
    assert said(found) == ["e", "f"], "the first ones, so that the next question has the rest"
    assert said(read_log(path, everything, 2, found["next"])) == ["g"]


def test_processes_that_write_at_once_lose_nothing_when_the_file_is_moved_aside(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_log, "MAX_FILE_BYTES", 16_000)
    children = []
    for process in range(4):
        child = os.fork()
        if not child:
            write(path, *(f"{process}.{number}" for number in range(100)), process=f"p{process}")
            os._exit(0)
        children.append(child)
    assert [os.waitpid(child, 0)[1] for child in children] == [0] * 4
    files = sorted(path.parent.iterdir())
    assert 2 <= len(files) <= ROTATED_FILES + 1
    assert all(file.stat().st_size < 17_000 for file in files), "each process may be one line late"
    found = said(read_log(path, everything, 1000))
    assert sorted(found) == sorted(f"{process}.{number}" for process in range(4) for number in range(100))


def test_who_follows_misses_nothing_while_files_are_moved_and_the_oldest_goes(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_log, "MAX_FILE_BYTES", 2_000)
    heard, place = [], ""
    for start in range(0, 200, 5):
        write(path, *map(str, range(start, start + 5)))
        found = read_log(path, everything, 1000, place)
        heard += said(found)
        place = found["next"]
    assert heard == list(map(str, range(200)))
    assert len(list(path.parent.iterdir())) == ROTATED_FILES + 1
    assert said(read_log(path, everything, 1000)) == heard[-len(said(read_log(path, everything, 1000))) :]


def test_what_is_no_line_of_ours_is_passed_over_and_half_a_line_waits(path: Path) -> None:
    write(path, "a")
    with path.open("ab") as file:
        file.write(b'7\n{"at": 1}\n\xff\n{"at": "2026')
    found = read_log(path, everything, 9)
    assert said(found) == ["a"]
    with path.open("ab") as file:
        file.write(b'", "component": "x", "level": "info", "message": "b", "logger": "y"}\n')
    assert said(read_log(path, everything, 9, found["next"])) == ["b"]


def test_a_log_that_cannot_be_written_stops_nobody(tmp_path: Path) -> None:
    (tmp_path / "dcm").write_text("a file where a folder should be")
    write(tmp_path / "dcm" / "node.log", "x")
    assert read_log(tmp_path / "node.log", everything, 1) == {"lines": [], "next": ""}


def test_a_line_behind_half_a_one_is_read(path: Path) -> None:
    write(path, "a")
    with path.open("ab") as file:
        file.write(b'{"at":"2026-01-01T00:00:00.000Z","component":"x","level":"inf')  # the disk was full
    write(path, "b")
    assert said(read_log(path, everything, 9)) == ["a", "b"]


def test_who_follows_a_file_that_was_emptied_hears_what_comes(path: Path) -> None:
    write(path, "a", "b")
    place = read_log(path, everything, 9)["next"]
    os.truncate(path, 0)
    write(path, "c")
    assert said(read_log(path, everything, 9, place)) == ["c"]


def test_a_pipe_in_its_place_holds_nobody(path: Path) -> None:
    write(path, "a")
    path.unlink()
    os.mkfifo(path)
    write(path, "b")
    assert said(read_log(path, everything, 9)) == []
