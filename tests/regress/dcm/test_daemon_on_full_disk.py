"""A full disk does not stop the daemon: writes that can wait are retried, and only a new id must be durable."""

import errno
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from covey.components.dcm.definitions import ClusterDefinition, NodeDefinition, NodeTable, Replica, ServerList
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.storage import boot_log, store
from covey.components.dcm.storage.boot_log import BootLog

CLUSTER = ClusterDefinition("lab", "c" * 32)
NODE = NodeDefinition(2, "n2", "machine-2", "2" * 32, ("127.1.0.2/16",), 7400)
REPLICA = Replica(CLUSTER, NODE, ServerList((1, 2, 3), 1, 4), NodeTable({2: NODE}, 4))


class Bus:
    async def call(self, *_: Any, **__: Any) -> None: ...

    async def publish(self, *_: Any) -> None: ...


class Disk:
    """Makes document writes fail while `error_number` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.error_number = 0
        write = store.write_document

        def written(*arguments: Any, **options: Any) -> None:
            if self.error_number:
                raise OSError(self.error_number, "no")
            write(*arguments, **options)

        monkeypatch.setattr(store, "write_document", written)


@pytest.fixture
def local_node(tmp_path: Path) -> LocalNode:
    node = SimpleNamespace(
        name="n2", labels={}, port=7400, adapters=("127.1.0.2/16",), identity=SimpleNamespace(value="x")
    )
    config = SimpleNamespace(
        node=node,
        security=SimpleNamespace(mode="open"),
        liveness={},
        controllers={},
        is_default_name=False,
        is_standalone=False,
        needs_no_address=False,
    )
    node_state = LocalNode(config, tmp_path, Bus(), {})  # type: ignore[arg-type]
    node_state.store.make_cluster(CLUSTER)
    node_state.store.commit_replica(REPLICA)
    node_state.store.commit_cluster(CLUSTER)
    node_state.load()
    return node_state


def with_new_primary(old: Replica) -> Replica:
    return msgspec.structs.replace(old, servers=ServerList((1, 2, 3), 3, 5))


async def test_a_new_primary_is_used_at_once_and_written_when_there_is_space(
    local_node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = Disk(monkeypatch)

    disk.error_number = errno.ENOSPC
    assert await local_node.refresh(with_new_primary) == ["servers"]
    await local_node.save_pending()
    assert local_node.require_replica().servers.primary == 3
    assert local_node.store.servers(CLUSTER.id).primary == 1
    disk.error_number = 0
    await local_node.save_pending()
    assert local_node.store.servers(CLUSTER.id) == local_node.require_replica().servers


async def test_a_new_id_is_not_used_unless_it_was_written(
    local_node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    Disk(monkeypatch).error_number = errno.ENOSPC
    with pytest.raises(OSError, match="no"):
        await local_node.refresh(
            lambda old: msgspec.structs.replace(old, node=msgspec.structs.replace(NODE, id="other"))
        )
    assert local_node.require_replica().node.id == NODE.id


async def test_other_disk_errors_are_raised(local_node: LocalNode, monkeypatch: pytest.MonkeyPatch) -> None:
    Disk(monkeypatch).error_number = errno.EIO
    with pytest.raises(OSError, match="no"):
        await local_node.refresh(with_new_primary)


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no /dev/full")
def test_a_boot_continues_if_its_log_cannot_be_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = BootLog(tmp_path / "boot.log")
    opened = boot_log.os.open
    monkeypatch.setattr(boot_log.os, "open", lambda path, *more: opened("/dev/full", boot_log.os.O_WRONLY))
    log.record(1)
    assert [record.step for record in log._records] == [1]


async def test_new_names_are_written_when_there_is_space(
    local_node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = Disk(monkeypatch)
    node, cluster = (msgspec.structs.replace(definition, name="other") for definition in (NODE, CLUSTER))
    disk.error_number = errno.ENOSPC
    await local_node.refresh(lambda old: msgspec.structs.replace(old, node=node, cluster=cluster))
    disk.error_number = 0
    await local_node.save_pending()
    assert (local_node.store.node(CLUSTER.id), local_node.store.cluster(CLUSTER.id)) == (node, cluster)
    assert local_node.store.clusters().clusters[CLUSTER.id].name == "other"


def test_a_spare_is_used_even_if_it_cannot_be_copied(local_node: LocalNode, monkeypatch: pytest.MonkeyPatch) -> None:
    local_node.cluster_layout.node_file.write_text("{}")
    Disk(monkeypatch).error_number = errno.ENOSPC
    local_node.load()
    assert local_node.require_replica().node == NODE
