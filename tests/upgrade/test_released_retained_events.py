"""The journal of a release's retained events is read whole. make_retained_fixtures.py writes it."""

import shutil
from pathlib import Path

import msgspec
import pytest
from covey.bus.server.events.retained import RetainedEvents
from covey.bus.server.events.retained_files import RetainedFiles
from upgrade.releases import FIXTURES, V0_7, since

pytestmark = pytest.mark.parametrize("release", [FIXTURES / name / "retained" for name in since(V0_7)], ids=since(V0_7))


def load_bodies(directory: Path) -> dict[str, object]:
    """Return the body of each saved event by its topic, and check its headers."""
    retained = RetainedEvents()
    RetainedFiles(directory, retained).load()
    events = {event.envelope.topic: event for event in retained.events.values()}
    for topic, event in events.items():
        assert list(event.envelope.headers) == [{"tenant": "acme", "topic": topic}]
    return {topic: msgspec.msgpack.decode(event.body) for topic, event in events.items()}


def test_the_snapshot_alone_has_the_earlier_events(release: Path, tmp_path: Path) -> None:
    shutil.copy(release / "last", tmp_path)
    assert load_bodies(tmp_path) == {"app.kept": "first", "app.replaced": "first", "app.removed": "first"}


def test_the_journal_replaces_removes_and_adds_events(release: Path) -> None:
    assert load_bodies(release) == {"app.kept": "first", "app.replaced": "second", "app.added": "second"}
