"""The handler that writes to the standard error of a node, and of `covey run`."""

import json
import logging
import pickle
import socket
import sys
import threading
import time
from datetime import date

import pytest
from covey.components.client.queues.isolation import log_records
from covey.components.client.queues.isolation.exceptions import unpack_value
from covey.components.daemon.process import console
from covey.components.daemon.process.console import ConsoleLog
from covey.components.dcm.storage.node_log import LogFile, read_log
from covey.config.secrets import known_secrets

FORGED = "2027-01-01 00:00:00,000 shop INFO forged"
TEXT = f"é\x1b[2J\x9b2J\0\r{FORGED}\n{FORGED}\u2028{FORGED}\x85{FORGED}"


class Unprintable:
    def __repr__(self):
        raise RuntimeError("no text")


def make_record(message="failed", arguments=None, exc_info=None, **extra):
    return logging.getLogger("shop").makeRecord("shop", logging.ERROR, "", 1, message, arguments, exc_info, extra=extra)


def quote_everywhere():
    """Return a record that has the text in its message, and in an exception's group, cause and note."""
    try:
        cause = ValueError(TEXT)
        cause.add_note(TEXT)
        raise ExceptionGroup(TEXT, [OSError(TEXT)]) from cause
    except ExceptionGroup:
        return make_record("failed: %s", (TEXT,), sys.exc_info())


def forward(record):
    """Return a record as it arrives from an isolated job."""
    sender, receiver = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with sender, receiver:
        log_records.ForwardingHandler(sender).emit(record)
        packet = receiver.recv(log_records.MAX_RECORD_BYTES, socket.MSG_DONTWAIT)
    return logging.makeLogRecord(unpack_value(pickle.loads(packet)))


@pytest.fixture(params=[lambda record: record, forward], ids=["direct", "isolated"])
def deliver(request):
    return request.param


def encode_as_json(record):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(console, "is_json", lambda: True)
        line = ConsoleLog("shop").encode(record).decode()
    assert line.removesuffix("\n").isprintable()
    return json.loads(line)


def test_a_message_that_does_not_match_its_arguments_is_reported_without_the_current_exception(deliver, capfd):
    try:
        raise ValueError(TEXT)
    except ValueError:
        ConsoleLog("node").emit(deliver(make_record("%d disks", ("two",))))
    [line] = capfd.readouterr().err.splitlines()
    assert "%d disks" in line


def test_quoted_text_makes_no_escapes_and_no_records(deliver):
    first, *rest = ConsoleLog("shop").encode(deliver(quote_everywhere())).decode().removesuffix("\n").split("\n")
    assert first.isprintable() and "failed: é\\x1b[2J" in first
    assert all(line.isprintable() and line.startswith("    ") for line in rest)
    assert "    The above exception was the direct cause of the following exception:" in rest
    assert any(line.endswith("in quote_everywhere") for line in rest)


def test_the_time_has_an_offset_only_after_the_program_has_changed_its_zone():
    record = logging.makeLogRecord({"created": 0, "msecs": 0})
    assert ConsoleLog("shop").encode(record).split()[1].endswith(b":00,000")
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", "XYZ-2")
            time.tzset()
            assert ConsoleLog("shop").encode(record).startswith(b"1970-01-01 02:00:00,000+0200 shop ")
    finally:
        time.tzset()


def test_json_has_the_quoted_text_and_its_traceback(deliver):
    entry = encode_as_json(deliver(quote_everywhere()))
    assert entry["message"] == f"failed: {TEXT}"
    assert f"ValueError: {TEXT}" in entry["trace"]
    assert "extra" not in entry


def test_json_keeps_extra_whatever_its_values(deliver):
    cycle = []
    cycle.append(cycle)
    lock = threading.Lock()
    plain = {"order": 7, "level": "gold", "items": [{"a": None}], "text": TEXT, "huge": 10**30}
    odd = {"days": [date(2027, 1, 4)], "lock": lock, "nan": float("nan"), "cycle": cycle, "keys": {(1, 2): 3}}
    broken = {"bad": Unprintable(), "half": "\ud800", "long": "x" * 300_000}
    entry = encode_as_json(deliver(make_record(**plain, **odd, **broken)))
    assert entry["level"] == "error"
    assert entry["extra"].pop("long").startswith("x" * 1000)
    texts = {"days": ["2027-01-04"], "lock": str(lock), "nan": "nan", "cycle": "[[...]]", "keys": "{(1, 2): 3}"}
    assert entry["extra"] == plain | texts | {"bad": "(no text)", "half": "?"}


@pytest.mark.parametrize("is_isolated", [False, True])
def test_extra_shows_no_secret(is_isolated, monkeypatch):
    monkeypatch.setattr(known_secrets, "_pools", {})
    known_secrets.register_secret('hunter"2')
    record = make_record(login={"password": 'hunter"2'}, error=ValueError('hunter"2'))
    if is_isolated:
        record = forward(record)
        known_secrets.forget_all()  # Only the job's process has known the secret.
    extra = encode_as_json(record)["extra"]
    assert extra["login"] == {"password": "<redacted>"}
    assert "hunter" not in extra["error"]


def test_the_node_log_keeps_a_record_that_has_extra(tmp_path):
    handler = LogFile(tmp_path / "log", "node")
    handler.emit(make_record(TEXT, order=7))
    handler.close()
    assert [line["message"] for line in read_log(tmp_path / "log", bool, 10)["lines"]] == [TEXT]
