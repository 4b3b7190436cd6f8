"""What a release stored about declared resources and alerts still opens. make_declared_fixtures.py writes it."""

import asyncio
import base64
import json
import subprocess
import zlib
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.components.interfaces.conditions import SENT_ALERTS_DIRECTORY, SILENCES_PREFIX
from covey.components.interfaces.hold import Hold
from covey.components.management.alerts.conditions import sent_alerts
from covey.components.management.alerts.conditions.local_alerts import read_state_file
from covey.components.management.alerts.silences import active_silences
from covey.components.management.declared.model.compatibility import ReleasedJournal
from covey.components.management.declared.model.declaration import Declaration
from covey.components.management.declared.model.removals import Removals
from covey.components.management.declared.node.execution.journal import (
    FileJournal,
    _File,
    decode_records,
    encode_records,
)
from covey.components.management.declared.node.state.states import Checking, GivenUp, SetBack
from covey.components.management.declared.rollouts.state import Progress, TurnReport
from covey.components.management.declared.rollouts.stored import Applied, decode_changes
from covey.components.management.failover.model.messages import Device
from covey.components.resources.messages import APPLIED_PREFIX
from covey.controllers.api.base import Node as ControllerNode
from covey.controllers.builtin.file.changes import Changer
from covey.controllers.builtin.file.store import Store
from covey.controllers.schema.description import load_description
from upgrade.releases import FIXTURES, PREVIOUS, V0_4, V0_5, V0_9, since
from upgrade.test_released_files import contains

MOTD = "/proc/self/cwd/host/motd"
"""The declared path, which is in the working directory of the process that reads it."""

VALUE_TYPES = {
    "/declared/": Declaration,
    "/declared-removals": Removals,
    "/declared-rollout/progress": Progress,
    "/declared-rollout/reports/": TurnReport,
    "/failover/devices/": Device,
    "/hold": Hold,
}


def read_json(file: Path) -> Any:
    return json.loads(file.read_bytes())


def is_whole(decoded: Any, stored: Any) -> bool:
    """Return whether today's types have kept everything in a stored JSON value."""
    return contains(json.loads(msgspec.json.encode(decoded)), stored)


def is_journal_whole(data: bytes) -> bool:
    """Return whether a journal that is read and written again has all that it had."""
    rewritten = encode_records(decode_records(data))
    return contains(msgspec.msgpack.decode(rewritten)["records"], msgspec.msgpack.decode(data)["records"])


@pytest.fixture(params=since(V0_4))
def release(request: pytest.FixtureRequest) -> Path:
    return FIXTURES / request.param / "declared"


@pytest.fixture
def state(release: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The release's state directory, without a daemon. The declared files are in the working directory."""
    subprocess.run(["tar", "-xpf", release / "state.tar.gz", "-C", tmp_path], check=True)
    monkeypatch.chdir(tmp_path)
    return tmp_path / "n1"


def test_a_description_keeps_its_meaning(release: Path) -> None:
    assert is_whole(load_description(release / "file.yaml").classes, read_json(release / "file.json"))


@pytest.mark.parametrize("prefix", VALUE_TYPES)
def test_registry_values_keep_their_meaning(release: Path, prefix: str) -> None:
    stored = read_json(release / "registry.json") | read_json(release / "hold.json")
    values = [value for key, value in stored.items() if key.startswith(prefix)]
    assert values
    assert is_whole(msgspec.convert(values, list[VALUE_TYPES[prefix]]), values)


@pytest.mark.parametrize("release", since(V0_9), indirect=True)
def test_what_a_node_has_applied_is_read_whole(release: Path) -> None:
    (stored,) = [value for key, value in read_json(release / "registry.json").items() if key.startswith(APPLIED_PREFIX)]
    del stored["node"]
    assert stored["digests"] and is_whole(msgspec.convert(stored, Applied), stored)


def test_the_journals_of_the_previous_release_are_written_as_they_were() -> None:
    """An actor's journal passes between the nodes of both releases."""
    for case in read_json(FIXTURES / PREVIOUS / "journals.json"):
        data = base64.b64decode(case["journal"])
        assert msgspec.msgpack.decode(encode_records(decode_records(data))) == msgspec.msgpack.decode(data)


def test_a_failure_in_a_journal_of_0_9_is_not_collateral() -> None:
    journals = [base64.b64decode(case["journal"]) for case in read_json(FIXTURES / V0_9 / "journals.json")]
    states = [record.state for data in journals for by_id in decode_records(data).values() for record in by_id.values()]
    assert {state.failure.is_collateral for state in states if hasattr(state, "failure")} == {False}


def test_the_changes_of_a_rollout_keep_their_meaning(release: Path) -> None:
    value = read_json(release / "registry.json")["/declared-rollout/changes"]
    changes = decode_changes(value)
    assert changes["shopping"].previous.values["Text"] == "milk"
    assert is_whole(changes, json.loads(zlib.decompress(base64.b64decode(value))))


def test_a_change_is_parked_only_if_the_release_has_parked_it(release: Path) -> None:
    changes = decode_changes(read_json(release / "registry.json")["/declared-rollout/changes"])
    assert bool(changes["shopping"].parked) == (release.parent.name in since(V0_5))


def test_a_silence_lasts_until_its_end(release: Path) -> None:
    """No silence lasts longer than 30 days, so a daemon would soon find the recorded one expired."""
    (value,) = [value for key, value in read_json(release / "registry.json").items() if key.startswith(SILENCES_PREFIX)]
    assert is_whole(active_silences([value], value["since"]), [value])
    assert active_silences([value], value["until"]) == []


def test_the_journal_of_a_change_in_progress_is_read_whole(release: Path) -> None:
    journal = FileJournal(release)
    asyncio.run(journal.load())
    (record,) = [each for each in journal.records["Note"].values() if each.name == "shopping"]
    assert isinstance(record.state, Checking) and record.undo == SetBack({"Text": "milk"})
    stored = msgspec.msgpack.decode((release / "declared.journal").read_bytes())
    assert is_whole(msgspec.convert(stored, ReleasedJournal if stored["format"] < 3 else _File), stored)


def test_sent_alerts_are_read_whole(state: Path) -> None:
    (file,) = (state / SENT_ALERTS_DIRECTORY).glob("*.json")
    starts = read_state_file(file, list[sent_alerts._Start])
    assert [start.record.condition for start in starts] == ["sent"]
    assert is_whole(starts, read_json(file))


def test_each_saved_copy_is_found_by_its_content(state: Path) -> None:
    store = Store(state / "files")
    for content, mode in ((b"original\n", 0o644), (b"edited\n", 0o664), (b"first\n", 0o664)):
        copy = store.find_copy(MOTD, store.identify(MOTD, "file", content))
        assert (copy.data, copy.mode) == (content, mode)
    assert store.was_written(MOTD, store.identify(MOTD, "file", b"second\n"))


@pytest.mark.parametrize("release", [V0_9], indirect=True)
def test_the_history_of_a_file_in_format_4_is_read_whole(state: Path) -> None:
    store = Store(state / "files")
    stored = read_json(store.copies_directory(MOTD) / ".history.json")
    assert stored["format"] == 4
    assert is_whole(store.history(MOTD), stored | {"format": 5, "known": None})


def test_a_change_whose_validation_was_interrupted_is_undone(release: Path, state: Path) -> None:
    (state / "files/owed.json").write_bytes((release / "owed.json").read_bytes())
    store = Store(state / "files")
    history = store.copies_directory(MOTD) / ".history.json"
    # The copies belong to the user who recorded them, and only root could give a file to that user.
    owner = history.stat()
    history.write_text(history.read_text().replace('"uid":0,"gid":0', f'"uid":{owner.st_uid},"gid":{owner.st_gid}'))
    assert Path(MOTD).read_text() == "second\n"
    Changer(ControllerNode(1, "n1", state=str(state)), store).recover()
    assert Path(MOTD).read_text() == "first\n"


@pytest.mark.parametrize("release", [V0_4, V0_5], indirect=True)
def test_a_change_that_was_given_up_stays_so(release: Path, tmp_path: Path) -> None:
    """The journals of these releases have phases, which are migrated to states."""
    stored = msgspec.msgpack.decode((release / "declared.journal").read_bytes())
    for record in stored["records"]["Note"].values():
        record["phase"] = "held" if stored["format"] == 1 else "given_up"
    (tmp_path / "declared.journal").write_bytes(msgspec.msgpack.encode(stored))
    journal = FileJournal(tmp_path)
    asyncio.run(journal.load())
    assert {type(record.state) for record in journal.records["Note"].values()} == {GivenUp}


def test_the_original_of_a_file_is_given_back(state: Path) -> None:
    store = Store(state / "files")
    history = store.copies_directory(MOTD) / ".history.json"
    owner = history.stat()
    history.write_text(history.read_text().replace('"uid":0,"gid":0', f'"uid":{owner.st_uid},"gid":{owner.st_gid}'))
    Changer(ControllerNode(1, "n1", state=str(state)), store).give_back(MOTD)
    assert Path(MOTD).read_text() == "original\n"
