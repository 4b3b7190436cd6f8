"""An app's output in the node's log."""

import asyncio
import json
import logging

import pytest
from covey.components.apps.output import MAX_LINE_BYTES, WINDOW_SECONDS, Output
from covey.components.dcm.storage.node_log import encode_record
from covey.config.secrets.known_secrets import forget_all, register_secret


@pytest.fixture
def logged(caplog):
    caplog.set_level(logging.INFO, "covey.components.apps.output")
    yield lambda: [json.loads(encode_record(record, "covey-apps")) for record in caplog.records]
    forget_all()


def test_records_keep_their_level_and_all_lines_have_the_name_of_the_app(logged):
    output = Output("shop")
    record = {"component": "dcm", "level": "error", "logger": "db", "message": "lost", "trace": "a\nb"}
    for line in (json.dumps(record).encode(), b"100% \xff\n", b"\n", b'{"level": 3}'):
        output.add(line, 0)
    assert [(each["component"], each["level"], each["message"], each.get("trace")) for each in logged()] == [
        ("shop", "error", "lost", "a\nb"),
        ("shop", "info", "100% \ufffd", None),
        ("shop", "info", '{"level": 3}', None),
    ]


def test_the_tail_has_no_secret_and_no_control_character(logged):
    register_secret("hunter2-hunter2")
    output = Output("shop")
    output.add(b"\x1b[2J" + b"." * 168 + b"hunter2-hunter2", 0)
    assert output.tail[-1].startswith("\\x1b[2J")
    assert "hunt" not in output.tail[-1] + str(logged())


def test_a_flood_is_dropped_until_the_next_window(logged):
    output = Output("shop")
    for number in range(1000):
        output.add(b"%d" % number + b"." * 1000, 0)
    assert len(logged()) < 250
    assert logged()[-1]["message"].startswith("too much output")
    assert output.tail[-1].startswith("999")
    output.add(b"again", WINDOW_SECONDS)
    assert logged()[-1]["message"] == "again"


async def test_an_overlong_line_is_replaced_and_an_unfinished_one_is_logged(logged):
    reader = asyncio.StreamReader(MAX_LINE_BYTES)
    reader.feed_data(b"x" * 3 * MAX_LINE_BYTES + b"\nlast")
    reader.feed_eof()
    await Output("shop").follow(reader)
    assert [each["message"] for each in logged()] == ["(a line of over 262144 bytes is not shown)", "last"]
