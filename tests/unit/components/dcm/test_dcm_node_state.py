"""`LocalNode`: what components and the broker receive, and when the local configuration is refreshed."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from covey.bus.messages import NodeInfo, Peer
from covey.bus.rpc.component_context import Local
from covey.components.dcm.definitions import ClusterDefinition, NodeDefinition, NodeTable, Replica, ServerList
from covey.components.dcm.endpoints import other_join_endpoints
from covey.components.dcm.node.cluster_queries import GlobalConfig
from covey.components.dcm.node.state import LocalNode, parse_server_list
from covey.components.dcm.node_transactions import NodeEntry
from covey.components.dcm.storage.store import Store
from covey.errors import NotDefined

CLUSTER = ClusterDefinition("lab", "c" * 32)
ONE, TWO, THREE = (
    NodeDefinition(n, f"n{n}", f"machine-{n}", f"{n:032}", (f"127.1.0.{n}/16", f"127.2.0.{n}/16"), 7400)
    for n in (1, 2, 3)
)
REPLICA = Replica(CLUSTER, TWO, ServerList((1,), 1, 4), NodeTable({1: ONE, 2: TWO}, 4))


class Bus:
    """Records the calls to the broker and the published events."""

    def __init__(self) -> None:
        self.calls: list[dict[str, Any]] = []
        self.published: list[tuple[str, Any]] = []

    async def call(self, _service: str, _verb: str, /, **arguments: Any) -> None:
        self.calls.append(arguments)

    async def publish(self, topic: str, body: Any) -> None:
        self.published.append((topic, body))


def make_local_node(directory: Path, bus: Bus | None = None) -> LocalNode:
    identity = SimpleNamespace(source="value", value="machine-2")
    node = SimpleNamespace(name="n2", labels={}, port=7400, adapters=("127.1.0.2/16",), identity=identity)
    security = SimpleNamespace(mode="open")
    config = SimpleNamespace(
        cluster=None,
        node=node,
        security=security,
        liveness={"interval": 1.0},
        controllers={},
        is_default_name=False,
        is_standalone=False,
        needs_no_address=False,
    )
    return LocalNode(config, directory, bus or Bus(), {})  # type: ignore[arg-type]


def store_definition(store: Store) -> None:
    store.make_cluster(CLUSTER)
    store.commit_replica(REPLICA)
    store.commit_cluster(CLUSTER)


def test_the_local_configuration_has_the_form_that_components_expect(tmp_path: Path) -> None:
    local_node = make_local_node(tmp_path)
    store_definition(local_node.store)
    local_node.load()
    local_node.boot_id = "boot"
    local = msgspec.convert(msgspec.msgpack.decode(msgspec.msgpack.encode(local_node.local_config())), Local)
    assert (local.node, local.node_name, local.cluster_id, local.boot_id) == (2, "n2", CLUSTER.id, "boot")
    assert local.folder == str(tmp_path / CLUSTER.id)
    assert local.servers == (1,)
    assert local.nodes[1]["addresses"] == ["127.1.0.1/16", "127.2.0.1/16"]
    assert local.settings == {
        "liveness": {"interval": 1.0},
        "controllers": {},
        "components": {},
        "middleware": [],
        "isolation": "",
        "lab": False,
        "log_levels": {},
        "security": {"mode": "open", "key": ""},
        "folder": "",
    }


def test_an_undefined_node_has_a_local_configuration_too(tmp_path: Path) -> None:
    local_node = make_local_node(tmp_path)
    local_node.load()
    assert msgspec.convert(local_node.local_config(), Local).cluster_id == ""
    with pytest.raises(NotDefined):
        local_node.require_replica()


async def test_the_broker_is_configured_once_and_then_only_on_changes(tmp_path: Path) -> None:
    bus = Bus()
    local_node = make_local_node(tmp_path, bus)
    store_definition(local_node.store)

    await local_node.reload()
    await local_node.configure_broker()
    assert len(bus.calls) == 1
    table = NodeTable({**REPLICA.nodes.nodes, 3: THREE}, 5)
    assert await local_node.refresh(lambda old: msgspec.structs.replace(old, nodes=table)) == ["nodes"]
    assert await local_node.refresh(lambda old: old) == []
    assert len(bus.calls) == 2
    info = msgspec.convert(bus.calls[0]["info"], NodeInfo)
    assert (info.number, info.cluster_name) == (2, "lab")
    peers = msgspec.convert(bus.calls[-1]["peers"], dict[int, Peer])
    assert sorted(peers) == [3], "only the new peer is sent"
    assert peers[3].addresses == ("127.1.0.3:7400", "127.2.0.3:7400")
    assert local_node.store.nodes(CLUSTER.id).revision == 5


async def test_changes_of_servers_or_nodes_are_published_for_the_registry(tmp_path: Path) -> None:
    bus = Bus()
    local_node = make_local_node(tmp_path, bus)
    store_definition(local_node.store)

    await local_node.reload()
    listed = {"servers": [1, 3], "learners": [2], "stopped": [3], "primary": 1}
    new = parse_server_list(listed, 9)
    assert (new.all, new.running) == ((1, 3, 2), (1, 2))
    await local_node.refresh(lambda old: msgspec.structs.replace(old, servers=new))
    await local_node.refresh(
        lambda old: msgspec.structs.replace(old, servers=parse_server_list({**listed, "primary": 3}, 10))
    )
    assert [topic for topic, _ in bus.published] == ["dcm.local"], "a new primary is not published"
    nodes = msgspec.structs.replace(local_node.require_replica().nodes, revision=11)
    await local_node.refresh(lambda old: msgspec.structs.replace(old, nodes=nodes))
    assert len(bus.published) == 1, "nothing of a node changed"
    fewer = {number: node for number, node in nodes.nodes.items() if number != 1}
    await local_node.refresh(
        lambda old: msgspec.structs.replace(old, nodes=msgspec.structs.replace(nodes, nodes=fewer))
    )
    assert len(bus.published) == 2, "the registry must accept other peers"
    local = msgspec.convert(local_node.local_config(), Local)
    assert (local.servers, local.learners, local.stopped) == ((1, 3), (2,), (3,))
    assert local.registry_servers == (1, 2) and local_node.is_server
    reloaded = make_local_node(tmp_path)
    reloaded.load()
    assert reloaded.require_replica().servers == local_node.require_replica().servers


async def test_a_cluster_rename_reaches_the_list_of_clusters(tmp_path: Path) -> None:
    local_node = make_local_node(tmp_path)
    store_definition(local_node.store)

    await local_node.reload()
    await local_node.refresh(lambda old: msgspec.structs.replace(old, cluster=ClusterDefinition("prod", CLUSTER.id)))
    assert local_node.store.clusters().clusters[CLUSTER.id].name == "prod"
    assert local_node.store.clusters().current == CLUSTER.id


def test_a_corrupt_file_with_a_corrupt_spare_leaves_no_configuration(tmp_path: Path) -> None:
    local_node = make_local_node(tmp_path)
    store_definition(local_node.store)
    path = local_node.layout.cluster(CLUSTER.id).node_file
    path.write_bytes(path.read_bytes()[:-9])
    path.with_name("node.json.spare").write_text("{}")
    local_node.load()
    assert local_node.replica is None
    assert str(path) in local_node.problem


def test_a_corrupt_file_is_restored_from_its_spare_and_audited(tmp_path: Path) -> None:
    local_node = make_local_node(tmp_path)
    store_definition(local_node.store)
    path = local_node.layout.cluster(CLUSTER.id).nodes_file
    path.write_bytes(path.read_bytes()[:-9])
    local_node.load()
    assert local_node.replica is not None
    asyncio.run(local_node.report_repairs())
    assert ("local_repaired", str(path)) in [
        (entry["what"], entry["with"]["path"]) for entry in local_node.audit_log.entries()
    ]


def test_a_missing_node_definition_is_reported(tmp_path: Path) -> None:
    local_node = make_local_node(tmp_path)
    store_definition(local_node.store)
    for copy in local_node.layout.cluster(CLUSTER.id).configuration.glob("node.json*"):
        copy.unlink()
    local_node.load()
    assert "lacks the definition" in local_node.problem


def config_of(*nodes: NodeDefinition, revision: int = 9) -> GlobalConfig:
    entries = tuple(NodeEntry(node, 3) for node in nodes)
    return GlobalConfig(CLUSTER, ServerList((1,), 1, revision), entries, revision)


def test_missed_updates_are_taken_from_the_registry() -> None:
    renamed = msgspec.structs.replace(TWO, name="db")
    new = config_of(ONE, renamed, THREE).updated_replica(REPLICA)
    assert new.node.name == "db"
    assert sorted(new.nodes.nodes) == [1, 2, 3]


def test_a_refresh_never_changes_the_local_id() -> None:
    assert config_of(ONE, msgspec.structs.replace(TWO, id="card-9")).updated_replica(REPLICA).node.id == "machine-2"


@pytest.mark.parametrize(
    "config",
    [
        config_of(ONE),
        config_of(ONE, msgspec.structs.replace(TWO, definition_id="9" * 32)),
        config_of(ONE, TWO, THREE, revision=3),
    ],
    ids=["gone", "redefined", "older"],
)
def test_another_definition_or_an_older_revision_refreshes_nothing(config: GlobalConfig) -> None:
    assert config.updated_replica(REPLICA) is REPLICA


def test_registry_servers_come_first_among_the_join_endpoints() -> None:
    nodes = NodeTable({1: ONE, 2: TWO, 3: THREE})
    endpoints = other_join_endpoints(TWO, ServerList((3, 2), 3), nodes)
    assert endpoints == ["127.1.0.3:7400", "127.2.0.3:7400", "127.1.0.1:7400", "127.2.0.1:7400"]
