"""Retained events: what a subscriber gets, what outlives a source or a broker, and damaged state files."""

import os
from pathlib import Path

import pytest
from covey.bus.messages import Envelope, Kind, Subscribe
from covey.bus.server.events.retained import MAX_DISCONNECTED_PER_TOPIC, MAX_SUPERSEDED_EVENTS, RetainedEvents
from covey.bus.server.events.retained_files import MAX_SAVED_BYTES, RetainedFiles
from covey.bus.server.routing.names import read_names

ALL = Subscribe("app.*")


def publish(
    retained: RetainedEvents, source: str, number: int, *, run: int = 1, topic: str = "app.x", size: int = 50
) -> None:
    key = (0, source, topic)
    earlier = retained.count_earlier_runs(key, run)
    retained.retain(
        key, Envelope(Kind.EVENT, source=source, topic=topic, sequence=number, run=run, earlier=earlier), b"\1", size
    )


def load(directory: Path) -> RetainedEvents:
    """Return what the next broker would start with."""
    retained = RetainedEvents()
    RetainedFiles(directory, retained).load()
    retained.check_invariants()
    return retained


def sequences(retained: RetainedEvents) -> dict[str, int]:
    return {topic: event.last_sequence for (_, _, topic), event in retained.events.items()}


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
    assert not retained.unsaved


@pytest.mark.slow
def test_short_lived_sources_are_bounded_and_displace_no_other_topic(tmp_path: Path) -> None:
    retained = RetainedEvents()
    publish(retained, "once@1", 1, topic="app.mode")
    retained.mark_disconnected("once")
    for number in range(1100):
        publish(retained, f"client-{number}@1", 1)
        retained.mark_disconnected(f"client-{number}")
    assert len(retained.events) == MAX_DISCONNECTED_PER_TOPIC + MAX_SUPERSEDED_EVENTS + 1
    RetainedFiles(tmp_path, retained).save()
    assert sources(retained) == sources(load(tmp_path)) == ["once@1", "client-1099@1"]
    assert sum(1 + missed for _, missed in retained.initial_events(Subscribe("app.x", since=600.0))) == 1100


def test_a_new_run_reports_the_number_of_earlier_events() -> None:
    retained = RetainedEvents()
    for run, last in ((1, 5), (2, 3), (3, 1)):
        for number in range(1, last + 1):
            publish(retained, "svc@1", number, run=run)
    ((_, last),) = retained.events.items()
    assert (last.envelope.run, last.envelope.earlier, last.last_sequence) == (3, 8, 1)


def test_saved_events_keep_their_order_and_corrupt_data_is_skipped(tmp_path: Path) -> None:
    retained = RetainedEvents()
    for source in ("b@5", "a@5"):
        publish(retained, source, 1)
    RetainedFiles(tmp_path, retained).save()
    saved = (tmp_path / "last").read_bytes()
    for damaged in (b"", b"\xc1", saved[:-3], saved.replace(b"app.x", b"app\xff\xff"), b"\x91\x93\xc4\x01\x02\xc4\0\0"):
        (tmp_path / "last").write_bytes(damaged)
        assert not load(tmp_path).events
    (tmp_path / "last").write_bytes(saved)
    restored = load(tmp_path)
    restored.rename(7)
    assert sources(restored) == ["a@7"] and sources(restored, Subscribe("app.*", since=60.0)) == ["b@7", "a@7"]


@pytest.fixture
def shared(monkeypatch: pytest.MonkeyPatch) -> RetainedEvents:
    """Room for 400 events, of which a component has 150, a program 20, and a command that has ended one."""
    monkeypatch.setattr("covey.bus.server.events.retained.MAX_RETAINED_EVENTS", 400)
    monkeypatch.setattr("covey.bus.server.events.retained_files.MAX_SAVED_EVENTS", 100)
    retained = RetainedEvents(lambda topic: topic.startswith(("dcm.", "tally.")))
    publish(retained, "once@1", 1, topic="app.mode")
    retained.mark_disconnected("once")
    for number in range(150):
        publish(retained, "dcm@1", 1, topic=f"dcm.t{number}")
    for number in range(20):
        publish(retained, "shop@1", 1, topic=f"app.shop{number}")
    return retained


@pytest.mark.parametrize(
    ("topic", "jobs_per_process", "size"),
    [("app.job", 1000, 50), ("app.job", 200, 50), ("job.", 1, 50), ("job-", 2, 50), ("app.job", 1000, 200_000)],
)
def test_a_program_with_a_topic_for_each_job_loses_only_its_own_events(
    shared: RetainedEvents,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    topic: str,
    jobs_per_process: int,
    size: int,
) -> None:
    others = set(sequences(shared))
    for job in range(600):
        name = f"client-{job // jobs_per_process}"
        publish(shared, f"{name}@1", 1, topic=f"{topic}{job}", size=size)
        if (job + 1) % jobs_per_process == 0:
            shared.mark_disconnected(name)
    shared.check_invariants()
    assert sequences(shared).keys() >= others | {f"{topic}599"}
    assert f"{topic}0" not in sequences(shared)
    (warning,) = caplog.messages
    assert f"'{topic}0' of client-0@1" in warning

    RetainedFiles(tmp_path, shared).save()
    assert sequences(load(tmp_path)).keys() >= {name for name in others if name.startswith("app.")}


def test_a_component_keeps_its_events_among_many_small_publishers(shared: RetainedEvents) -> None:
    for number in range(600):
        publish(shared, f"client-{number}@1", 1)
    assert len(sources(shared, Subscribe("dcm.*"))) == 150


def test_a_component_that_fills_the_broker_displaces_no_small_publisher(shared: RetainedEvents) -> None:
    for number in range(600):
        publish(shared, "tally@1", 1, topic=f"tally.t{number}")
    assert len(sources(shared, Subscribe("dcm.*"))) == 150
    assert set(sources(shared)) == {"once@1", "shop@1"}


@pytest.mark.parametrize(
    ("frame_count", "frame_size", "camera_count", "state_count"),
    [(6, 6_000_000, 1, 1), (700, 64_000, 1, 1), (6, 6_000_000, 6, 500)],
)
def test_large_events_go_first(frame_count: int, frame_size: int, camera_count: int, state_count: int) -> None:
    retained = RetainedEvents()
    for number in range(state_count):
        publish(retained, "camera0@1", 1, topic=f"app.state{number}", size=20_000)
    state = set(sequences(retained))
    for number in range(frame_count):
        publish(retained, f"camera{number % camera_count}@1", 1, topic=f"app.frame{number}", size=frame_size)
    retained.check_invariants()
    assert sequences(retained).keys() >= state | {f"app.frame{frame_count - 1}"}
    assert len(retained.events) < state_count + frame_count


def test_large_events_of_disconnected_sources_go_before_those_of_a_connected_one() -> None:
    retained = RetainedEvents()
    for name, size in (("state", 50), ("map", 400_000), *((f"gone{number}", 6_000_000) for number in range(5))):
        publish(retained, f"{name}@1", 1, topic=f"app.{name}", size=size)
        retained.mark_disconnected(name)
    for number in range(4):
        publish(retained, "camera@1", 1, topic=f"app.frame{number}", size=6_000_000)
    assert sources(retained) == ["state@1", "map@1", "gone4@1", *["camera@1"] * 4]


def bytes_written() -> int:
    counters = dict(line.split(": ") for line in Path("/proc/thread-self/io").read_text().splitlines())
    return int(counters["wchar"])


@pytest.mark.slow
def test_one_event_a_second_beside_10000_topics_writes_under_100_mb_a_day(tmp_path: Path) -> None:
    retained = RetainedEvents()
    files = RetainedFiles(tmp_path, retained)
    for number in range(9999):
        publish(retained, "jobs@1", 1, topic=f"job.{number}")
    before = bytes_written()
    for second in range(1, 7201):
        publish(retained, "clock@1", second)
        files.save()
    assert 0 < 12 * (bytes_written() - before) < 100e6
    assert (tmp_path / "last.journal").stat().st_size < MAX_SAVED_BYTES + 100
    assert sequences(load(tmp_path))["app.x"] == 7200


@pytest.fixture
def journalled(tmp_path: Path) -> tuple[RetainedEvents, RetainedFiles]:
    """Event 1 of a topic is in the snapshot, and the events 2 and 3 are in the journal."""
    retained = RetainedEvents()
    files = RetainedFiles(tmp_path, retained)
    for number in (1, 2, 3):
        publish(retained, "a@1", number)
        files.save()
    return retained, files


def test_a_journal_that_ends_anywhere_yields_its_whole_records(journalled, tmp_path: Path) -> None:
    journal = tmp_path / "last.journal"
    data = journal.read_bytes()
    found = []
    for length in reversed(range(len(data) + 1)):
        os.truncate(journal, length)
        found.append(sequences(load(tmp_path))["app.x"])
    assert found == sorted(found, reverse=True)
    assert found[:2] == [3, 2] and found[-1] == 1


@pytest.mark.parametrize("end", ["withdrawn", "too large"])
def test_an_outdated_event_does_not_return_after_a_crash(journalled, tmp_path: Path, end: str) -> None:
    retained, files = journalled
    if end == "withdrawn":
        retained.drop_source("a")
    else:
        publish(retained, "a@1", 4, size=MAX_SAVED_BYTES + 1)
    files.save()
    assert not load(tmp_path).events


def test_the_journal_of_a_replaced_snapshot_is_ignored(journalled, tmp_path: Path) -> None:
    retained, files = journalled
    stale = (tmp_path / "last.journal").read_bytes()
    publish(retained, "a@1", 4)
    files.save()
    RetainedFiles(tmp_path, retained).save()  # The first write of a new broker is a snapshot.
    (tmp_path / "last.journal").write_bytes(stale)
    assert sequences(load(tmp_path)) == {"app.x": 4}


def test_a_failed_write_is_made_up_for(journalled, tmp_path: Path) -> None:
    retained, files = journalled
    (tmp_path / "last.journal").unlink()
    (tmp_path / "last.journal").symlink_to("/dev/full")
    publish(retained, "a@1", 4)
    files.save()
    assert files.is_outdated
    files.save()
    assert not files.is_outdated
    assert sequences(load(tmp_path)) == {"app.x": 4}


@pytest.mark.parametrize("text", ["", "3", "-5 " + "ab" * 32, "3 abab", "3 " + "ab" * 99, "9" * 300 + " " + "ab" * 32])
def test_a_damaged_names_file_is_recreated(tmp_path: Path, text: str) -> None:
    (tmp_path / "names").write_text(text)
    names = read_names(tmp_path)
    assert names.verify_proof("client-1", names.proof("client-1")) and not names.verify_proof("client-1", b"")
    again = read_names(tmp_path)
    assert again.generation == names.generation + 1 and again.verify_proof("client-1", names.proof("client-1"))
    assert (tmp_path / "names").stat().st_mode & 0o777 == 0o600
