"""What a release has kept to undo its changes still serves that purpose. make_rollback_fixtures.py writes it."""

import base64
import json
import os
import stat
import subprocess
import zlib
from contextlib import chdir, closing
from pathlib import Path

import msgspec
import pytest
from covey.components.management.declared.model.endings import ENDINGS_KEY, Endings
from covey.components.management.declared.node.execution.journal import decode_records
from covey.components.management.declared.store.leftovers import LEFTOVERS_KEY, Leftovers
from covey.controllers.api.base import Node as ControllerNode
from covey.controllers.builtin.file.changes import Changer
from covey.controllers.builtin.file.store import Store
from covey.testing import Cluster
from support.nodes.backup_package import SECOND, put_backup
from upgrade.mixed_cluster import working_in
from upgrade.releases import FIXTURES, V0_7, V0_8, since
from upgrade.test_released_declarations import is_journal_whole, is_whole, read_json
from upgrade.test_released_files import check_output, unpack


@pytest.fixture(params=since(V0_7))
def release(request: pytest.FixtureRequest) -> Path:
    return FIXTURES / request.param / "rollback"


def test_the_journal_is_read_whole(release: Path) -> None:
    data = (release / "declared.journal").read_bytes()
    records = decode_records(data)
    assert is_journal_whole(data)
    by_name = {record.name.split()[0]: record for by_id in records.values() for record in by_id.values()}
    assert by_name["key"].selector == {"role": "web"}
    assert by_name["adopted"].overwritten == {"Text": "'theirs'"}
    assert by_name["left"].is_released and by_name["left"].managed_since == 4
    assert by_name["data"].matched_digests and by_name["deleted"].copy.digests


def test_the_endings_and_the_leftovers_are_read_whole(release: Path) -> None:
    stored = read_json(release / "registry.json")
    assert is_whole(msgspec.convert(stored[ENDINGS_KEY], Endings), stored[ENDINGS_KEY])
    leftovers = msgspec.convert(stored[LEFTOVERS_KEY], Leftovers)
    assert is_whole(leftovers, stored[LEFTOVERS_KEY])
    assert is_whole(leftovers.declarations(), json.loads(zlib.decompress(base64.b64decode(leftovers.packed))))


def test_a_mode_whose_validation_was_interrupted_is_undone(release: Path, tmp_path: Path) -> None:
    subprocess.run(["tar", "-xpf", release / "state.tar.gz", "-C", tmp_path], check=True)
    state, key = tmp_path / "n1", tmp_path / "host/key"
    # The record names the user who has made it, and only a file with that owner shows the change.
    owed = (release / "owed.json").read_text().replace('"uid":0,"gid":0', f'"uid":{os.getuid()},"gid":{os.getgid()}')
    (state / "files/owed.json").write_text(owed)
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    with chdir(tmp_path):
        Changer(ControllerNode(1, "n1", state=str(state)), Store(state / "files")).recover()
    assert stat.S_IMODE(key.stat().st_mode) == 0o644


@pytest.mark.system
@pytest.mark.cluster
@pytest.mark.parametrize(
    "release", [V0_7, *(pytest.param(each, marks=pytest.mark.extended) for each in since(V0_8))], indirect=True
)
def test_the_rollback_of_a_release_is_repeated_with_undefine(release: Path) -> None:
    with closing(Cluster(1, isolation="inline", fresh=True)) as cluster, working_in(cluster):
        node = cluster[1]
        put_backup(cluster.folder / "site", SECOND)
        node.environment["PYTHONPATH"] = str(cluster.folder / "site")
        unpack(node, release / "state.tar.gz", release / "n1.yaml", inline=True)
        try:
            node.start()
            node.wait_ready()
            check_output(node, release / "class.json", "resource", "class", "Note")
            check_output(node, release / "history.json", "cluster", "history")
            assert Path("notes/left").exists()
            result = node.covey("cluster", "rollback", "3", "--undefine", "--yes", "--allow-irreversible")
            assert result.code == 0, result
            assert [path.name for path in Path("notes").iterdir()] == ["adopted"]
            assert node.stop() == 0
        finally:
            cluster.show()
