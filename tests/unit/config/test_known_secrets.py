"""Scrubbing of known secrets from text, in every spelling and at every exit from a process."""

import base64
import json
import logging
import shlex
import subprocess
import sys
import threading
from collections.abc import Callable
from urllib.parse import quote

import covey
import pytest
from covey.bus import codec
from covey.components.daemon.process import printed_output
from covey.components.daemon.process.child import summarize_failure
from covey.config.secrets import known_secrets
from covey.config.secrets.known_secrets import remember_secret, scrub
from covey.controllers.commands.subprocesses import CommandResult
from covey.controllers.schema.values import format_value
from covey.plugins.tracebacks import format_error
from pydantic import BaseModel, ValidationError

SPELLINGS: list[Callable[[str], str]] = [
    str,
    repr,
    ascii,
    json.dumps,
    shlex.quote,
    quote,
    lambda text: repr(text.encode()),
    lambda text: repr(f'"{text}"'),
    lambda text: repr(ValueError(repr([text]))),
    lambda text: str(subprocess.CalledProcessError(1, ["false", f"--password={text}"])),
    lambda text: " ".join(text.split()),
    lambda text: text.splitlines()[0],
]


@pytest.mark.parametrize("secret", ["QQ-plain-ZZ", "QQ it's ZZ", "QQ'\"\\ü\t%ZZ", "QQ-first line\n  ZZ-second\n"])
def test_every_spelling_is_scrubbed(secret: str) -> None:
    covey.register_secret(secret)
    for spell in SPELLINGS:
        scrubbed = scrub(f"before {spell(secret)} after")
        assert "QQ" not in scrubbed and "ZZ" not in scrubbed, scrubbed
        assert scrubbed.startswith("before ") and scrubbed.endswith(" after")


def test_bytes_are_scrubbed_as_repr_hex_and_base64() -> None:
    secret = b"\xff\x00key\xfe"
    covey.register_secret(secret)
    assert (
        scrub(f"{secret!r} {secret.hex()} {base64.b64encode(secret).decode()}") == "b'<redacted>' <redacted> <redacted>"
    )


def test_overlapping_secrets_leave_no_fragment_and_scrubbing_is_idempotent() -> None:
    remember_secret(["abcdef", "defghi", "redact"], "caller")
    assert scrub(scrub("1 abcdefghi 2 redact")) == "1 <redacted> 2 <redacted>"


def test_values_that_occur_in_ordinary_text_are_ignored() -> None:
    remember_secret(["", "1", "on", True, None, "    ", 123456], "caller")
    assert scrub("True on node 1:    123456") == "True on node 1:    <redacted>"


def test_many_reported_secrets_displace_only_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(known_secrets, "MAX_SECRETS", 2)
    remember_secret("option", "option")
    remember_secret(["first", "second", "first", "third"], "controller")
    assert scrub("option first second third") == "<redacted> <redacted> second <redacted>"


def test_a_long_text_is_scrubbed_of_many_secrets() -> None:
    remember_secret([f"{number}-secret" for number in range(1000, 2000)], "controller")
    assert scrub("1000-secret" + " " * 2000 + "1999-secret") == "<redacted>" + " " * 2000 + "<redacted>"


def test_secrets_are_scrubbed_before_text_is_truncated() -> None:
    secret = "QQ" + "z" * 400
    covey.register_secret(secret)
    texts = (
        format_error(ValueError(secret)),
        format_value(secret),
        CommandResult(1, "", secret).reason,
        summarize_failure(KeyError(secret)),
    )
    assert all("<redacted>" in text and "QQ" not in text for text in texts), texts


def test_errors_on_the_bus_are_scrubbed() -> None:
    covey.register_secret("hunter22")
    error = covey.Failed("bad hunter22", "not hunter22", command=["-p", "hunter22"], output=b"hunter22", code=3)
    decoded = codec.decode_error(codec.encode_error(error))
    assert (decoded.message, decoded.hint) == ("bad <redacted>", "not <redacted>")
    assert decoded.details == {"command": ["-p", "<redacted>"], "output": "b'<redacted>'", "code": 3}


def test_printed_lines_are_logged_whole_and_scrubbed(caplog: pytest.LogCaptureFixture) -> None:
    covey.register_secret("hunter22")
    with caplog.at_level(logging.INFO), printed_output.redirect_to_log():
        print("hunter", end="")
        other = threading.Thread(target=print, args=("other", "thread"))
        other.start()
        other.join()
        print(22)
        sys.stderr.buffer.write(b"bytes \xff\n")
        print("unfinished", end="")
    assert [(record.levelname, record.message) for record in caplog.records] == [
        ("INFO", "other thread"),
        ("INFO", "<redacted>"),
        ("WARNING", "bytes \ufffd"),
        ("INFO", "unfinished"),
    ]


def test_a_log_handler_on_the_replaced_stream_does_not_loop(capsys: pytest.CaptureFixture[str]) -> None:
    with printed_output.redirect_to_log():
        handler = logging.StreamHandler()
        logging.getLogger().addHandler(handler)
        try:
            print("once", file=sys.stderr)
        finally:
            logging.getLogger().removeHandler(handler)
    assert capsys.readouterr().err == "once\n"


@pytest.mark.parametrize("padding", ["", "x" * 60])
def test_a_secret_that_pydantic_has_shortened_is_hidden(padding):
    class Login(BaseModel):
        user: str

    def describe_failure(**fields):
        with pytest.raises(ValidationError) as raised:
            Login(**fields)
        return scrub(str(raised.value))

    secret = "sk_live_0123456789abcdefghijklmnopqrstuvX"
    remember_secret(secret, "caller")
    for text in describe_failure(key=secret, note=padding), describe_failure(note=padding, key=secret):
        assert "input_value=<redacted>, input_type=dict" in text and scrub(text) == text
    assert "'note': 'yyyy" in describe_failure(note="y" * 60)
