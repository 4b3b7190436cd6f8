"""What a release stored about a replicated database still opens. make_replicated_fixtures.py writes these files."""

import json
import os
import re
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from covey.components.management.failover.guard.files import StartRecord
from covey.components.management.failover.model import messages
from covey.components.records import failover
from covey.controllers.builtin.postgresql.directory import DataDirectory
from support.postgresql import needs_postgresql
from upgrade.releases import FIXTURES, GUARD_RELEASES, V0_4, V0_7, since
from upgrade.test_released_declarations import is_whole, read_json

VALUE_TYPES = {
    failover.SERVICES: failover.Definition,
    failover.STATES: failover.State,
    failover.MEMBERS: messages.Member,
    messages.HISTORY: list[messages.Event],
}


@pytest.fixture(params=since(V0_4))
def release(request: pytest.FixtureRequest) -> Path:
    return FIXTURES / request.param / "replicated"


@pytest.fixture
def data() -> Iterator[Path]:
    """An empty directory that the user postgres can reach, unlike those of pytest."""
    with tempfile.TemporaryDirectory(prefix="cv") as name:
        yield Path(name)


def unpack(archive: Path, data: Path) -> None:
    subprocess.run(["tar", "-xpf", archive, "-C", data], check=True)
    if os.getuid() == 0:
        subprocess.run(["chown", "-R", "postgres:", data], check=True)


def mark_as_original(data: Path) -> None:
    """`covey.json` names the inode number and birth time of pg_control, which no archive can keep."""
    place = subprocess.check_output(["stat", "--printf=%i:%.9W", data / "global/pg_control"], text=True)
    text, count = re.subn(r"\d+:\d+\.\d{9}\b", place, (data / "covey.json").read_text())
    assert count == 1
    (data / "covey.json").write_text(text)


@pytest.mark.parametrize("prefix", VALUE_TYPES)
def test_registry_values_keep_their_meaning(release: Path, prefix: str) -> None:
    values = [value for key, value in read_json(release / "failover.json").items() if key.startswith(prefix)]
    assert values
    assert is_whole(msgspec.convert(values, list[VALUE_TYPES[prefix]]), values)


@pytest.mark.parametrize("release", since(V0_7), indirect=True)
def test_a_move_in_progress_keeps_its_exemption(release: Path) -> None:
    stored = read_json(release / "moving.json")
    state = msgspec.convert(stored, failover.State)
    assert is_whole(state, stored)
    assert state.is_exempt("n2")


def test_a_replicated_service_keeps_its_fingerprint(release: Path) -> None:
    """A service whose fingerprint changed would be restarted by the upgrade."""
    stored = read_json(release / "failover.json")
    definition = msgspec.convert(stored["/failover/services/db"], failover.Definition)
    assert definition.fingerprint == stored["/failover/state/db"]["fingerprint"]


@pytest.mark.parametrize("release", GUARD_RELEASES, indirect=True)
@pytest.mark.parametrize(
    ("file", "kind"), [("guard-commands.jsonl", messages.Command), ("guard-reports.jsonl", messages.GuardReport)]
)
def test_lines_of_the_guard_protocol_keep_their_meaning(release: Path, file: str, kind: type) -> None:
    lines = (release / file).read_bytes().splitlines()
    assert len(lines) > 10
    for line in lines:
        assert is_whole(msgspec.json.decode(line, type=kind), json.loads(line)), line


def test_the_record_of_a_guard_keeps_its_meaning(release: Path) -> None:
    stored = read_json(release / "guard-record.json")
    assert is_whole(msgspec.convert(stored, StartRecord), stored)


@needs_postgresql
def test_a_data_directory_keeps_the_identity_under_which_it_is_in_sync(release: Path, data: Path) -> None:
    unpack(release / "replica.tar.gz", data)
    roster = read_json(release / "failover.json")["/failover/state/db"]["roster"]
    assert DataDirectory(data, "n1").identity().data_id != roster["synced"]["n1"], "a restored copy is not in sync"
    mark_as_original(data)
    identity = DataDirectory(data, "n1").identity()
    assert (identity.data_id, identity.origin, identity.term) == (
        roster["synced"]["n1"],
        roster["origin"],
        roster["term"],
    )


@needs_postgresql
def test_a_data_directory_with_an_interrupted_clone_has_no_identity(release: Path, data: Path) -> None:
    unpack(release / "rejoining.tar.gz", data)
    mark_as_original(data)
    directory = DataDirectory(data, "n1")
    assert directory.is_rejoining()
    assert directory.identity().data_id == ""
