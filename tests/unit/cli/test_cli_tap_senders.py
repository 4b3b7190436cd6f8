"""Without a broker's status, the tap infers who has sent a message. It does not take an old event for a new one."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import CapturedMessage, Record
from covey.bus.messages import Envelope, Kind
from covey.components.interfaces.queue import job_trace_id
from support.bus.fake_tap import lines, record
from support.bus.samples import tap_state

BUYER, PROVIDER, BLOCKING, WORKER = (f"client-{number}@1" for number in (9, 10, 11, 13))
TRACE = f"{BUYER}#1"
WARNING = "the tap cannot name some senders"


def call(caller: str, topic: str, cause: str, *nested: Any, body: Any = None, result: Any = None) -> list[Any]:
    """Return a request, the messages of its handler, and its reply."""
    service = topic.partition(".")[0]
    common = {"topic": topic, "cause": cause}
    provider = PROVIDER if service == "shop" else f"{service}@1"
    request = record(source=caller, destination=service, body=msgspec.msgpack.encode(body), **common)
    reply = record(kind="reply", source=provider, destination=caller, body=msgspec.msgpack.encode(result), **common)
    return [request, *nested, reply]


def event(source: str, topic: str) -> dict[str, Any]:
    return record(0, kind="event", source=source, destination="", topic=topic, cause=TRACE)


def save(directory: Path, *records: dict[str, Any]) -> str:
    segments = Segments(directory / "a.pcapng")
    segments.open({1: tap_state(1)})
    for index, fields in enumerate(records):
        segments.write(Record(**fields | {"at": 1_700_000_000.0 + index / 100}))
    segments.close()
    return str(segments.paths[0])


def read_brief(covey: Any, file: str, *words: str) -> list[str]:
    shown, _ = lines(covey("tap", "read", file, "--brief", "-o", "json", *words))
    return [f"{line['from']} {line['what']}" for line in shown]


def test_all_connections_of_an_app_get_its_name(covey: Any, tmp_path: Path) -> None:
    job = {"id": "a", "claim": 1, "body": None, "headers": {}, "attempt": 1, "attempts": 1, "timeout": None}
    file = save(
        tmp_path,
        *call(WORKER, "covey-queue.exchange", f"{WORKER}#1", body={"queue": "q"}, result={"jobs": [job], "lost": []}),
        *call(BUYER, "shop.order", TRACE, event(BLOCKING, "order.placed")),
        *call(BLOCKING, "pay.charge", job_trace_id("q", "a")),
    )
    assert read_brief(covey, file, "--source", "shop") == ["shop@1 job a", "shop@1 order.placed", "shop@1 charge"]
    assert read_brief(covey, file, "--trace", TRACE) == [f"{BUYER} order", "shop@1 order.placed"]
    messages, _ = lines(covey("tap", "read", file, "--source", "shop", "--kind", "event"))
    assert [line["from"] for line in messages] == [BLOCKING]


@pytest.mark.parametrize("other", [event(PROVIDER, "order.placed"), call(BUYER, "stock.reserve", TRACE)[0] | {"id": 2}])
def test_a_sender_that_may_be_another_program_gets_a_warning_and_no_name(
    covey: Any, tmp_path: Path, other: dict[str, Any]
) -> None:
    file = save(tmp_path, *call(BUYER, "shop.order", TRACE, other, event(BLOCKING, "mail.sent")))
    assert f"{BLOCKING} mail.sent" in read_brief(covey, file)
    assert f"{WARNING}, such as client-11@n1" in covey("tap", "read", file, "--brief", "--source", "shop").stderr
    assert WARNING not in covey("tap", "read", file, "--brief", "--destination", "shop").stderr


@pytest.mark.parametrize("words", [[], ["--topic", "order.placed"], ["--trace", TRACE]])
def test_only_the_wide_view_has_the_copies_of_a_retained_event(covey: Any, tmp_path: Path, words: list[str]) -> None:
    envelopes = [Envelope(Kind.EVENT, topic="order.placed", causes=(TRACE,), welcome=flag) for flag in (False, True)]
    records = [CapturedMessage(0.0, 1, "out", envelope, "shop@1", b"\xc0").records[0] for envelope in envelopes]
    file = save(tmp_path, *map(msgspec.structs.asdict, records))
    assert read_brief(covey, file, *words) == ["shop@1 order.placed"]
    assert len(lines(covey("tap", "read", file, *words))[0]) == 2


def test_a_key_is_cut_and_still_selects_its_line(covey: Any, tmp_path: Path) -> None:
    file = save(tmp_path, record(0, destination=f"shop@127.0.0.2:31485#{'3a' * 32}"))
    shown = "shop@127.0.0.2:31485#3a3a3a3a…"
    assert f" > {shown} " in covey("tap", "read", file, "--brief", "--destination", shown).stdout
