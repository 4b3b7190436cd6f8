"""Forced recovery chooses the best replica, reports what may be lost, and is atomic under crashes."""

import json
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from covey.components.dcm.definitions import (
    ClusterDefinition,
    NodeDefinition,
    NodeTable,
    Replica,
    ServerList,
    to_builtins,
)
from covey.components.dcm.recovery import force_quorum
from covey.components.dcm.recovery.stopped_node import lock_stopped_node
from covey.components.dcm.storage.audit_log import AuditLog
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.store import Store as LocalStore
from covey.components.records.registry_keys import pack_value, unpack_value
from covey.components.registry import create
from covey.components.registry.admin import generation
from covey.components.registry.admin.forced_recovery import load_replica
from covey.components.registry.raft.replay import recover
from covey.components.registry.settings import Settings
from covey.components.registry.state import entries, records
from covey.components.registry.storage.layout import registry_directory
from covey.components.registry.storage.write_ahead_log import Disk
from covey.errors import Ambiguous, CoveyError, NotDefined, Refused
from support.faults.kill_at_step import every_step

CLUSTER = "c" * 32


def node(number: int) -> NodeDefinition:
    return NodeDefinition(number, f"n{number}", f"machine-{number}", f"{number}" * 32, (f"127.1.0.{number}/16",), 7400)


def make_server(directory: Path, number: int = 1, cluster: str = CLUSTER, name: str = "lab") -> Path:
    """Create the state directory of one of three registry servers, with a registry that defines all three."""
    local = LocalStore(Layout(directory))
    local.create_directories()
    definition = ClusterDefinition(name, cluster)
    local.make_cluster(definition)
    founder = json.loads(json.dumps(to_builtins(node(1))))
    create(directory / cluster, cluster_id=cluster, cluster_name=name, node=founder, servers=[1])
    changes = {f"/nodes/{n}": json.loads(json.dumps(to_builtins(node(n)))) for n in (2, 3)}
    append_entries(directory, [(2, changes | {"/cluster/servers": {"servers": [1, 2, 3], "primary": 1}})], cluster)
    table = NodeTable({n: node(n) for n in (1, 2, 3)})
    local.commit_replica(Replica(definition, node(number), ServerList((1, 2, 3), 1), table))
    local.commit_cluster(definition)
    return directory


def append_entries(directory: Path, changes: list[tuple[int, dict[str, Any]]], cluster: str = CLUSTER) -> None:
    """Append transactions (epoch, values by key) to the replica in a state directory."""
    disk, loaded = Disk.open(registry_directory(directory / cluster), cluster)
    assert disk is not None, loaded.damaged
    copy = load_replica(directory / cluster, cluster)
    index, chain, encoded = copy.store.index, copy.last_digest, []
    for epoch, values in changes:
        index += 1
        then = tuple((key, pack_value(key, value)) for key, value in values.items())
        body = entries.Transaction(f"{epoch}-{index}", (), then, ())
        encoded.append(entries.encode(entries.Entry(epoch, index, 0, body), chain))
        chain = records.digest_of(encoded[-1])
    disk.append(encoded)
    disk.close()


def corrupt_log(directory: Path) -> None:
    """Flip a bit in the middle of the replica's first log file."""
    [path] = registry_directory(directory / CLUSTER).glob("log-*")
    data = bytearray(path.read_bytes())
    data[len(data) // 3] ^= 1
    path.write_bytes(data)


@contextmanager
def surveyed(*directories: Path, selector: str | None = None) -> Iterator[force_quorum.Survey]:
    with ExitStack() as stack:
        yield force_quorum.survey_replicas(
            [stack.enter_context(lock_stopped_node(directory)) for directory in directories], selector
        )


def force(*directories: Path) -> tuple[int, int, int]:
    with surveyed(*directories) as survey:
        return force_quorum.force_quorum(survey, hold=None)


def value(directory: Path, key: str) -> Any:
    item = load_replica(directory / CLUSTER, CLUSTER).store.get(key)
    return unpack_value(item.value) if item else None


def file_contents(directory: Path) -> dict[str, bytes]:
    """Return the contents of the node's files, except the lock and the logs."""
    return {
        str(path.relative_to(directory)): path.read_bytes()
        for path in sorted(directory.rglob("*"))
        if path.is_file() and "logs" not in path.parts and path.name != "lock"
    }


def test_the_replica_continues_in_a_new_generation(tmp_path: Path) -> None:
    first = make_server(tmp_path / "n1")
    append_entries(first, [(2, {"/app/a": 1}), (4, {"/app/b": 2})])
    before, began = load_replica(first / CLUSTER, CLUSTER), int(time.time())
    with surveyed(first) as survey:
        data = survey.to_dict()
        assert (data["best"], data["servers"], data["missing"]) == (1, [1, 2, 3], [2, 3])
        assert data["copies"][0]["incarnation"] == [0, 4, 4]
        after = force_quorum.force_quorum(survey, hold=None)
    copy = load_replica(first / CLUSTER, CLUSTER)
    gen, epoch, index = after
    assert copy.is_intact and copy.incarnation == after
    assert (
        min(gen, epoch) >= began * generation.GENERATIONS_PER_SECOND and index > gen * generation.INDEXES_PER_GENERATION
    )
    assert copy.servers() == [1]
    assert (value(first, "/app/a"), value(first, "/app/b")) == (1, 2)
    assert copy.store.revision == before.store.revision + index - before.store.index
    assert LocalStore(Layout(first)).servers(CLUSTER).servers == (1,)
    assert [item.name for item in registry_directory(first / CLUSTER).parent.glob("registry*")].count(
        "registry.damaged"
    ) == 1
    disk, loaded = Disk.open(registry_directory(first / CLUSTER), CLUSTER)
    assert disk is not None and loaded.current_term == epoch
    assert not recover(loaded, Settings()).damaged
    disk.close()
    log = AuditLog(Layout(first).audit_log)
    assert log.verify() == []
    begun, done = list(log.entries())
    assert (begun["what"], begun["outcome"], done["outcome"]) == ("registry_force", "begun", "done")
    assert (begun["with"]["before"], begun["with"]["missing"], begun["uid"]) == ([0, 4, 4], [2, 3], os.getuid())


def test_a_second_recovery_starts_a_later_generation(tmp_path: Path) -> None:
    server = make_server(tmp_path / "n1")
    first, second = force(server), force(server)
    assert 0 < first[0] < second[0]


def test_the_newest_intact_replica_is_chosen(tmp_path: Path) -> None:
    first, second, third = (make_server(tmp_path / f"n{n}", n) for n in (1, 2, 3))
    append_entries(first, [(2, {"/app/a": n}) for n in range(5)])  # longer, and older
    append_entries(second, [(3, {"/app/a": "newest"})])
    append_entries(third, [(4, {"/app/a": "damaged"})])
    corrupt_log(third)
    untouched = file_contents(first), file_contents(third)
    with surveyed(first, second, third) as survey:
        assert survey.best.node.number == 2
        assert survey.missing_servers() == [3]
        assert [item["sound"] for item in survey.to_dict()["copies"]] == [True, True, False]
        assert str(third) in survey.to_dict()["copies"][2]["damaged"][0]["path"]
        force_quorum.force_quorum(survey, hold=None)
    assert value(second, "/app/a") == "newest"
    assert (file_contents(first), file_contents(third)) == untouched


def test_an_older_generation_is_never_chosen(tmp_path: Path) -> None:
    first, second = make_server(tmp_path / "n1", 1), make_server(tmp_path / "n2", 2)
    append_entries(first, [(9, {"/app/a": n}) for n in range(20)])
    force(second)
    with surveyed(first, second) as survey:
        assert survey.best.node.number == 2
    damage_identity = registry_directory(second / CLUSTER) / "hard-state"
    damage_identity.write_bytes(b"")
    with pytest.raises(Refused, match=r"generation [0-9]+ is corrupt"), surveyed(first, second):
        pass
    with pytest.raises(Refused, match="no replica is intact"), surveyed(second):
        pass


def test_a_survey_changes_nothing(tmp_path: Path) -> None:
    first = make_server(tmp_path / "n1")
    before = file_contents(first)
    with surveyed(first):
        pass
    assert file_contents(first) == before
    assert not Layout(first).audit_log.exists()


def test_a_cluster_must_be_selected_if_there_are_several(tmp_path: Path) -> None:
    first, other = make_server(tmp_path / "n1"), make_server(tmp_path / "m1", cluster="d" * 32, name="blue")
    with pytest.raises(Ambiguous, match="blue"), surveyed(first, other):
        pass
    with surveyed(first, other, selector="blue") as survey:
        assert survey.cluster == ClusterDefinition("blue", "d" * 32)
        assert [item.directory.layout.state_dir for item in survey.replicas] == [other]
    with pytest.raises(NotDefined), surveyed(first, selector="green"):
        pass


def test_a_replica_that_does_not_list_its_own_node_is_refused(tmp_path: Path) -> None:
    first = make_server(tmp_path / "n1")
    append_entries(
        first, [(2, {"/nodes/1": {**json.loads(json.dumps(to_builtins(node(1)))), "definition_id": "f" * 32}})]
    )
    with pytest.raises(Refused, match="undefined"), surveyed(first):
        pass


@pytest.mark.slow
def test_a_crash_at_any_step_leaves_the_old_replica_or_the_new(tmp_path: Path) -> None:
    template, first = make_server(tmp_path / "made"), tmp_path / "n1"
    append_entries(template, [(2, {"/app/a": 1})])
    shutil.copytree(template, first)
    old = new = quarantined = 0
    for _ in every_step(lambda: force(first), first):
        copy = load_replica(first / CLUSTER, CLUSTER)
        assert copy.is_intact, copy.damaged
        old, new = old + (copy.incarnation[0] == 0), new + (copy.incarnation[0] > 0)
        assert value(first, "/app/a") == 1
        quarantined += copy.is_quarantined
        # The recovery can be repeated.
        force(first)
        copy = load_replica(first / CLUSTER, CLUSTER)
        assert copy.is_intact and copy.servers() == [1]
        assert AuditLog(Layout(first).audit_log).verify() == []
        assert not copy.is_quarantined
    assert old > 10 and new > 0 and quarantined > 0


def test_a_write_error_leaves_the_old_replica(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = make_server(tmp_path / "n1")
    before = file_contents(first)

    def refuse(*_: Any) -> None:
        raise OSError(28, "No space left on device")

    with surveyed(first) as survey:
        monkeypatch.setattr("covey.components.registry.storage.layout.write_durably", refuse)
        with pytest.raises(CoveyError, match="No space left"):
            force_quorum.force_quorum(survey, hold=None)
    monkeypatch.undo()
    assert {name: data for name, data in file_contents(first).items() if "registry.new" not in name} == before
    force(first)


def test_a_distrusted_replica_is_refused_with_the_remedy(tmp_path: Path) -> None:
    first = make_server(tmp_path / "n1")
    marker = registry_directory(first / CLUSTER) / "distrusted"
    marker.touch()
    with pytest.raises(Refused, match=f"remove {marker}"):
        force(first)
