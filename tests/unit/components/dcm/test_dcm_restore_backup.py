"""Restoring a backup: which node the host becomes, which it may not, and atomicity under crashes."""

import errno
import json
import os
import shutil
import sys
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any

import pytest
from covey.components.dcm.definitions import ClusterDefinition, NodeDefinition, to_builtins
from covey.components.dcm.node_transactions import decision_key, define, definition_state, node_key
from covey.components.dcm.recovery import restore_backup
from covey.components.dcm.recovery.restore_backup import HostIdentity
from covey.components.dcm.recovery.stopped_node import lock_stopped_node
from covey.components.dcm.storage.audit_log import AuditLog
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.store import Store as LocalStore
from covey.components.records.registry_keys import pack_value, unpack_value
from covey.components.registry.admin import backup
from covey.components.registry.admin.forced_recovery import load_replica
from covey.components.registry.raft.replay import encode_snapshot
from covey.components.registry.state import entries, records
from covey.components.registry.state.store import Store
from covey.components.registry.storage.layout import registry_directory
from covey.errors import AlreadyDefined, AlreadyRunning, CoveyError, LocalDamaged
from support.faults.kill_at_step import every_step

CLUSTER = "c" * 32
AT = "2026-01-01T00:00:00.000Z"


def node(number: int, **other: Any) -> NodeDefinition:
    fields: dict[str, Any] = {"name": f"n{number}", "id": f"machine-{number}", "definition_id": f"{number}" * 32}
    fields |= {"addresses": (f"127.1.0.{number}/16",), "port": 7400, "key": f"{number}" * 64}
    return NodeDefinition(number, **{**fields, **other})


def host_identity(number: int = 9, **other: Any) -> HostIdentity:
    definition = node(number)
    return HostIdentity(
        **{**{name: getattr(definition, name) for name in ("name", "id", "addresses", "port", "key")}, **other}
    )


def state(servers: tuple[int, ...] = (2, 3), nodes: tuple[int, ...] = (1, 2, 3)) -> tuple[Store, bytes]:
    """Return a registry's state with these nodes, and the digest of its last entry."""
    store, chain = Store(), records.INITIAL_DIGEST
    keys: dict[str, Any] = {
        "/cluster/definition": to_builtins(ClusterDefinition("lab", CLUSTER)),
        "/app/a": {"kept": [1]},
    }
    keys["/cluster/servers"] = {"servers": list(servers), "primary": servers[0]}
    for number in nodes:
        keys |= {item["key"]: item["value"] for item in define(node(number))["then"]}
    then = tuple((key, pack_value(key, value)) for key, value in sorted(keys.items()))
    for index, body in enumerate((entries.Bootstrap(CLUSTER, 0, then), entries.TermStarted(servers[0])), 1):
        record = entries.encode(entries.Entry(1, index, index, body), chain)
        store.apply(entries.Entry(1, index, index, body))
        chain = records.digest_of(record)
    return store, chain


@pytest.fixture
def saved_backup(tmp_path: Path) -> backup.Backup:
    backup.write(tmp_path / "night.backup", encode_snapshot(*state()), AT)
    return backup.read(tmp_path / "night.backup")


@pytest.fixture
def state_directory(tmp_path: Path) -> Path:
    return tmp_path / "n9"


def restore(saved_backup: backup.Backup, state_directory: Path, **fields: Any) -> restore_backup.RestorePlan:
    plan = restore_backup.plan_restore(saved_backup, fields.pop("machine", host_identity()), **fields)
    with lock_stopped_node(state_directory) as stopped_node:
        restore_backup.restore(stopped_node, plan)
    return plan


def value(store: Store, key: str) -> Any:
    item = store.get(key)
    return unpack_value(item.value) if item else None


def check_restored(state_directory: Path, number: int = 2) -> None:
    """Check that the state directory holds a completely defined node with all the data."""
    local = LocalStore(Layout(state_directory))
    known = local.clusters()
    assert (list(known.defined()), known.current, known.target) == ([CLUSTER], CLUSTER, CLUSTER)
    definition = local.node(CLUSTER)
    assert definition is not None and definition.number == number
    assert local.servers(CLUSTER).servers == (number,)
    copy = load_replica(state_directory / CLUSTER, CLUSTER)
    assert copy.is_intact, copy.damaged
    assert copy.incarnation[0] > 0
    assert value(copy.store, "/app/a") == {"kept": [1]}
    assert value(copy.store, node_key(number)) == json.loads(json.dumps(to_builtins(definition)))
    assert copy.servers() == [number]
    assert local.nodes(CLUSTER).nodes[1] == node(1)
    assert local.erase_incomplete() == []


def test_the_host_becomes_the_only_registry_server(saved_backup: backup.Backup, state_directory: Path) -> None:
    plan = restore(saved_backup, state_directory)
    check_restored(state_directory)
    assert plan.replaces == node(2)
    store = plan.copy.store
    # The tombstone lets the replaced host learn that it is gone.
    assert definition_state(value(store, decision_key(node(2).definition_id))) == "gone"
    assert definition_state(value(store, decision_key(plan.replica.node.definition_id))) == "defined"
    assert value(store, "/index/node-name/n2") is None
    assert value(store, "/index/node-name/n9") == {"number": 2}
    assert sorted(plan.replica.nodes.nodes) == [1, 2, 3]
    log = AuditLog(Layout(state_directory).audit_log)
    assert log.verify() == []
    assert [(item["what"], item["outcome"]) for item in log.entries()] == [
        ("registry_restore", "begun"),
        ("registry_restore", "done"),
    ]


def test_the_node_number_comes_from_the_key_the_id_or_the_option(saved_backup: backup.Backup) -> None:
    by_key = restore_backup.plan_restore(saved_backup, host_identity(key=node(3).key))
    assert (by_key.replica.node.number, by_key.replaces) == (3, node(3))
    by_id = restore_backup.plan_restore(saved_backup, host_identity(id="machine-1"))
    assert by_id.replica.node.number == 1
    explicit = restore_backup.plan_restore(saved_backup, host_identity(), number=7)
    assert (explicit.replica.node.number, explicit.replaces) == (7, None)
    assert sorted(explicit.replica.nodes.nodes) == [1, 2, 3, 7]
    assert restore_backup.plan_restore(saved_backup, host_identity(1), number=1).replaces == node(1)


@pytest.mark.parametrize(
    ("what", "other"),
    [
        ("name", {"name": "n3"}),
        ("id", {"id": "machine-3"}),
        ("key", {"key": node(3).key}),
        ("address", {"addresses": ("10.0.0.1/8", "127.1.0.3/16")}),
    ],
)
def test_a_conflict_with_another_node_is_refused(what: str, other: Any, saved_backup: backup.Backup) -> None:
    with pytest.raises(AlreadyDefined, match=f"node n3 of the cluster has this host's {what}") as caught:
        restore_backup.plan_restore(saved_backup, host_identity(**other), number=2)
    assert "--number 3" in caught.value.hint


def test_only_an_empty_state_directory_is_accepted(saved_backup: backup.Backup, state_directory: Path) -> None:
    restore(saved_backup, state_directory)
    before = sorted((path, path.stat().st_mtime_ns) for path in state_directory.rglob("*") if path.name != "lock")
    with pytest.raises(AlreadyDefined, match="already contains a cluster: lab"):
        restore(saved_backup, state_directory)
    assert (
        sorted((path, path.stat().st_mtime_ns) for path in state_directory.rglob("*") if path.name != "lock") == before
    )
    shutil.rmtree(state_directory)
    (state_directory / CLUSTER / "configuration").mkdir(parents=True)
    (state_directory / CLUSTER / "configuration" / "precious").write_text("x")
    with pytest.raises(AlreadyDefined, match="exists"):
        restore(saved_backup, state_directory)
    assert (state_directory / CLUSTER / "configuration" / "precious").exists()
    (state_directory / CLUSTER / "configuration" / "node.json").write_text("{}")
    with pytest.raises(LocalDamaged):
        restore(saved_backup, state_directory)


LOCK_HOLDER = """
import pathlib, sys
from covey.components.dcm.recovery.stopped_node import lock_stopped_node

with lock_stopped_node(pathlib.Path(sys.argv[1])):
    print("locked", flush=True)
    sys.stdin.read()
"""


@pytest.mark.slow
def test_a_running_daemon_is_named_in_the_refusal(
    saved_backup: backup.Backup, state_directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("covey.components.dcm.storage.lock.LOCK_TIMEOUT_SECONDS", 0.0)
    with Popen([sys.executable, "-c", LOCK_HOLDER, state_directory], stdin=PIPE, stdout=PIPE) as holder:
        holder.stdout.readline()
        with pytest.raises(AlreadyRunning, match=f"process {holder.pid} "):
            restore(saved_backup, state_directory)
    assert not (state_directory / "dcm").exists()
    restore(saved_backup, state_directory)
    check_restored(state_directory)


@pytest.mark.slow
def test_a_crash_at_every_step_leaves_nothing_or_all(saved_backup: backup.Backup, state_directory: Path) -> None:
    plan = restore_backup.plan_restore(saved_backup, host_identity())

    def work() -> None:
        with lock_stopped_node(state_directory) as stopped_node:
            restore_backup.restore(stopped_node, plan)

    complete = nothing = 0
    for _ in every_step(work, state_directory):
        local = LocalStore(Layout(state_directory))
        local.create_directories()
        # Every start of a daemon does this.
        local.erase_incomplete()
        if local.clusters().clusters:
            check_restored(state_directory)
            complete += 1
        else:
            assert not (state_directory / CLUSTER).exists()
            nothing += 1
            # The restore can be repeated.
            work()
            check_restored(state_directory)
    assert nothing > 20 and complete > 0


@pytest.mark.parametrize("step", [0, 5, 20])
def test_a_full_disk_leaves_nothing(
    step: int, saved_backup: backup.Backup, state_directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with lock_stopped_node(state_directory) as stopped_node:
        stopped_node.store.create_directories()
        real, left = os.fsync, step

        def fsync(handle: int) -> None:
            nonlocal left
            left -= 1
            if left < 0:
                raise OSError(errno.ENOSPC, "No space left on device")
            real(handle)

        monkeypatch.setattr(os, "fsync", fsync)
        with pytest.raises((CoveyError, OSError)):
            restore_backup.restore(stopped_node, restore_backup.plan_restore(saved_backup, host_identity()))
        monkeypatch.setattr(os, "fsync", real)
    restore(saved_backup, state_directory)
    check_restored(state_directory)


def test_a_backup_without_a_cluster_is_refused(tmp_path: Path) -> None:
    store, chain = Store(), records.INITIAL_DIGEST
    body = entries.Bootstrap(CLUSTER, 0, (("/app/a", pack_value("/app/a", 1)),))
    store.apply(entries.Entry(1, 1, 0, body))
    backup.write(tmp_path / "b", encode_snapshot(store, chain), AT)
    with pytest.raises(CoveyError, match="contains no cluster"):
        restore_backup.plan_restore(backup.read(tmp_path / "b"), host_identity())


def test_a_restore_leaves_no_temporary_replica(saved_backup: backup.Backup, state_directory: Path) -> None:
    restore(saved_backup, state_directory)
    assert registry_directory(state_directory / CLUSTER).is_dir()
    assert not registry_directory(state_directory / CLUSTER).with_name("registry.new").exists()
