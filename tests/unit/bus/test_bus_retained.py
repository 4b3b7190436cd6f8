"""Retained events: what a subscriber gets, what outlives a source or a broker, and damaged state files."""

from __future__ import annotations

from pathlib import Path

import pytest
from covey.bus.messages import Header, Kind, Subscribe
from covey.bus.server.names import read_names
from covey.bus.server.retained import MAX_DISCONNECTED_PER_TOPIC, MAX_SUPERSEDED_EVENTS, RetainedEvents

ALL = Subscribe("app.*")


def publish(
    retained: RetainedEvents, source: str, number: int, *, run: int = 1, topic: str = "app.x", node: int = 0
) -> None:
    key = (node, source, topic)
    earlier = retained.count_earlier_runs(key, run)
    retained.retain(
        key, Header(Kind.EVENT, source=source, topic=topic, sequence=number, run=run, earlier=earlier), b"\1", 50
    )


def sources(retained: RetainedEvents, spec: Subscribe = ALL) -> list[str]:
    retained.check_invariants()
    return [source for (_, source, _), _ in retained.initial_events(spec)]


def test_of_disconnected_sources_only_the_latest_event_is_current() -> None:
    retained = RetainedEvents()
    for source in ("a@1", "b@1", "c@1"):
        publish(retained, source, 1)
    retained.mark_disconnected("b")
    assert sources(retained) == ["a@1", "c@1"]
    retained.mark_disconnected("c")
    assert sources(retained) == ["a@1", "c@1"]
    publish(retained, "a@1", 2)
    assert sources(retained) == ["a@1"]
    assert sources(retained, Subscribe("app.*", since=60.0)) == ["b@1", "c@1", "a@1"], (
        "a subscriber that may have missed them gets all"
    )


def test_events_of_a_disconnected_component_reach_only_earlier_subscribers() -> None:
    retained = RetainedEvents(lambda topic: topic.startswith("app."))
    publish(retained, "dcm@1", 3)
    retained.mark_disconnected("dcm")
    assert sources(retained) == [] and sources(retained, Subscribe("app.*", since=60.0)) == ["dcm@1"]
    assert not retained.changed and RetainedEvents().events == {}


def test_short_lived_sources_are_bounded_and_displace_no_other_topic() -> None:
    retained, restored = RetainedEvents(), RetainedEvents()
    publish(retained, "once@1", 1, topic="app.mode")
    retained.mark_disconnected("once")
    for number in range(1100):
        publish(retained, f"client-{number}@1", 1)
        retained.mark_disconnected(f"client-{number}")
    assert len(retained.events) == MAX_DISCONNECTED_PER_TOPIC + MAX_SUPERSEDED_EVENTS + 1
    restored.load(retained.save())
    assert sources(retained) == sources(restored) == ["once@1", "client-1099@1"]
    assert sum(1 + missed for _, missed in retained.initial_events(Subscribe("app.x", since=600.0))) == 1100


def test_a_new_run_reports_the_number_of_earlier_events() -> None:
    retained = RetainedEvents()
    for run, last in ((1, 5), (2, 3), (3, 1)):
        for number in range(1, last + 1):
            publish(retained, "svc@1", number, run=run)
    ((_, last),) = retained.events.items()
    assert (last.header.run, last.header.earlier, last.last_sequence) == (3, 8, 1)


def test_saved_events_keep_their_order_and_corrupt_data_is_skipped() -> None:
    retained, restored = RetainedEvents(), RetainedEvents()
    for source in ("b@5", "a@5"):
        publish(retained, source, 1)
    saved = retained.save()
    for damaged in (b"", b"\xc1", saved[:-3], saved.replace(b"app.x", b"app\xff\xff"), b"\x91\x93\xc4\x01\x02\xc4\0\0"):
        RetainedEvents().load(damaged)
    restored.load(saved)
    restored.rename(7)
    assert sources(restored) == ["a@7"] and sources(restored, Subscribe("app.*", since=60.0)) == ["b@7", "a@7"]


@pytest.mark.parametrize("text", ["", "3", "-5 " + "ab" * 32, "3 abab", "3 " + "ab" * 99, "9" * 300 + " " + "ab" * 32])
def test_a_damaged_names_file_is_recreated(tmp_path: Path, text: str) -> None:
    (tmp_path / "names").write_text(text)
    names = read_names(tmp_path)
    assert names.verify_proof("client-1", names.proof("client-1")) and not names.verify_proof("client-1", b"")
    again = read_names(tmp_path)
    assert again.generation == names.generation + 1 and again.verify_proof("client-1", names.proof("client-1"))
    assert (tmp_path / "names").stat().st_mode & 0o777 == 0o600
