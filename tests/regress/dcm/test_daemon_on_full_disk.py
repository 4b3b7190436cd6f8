"""On a full disk the daemon ended when another node became the primary: it could not write that down. And a crash of a
component, or a step of the boot, that could not be written down ended it too."""

from __future__ import annotations

import asyncio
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
    """Writes of documents, while there is room."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.problem = 0
        write = store.write_document

        def written(*arguments: Any, **options: Any) -> None:
            if self.problem:
                raise OSError(self.problem, "no")
            write(*arguments, **options)

        monkeypatch.setattr(store, "write_document", written)


@pytest.fixture
def home(tmp_path: Path) -> LocalNode:
    node = SimpleNamespace(name="n2", port=7400, adapters=("127.1.0.2/16",), identity=SimpleNamespace(value="x"))
    config = SimpleNamespace(node=node, security=SimpleNamespace(mode="open"), liveness={}, controllers={})
    made = LocalNode(config, tmp_path, Bus(), {})  # type: ignore[arg-type]
    made.store.make_cluster(CLUSTER)
    made.store.commit_replica(REPLICA)
    made.store.commit_cluster(CLUSTER)
    made.load()
    return made


def renewed(old: Replica) -> Replica:
    return msgspec.structs.replace(old, servers=ServerList((1, 2, 3), 3, 5))


def test_another_primary_is_known_now_and_written_when_there_is_room(
    home: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = Disk(monkeypatch)

    async def main() -> None:
        disk.problem = errno.ENOSPC
        assert await home.refresh(renewed) == ["servers"]
        await home.save_pending()
        assert home.require_replica().servers.primary == 3
        assert home.store.servers(CLUSTER.id).primary == 1
        disk.problem = 0
        await home.save_pending()
        assert home.store.servers(CLUSTER.id) == home.require_replica().servers

    asyncio.run(main())


def test_what_this_node_itself_is_must_be_on_the_disk(home: LocalNode, monkeypatch: pytest.MonkeyPatch) -> None:
    Disk(monkeypatch).problem = errno.ENOSPC
    with pytest.raises(OSError, match="no"):
        asyncio.run(
            home.refresh(lambda old: msgspec.structs.replace(old, node=msgspec.structs.replace(NODE, id="other")))
        )
    assert home.require_replica().node.id == NODE.id


def test_another_error_of_the_disk_is_not_waited_out(home: LocalNode, monkeypatch: pytest.MonkeyPatch) -> None:
    Disk(monkeypatch).problem = errno.EIO
    with pytest.raises(OSError, match="no"):
        asyncio.run(home.refresh(renewed))


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no /dev/full")
def test_a_boot_goes_on_that_cannot_be_written_down(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = BootLog(tmp_path / "boot.log")
    opened = boot_log.os.open
    monkeypatch.setattr(boot_log.os, "open", lambda path, *more: opened("/dev/full", boot_log.os.O_WRONLY))
    log.record(1)
    assert [record.step for record in log._records] == [1]


def test_new_names_wait_for_room(home: LocalNode, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = Disk(monkeypatch)
    node, cluster = (msgspec.structs.replace(one, name="other") for one in (NODE, CLUSTER))
    disk.problem = errno.ENOSPC
    asyncio.run(home.refresh(lambda old: msgspec.structs.replace(old, node=node, cluster=cluster)))
    disk.problem = 0
    asyncio.run(home.save_pending())
    assert (home.store.node(CLUSTER.id), home.store.cluster(CLUSTER.id)) == (node, cluster)
    assert home.store.clusters().clusters[CLUSTER.id].name == "other"


def test_a_spare_serves_though_it_cannot_be_copied(home: LocalNode, monkeypatch: pytest.MonkeyPatch) -> None:
    home.cluster_layout.node_file.write_text("{}")
    Disk(monkeypatch).problem = errno.ENOSPC
    home.load()
    assert home.require_replica().node == NODE
