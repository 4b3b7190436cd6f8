"""Where things stand: who is told what, what outlives a source and a broker, and damaged files that do no harm."""

from __future__ import annotations

from pathlib import Path

import pytest
from covey.bus.messages import Header, Kind, Subscribe
from covey.bus.server.names import read_names
from covey.bus.server.retained import MAX_DISCONNECTED_PER_TOPIC, RetainedEvents

ALL = Subscribe("app.*")


def say(
    standing: RetainedEvents, source: str, number: int, *, run: int = 1, topic: str = "app.x", node: int = 0
) -> None:
    key = (node, source, topic)
    before = standing.before(key, run)
    standing.retain(
        key, Header(Kind.EVENT, source=source, topic=topic, sequence=number, run=run, earlier=before), b"\1", 50
    )


def sources(standing: RetainedEvents, wanted: Subscribe = ALL) -> list[str]:
    standing.check_invariants()
    return [source for (_, source, _), _ in standing.initial_events(wanted)]


def test_the_latest_stands_when_its_source_is_gone_and_no_older_one_does() -> None:
    standing = RetainedEvents()
    for source in ("a@1", "b@1", "c@1"):
        say(standing, source, 1)
    standing.leave("b")
    assert sources(standing) == ["a@1", "c@1"]
    standing.leave("c")
    assert sources(standing) == ["a@1", "c@1"]
    say(standing, "a@1", 2)
    assert sources(standing) == ["a@1"]
    assert sources(standing, Subscribe("app.*", since=60.0)) == ["b@1", "c@1", "a@1"], (
        "who may have missed them hears all"
    )


def test_what_components_say_ends_with_them_but_for_who_was_there() -> None:
    standing = RetainedEvents(lambda topic: topic.startswith("app."))
    say(standing, "dcm@1", 3)
    standing.leave("dcm")
    assert sources(standing) == [] and sources(standing, Subscribe("app.*", since=60.0)) == ["dcm@1"]
    assert not standing.changed and RetainedEvents().events == {}


def test_programs_without_end_leave_a_few_events_of_each_topic() -> None:
    standing = RetainedEvents()
    say(standing, "lives@1", 1)
    for number in range(50):
        say(standing, f"client-{number}@1", 1)
        standing.leave(f"client-{number}")
    assert len(standing.events) == MAX_DISCONNECTED_PER_TOPIC + 1 and sources(standing) == ["lives@1", "client-49@1"]


def test_a_source_that_began_anew_says_how_many_there_were_before() -> None:
    standing = RetainedEvents()
    for run, last in ((1, 5), (2, 3), (3, 1)):
        for number in range(1, last + 1):
            say(standing, "svc@1", number, run=run)
    ((_, last),) = standing.events.items()
    assert (last.header.run, last.header.earlier, last.last_sequence) == (3, 8, 1)


def test_the_next_broker_knows_the_order_and_takes_no_nonsense() -> None:
    standing, next_one = RetainedEvents(), RetainedEvents()
    for source in ("b@5", "a@5"):
        say(standing, source, 1)
    saved = standing.save()
    for damaged in (b"", b"\xc1", saved[:-3], saved.replace(b"app.x", b"app\xff\xff"), b"\x91\x93\xc4\x01\x02\xc4\0\0"):
        RetainedEvents().load(damaged)
    next_one.load(saved)
    next_one.rename(7)
    assert sources(next_one) == ["a@7"] and sources(next_one, Subscribe("app.*", since=60.0)) == ["b@7", "a@7"]


@pytest.mark.parametrize("text", ["", "3", "-5 " + "ab" * 32, "3 abab", "3 " + "ab" * 99, "9" * 300 + " " + "ab" * 32])
def test_a_damaged_file_of_names_is_made_anew(tmp_path: Path, text: str) -> None:
    (tmp_path / "names").write_text(text)
    names = read_names(tmp_path)
    assert names.verify_proof("client-1", names.proof("client-1")) and not names.verify_proof("client-1", b"")
    again = read_names(tmp_path)
    assert again.generation == names.generation + 1 and again.verify_proof("client-1", names.proof("client-1"))
    assert (tmp_path / "names").stat().st_mode & 0o777 == 0o600
