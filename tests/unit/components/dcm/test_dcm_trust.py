"""Trust between nodes: join tokens, tombstones, the keys that the broker accepts, and forgetting a cluster."""

import asyncio
import stat
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request
from covey.bus.transport.keys import make_keys
from covey.components.dcm import node_transactions
from covey.components.dcm.definitions import ClusterDefinition, NodeDefinition, NodeTable, Replica, ServerList
from covey.components.dcm.endpoints import join_endpoints, other_join_endpoints, peer_endpoints
from covey.components.dcm.enrolment.local_state import LocalState
from covey.components.dcm.join_token import parse_token
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.membership.definition_resolver import DefinitionResolver
from covey.components.dcm.membership.token_handlers import TrustHandlers
from covey.components.dcm.membership.token_issuer import TokenIssuer
from covey.components.dcm.membership.undefine import Undefiner
from covey.components.dcm.messages import Resolve
from covey.components.dcm.node.cluster_queries import query_definition_status
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.settings import MAX_VALID_TOKENS
from covey.components.interfaces.nodes import ForgottenCluster
from covey.errors import Ambiguous, Busy, Denied, KeyNotFound, NodeOnline, NotFound, Refused, UsageError
from support.dcm.define_world import Registry

CLUSTER = ClusterDefinition("lab", "c" * 32)
KEY_1, KEY_2 = "1" * 64, "2" * 64


def node(number: int, key: str = "") -> NodeDefinition:
    return NodeDefinition(number, f"n{number}", f"id-{number}", f"{number:032}", (f"127.1.0.{number}/16",), 7400, key)


class Bus:
    """Acts as the registry and as other DCMs, and records broker calls. `others` has the response per endpoint."""

    def __init__(self, registry: Registry | None = None, others: dict[str, Any] | None = None) -> None:
        self.registry = registry or Registry()
        self.others = others or {}
        self.broker_calls: list[dict[str, Any]] = []
        self.calls: list[tuple[str, Any]] = []

    async def publish(self, topic: str, body: Any) -> None:
        """Discard the event."""

    async def call(self, service: str, method: str, /, **arguments: Any) -> Any:
        arguments = msgspec.to_builtins(arguments)
        self.calls.append((f"{service}.{method}", arguments.get("node")))
        if service == "bus":
            self.broker_calls.append(arguments)
            return None
        if service == "dcm":
            response = self.others[arguments["node"]]
            if isinstance(response, Exception):
                raise response
            return response
        data, read = self.registry.data, {"revision": self.registry.revision, "consistency": "linear"}
        if method == "get":
            if arguments["key"] not in data:
                raise KeyNotFound(arguments["key"])
            value, revision = data[arguments["key"]]
            return {"key": arguments["key"], "value": value, "mod_revision": revision, **read}
        if method == "ls":
            prefix = arguments["prefix"]
            items = [{"key": k, "value": v, "mod_revision": r} for k, (v, r) in data.items() if k.startswith(prefix)]
            return {"items": items, "more": False, **read}
        succeeded, revision = self.registry.txn({"compare": arguments["compare"], "then": arguments["then"]})
        return {"succeeded": succeeded, "revision": revision}


def make_local_node(directory: Path, bus: Bus | None = None, key: Path | None = None) -> LocalNode:
    identity = SimpleNamespace(source="value", value="id-2")
    section = SimpleNamespace(name="n2", labels={}, port=7400, adapters=("127.1.0.2/16",), identity=identity)
    security = SimpleNamespace(mode="curve" if key else "open", key=SimpleNamespace(file=key))
    config = SimpleNamespace(
        node=section,
        security=security,
        liveness={},
        controllers={},
        is_default_name=False,
        is_standalone=False,
        needs_no_address=False,
    )
    local_node = LocalNode(config, directory, bus or Bus(), {})  # type: ignore[arg-type]
    local_node.load()
    return local_node


def store_definition(local_node: LocalNode, key: str = "", cluster: ClusterDefinition = CLUSTER) -> NodeDefinition:
    own = node(2, key)
    other_key = KEY_1 if key else ""
    replica = Replica(cluster, own, ServerList((1,), 1, 4), NodeTable({1: node(1, other_key), 2: own}, 4))
    local_node.store.make_cluster(cluster)
    local_node.store.commit_replica(replica)
    local_node.store.commit_cluster(cluster)
    local_node.load()
    return own


# --- endpoints ------------------------------------------------------------------------------------------------


def test_endpoints_have_a_key_and_a_join_port_only_in_mode_curve() -> None:
    assert peer_endpoints(node(1)) == join_endpoints(node(1)) == ["127.1.0.1:7400"]
    assert peer_endpoints(node(1, KEY_1)) == [f"127.1.0.1:7400#{KEY_1}"]
    assert join_endpoints(node(1, KEY_1)) == [f"127.1.0.1:7401#{KEY_1}"]
    ipv6_node = msgspec.structs.replace(node(1, KEY_1), addresses=("fd00::1/64",))
    assert join_endpoints(ipv6_node) == [f"[fd00::1]:7401#{KEY_1}"]
    table = NodeTable({1: node(1, KEY_1), 2: node(2, KEY_2), 3: node(3, "3" * 64)})
    assert [endpoint.partition("#")[0] for endpoint in other_join_endpoints(node(2), ServerList((3,)), table)] == [
        "127.1.0.3:7401",
        "127.1.0.1:7401",
    ]


# --- tokens ---------------------------------------------------------------------------------------------------


def test_a_token_is_stored_privately_before_it_is_returned(tmp_path: Path) -> None:
    local_node = make_local_node(tmp_path)
    token = asyncio.run(TokenIssuer(local_node).issue(600))
    assert parse_token(token.text()) == token
    path = local_node.layout.clusters_file
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    reloaded = make_local_node(tmp_path)
    assert reloaded.clusters.tokens[token.id].secret == token.secret
    (listed,) = TokenIssuer(reloaded).describe_all()
    assert (listed.id, listed.state) == (token.id, "unused")
    assert "secret" not in str(listed)


async def test_valid_tokens_are_limited_and_can_all_be_cancelled(tmp_path: Path) -> None:
    local_node = make_local_node(tmp_path)
    tokens = TokenIssuer(local_node)

    issued = [await tokens.issue(600) for _ in range(MAX_VALID_TOKENS)]
    assert len({token.id for token in issued} | {token.secret.hex() for token in issued}) == 2 * MAX_VALID_TOKENS
    with pytest.raises(Busy):
        await tokens.issue(600)
    assert sorted(await tokens.cancel()) == sorted(token.id for token in issued)
    assert {item.state for item in tokens.describe_all()} == {"cancelled"}
    assert all(stored.secret == b"" for stored in local_node.clusters.tokens.values())
    for _ in range(10):
        for _ in range(MAX_VALID_TOKENS):
            await tokens.issue(600)
        await tokens.cancel()
    assert len(local_node.clusters.tokens) <= 40


@pytest.mark.parametrize("lifetime", [0.0, -1.0, 59.0, 8 * 86400.0, float("nan"), float("inf")])
def test_a_lifetime_out_of_range_is_refused(tmp_path: Path, lifetime: float) -> None:
    with pytest.raises(UsageError):
        asyncio.run(TokenIssuer(make_local_node(tmp_path)).issue(lifetime))


def test_an_older_clusters_file_becomes_private_when_a_token_is_added(tmp_path: Path) -> None:
    local_node = make_local_node(tmp_path)
    store_definition(local_node)
    local_node.layout.clusters_file.chmod(0o644)
    asyncio.run(TokenIssuer(local_node).issue(600))
    assert stat.S_IMODE(local_node.layout.clusters_file.stat().st_mode) == 0o600
    assert local_node.clusters.current == CLUSTER.id


# --- keys -----------------------------------------------------------------------------------------------------


async def test_key_changes_reach_the_broker_at_once(tmp_path: Path) -> None:
    bus, key = Bus(), tmp_path / "n2.key"
    own = make_keys(key).public
    local_node = make_local_node(tmp_path / "n2", bus, key)
    store_definition(local_node, own)

    await local_node.reload()
    assert {number: peer["key"] for number, peer in bus.broker_calls[-1]["peers"].items()} == {1: KEY_1}
    changed = NodeTable({1: node(1, "f" * 64), 2: local_node.require_replica().node}, 5)
    await local_node.refresh(lambda old: msgspec.structs.replace(old, nodes=changed))
    assert bus.broker_calls[-1]["peers"][1]["key"] == "f" * 64
    alone = NodeTable({2: local_node.require_replica().node}, 6)
    await local_node.refresh(lambda old: msgspec.structs.replace(old, nodes=alone))
    assert bus.broker_calls[-1]["peers"] == {}
    assert len(bus.broker_calls) == 3


def test_a_changed_key_or_mode_is_reported(tmp_path: Path) -> None:
    key = tmp_path / "n2.key"
    own = make_keys(key).public
    for mode, defined_key in ((None, own), (key, ""), (key, KEY_2)):
        local_node = make_local_node(tmp_path / f"n2-{mode is None}-{defined_key[:4]}", Bus(), mode)
        local_node.store.create_directories()
        store_definition(local_node, defined_key)
        assert local_node.replica is None
        assert local_node.problem_code == "identity.key_changed"
        assert "lab" in local_node.problem


# --- the resolver ---------------------------------------------------------------------------------------------


def make_resolver(registry: Registry) -> DefinitionResolver:
    return DefinitionResolver(Bus(registry))  # type: ignore[arg-type]


def registry_with_tombstone(number: int, key: str) -> Registry:
    registry = Registry(node(1, KEY_1), node(number, key))
    (entry,) = [item for item in registry.nodes() if item.definition.number == number]
    assert registry.txn(node_transactions.undefine(entry))[0]
    return registry


async def test_a_tombstone_is_disclosed_only_to_its_own_key() -> None:
    registry = registry_with_tombstone(2, KEY_2)
    registry.data["/cluster/definition"] = (msgspec.to_builtins(CLUSTER), 1)
    registry.data["/cluster/servers"] = ({"servers": [1], "primary": 1}, 1)
    resolver = make_resolver(registry)
    gone = node(2).definition_id

    before = dict(registry.data)
    status = await resolver.definition_status(CLUSTER.id, gone, KEY_2)
    assert (status.state, status.definition_id, status.key, status.revision) == (
        "gone",
        gone,
        KEY_2,
        registry.revision,
    )
    for caller_key in (KEY_1, "", "f" * 64):
        with pytest.raises(Denied):
            await resolver.definition_status(CLUSTER.id, gone, caller_key)
    assert (await resolver.definition_status(CLUSTER.id, node(1).definition_id, KEY_1)).state == "defined"
    with pytest.raises(Denied):
        await resolver.definition_status(CLUSTER.id, node(1).definition_id, KEY_2)
    assert (await resolver.definition_status(CLUSTER.id, "e" * 32, KEY_2)).state == "unknown"
    assert registry.data == before


async def test_only_the_new_node_can_abort_its_pending_define() -> None:
    registry = Registry(node(1, KEY_1))
    registry.txn(node_transactions.begin_define("d" * 32, KEY_2))
    resolver = make_resolver(registry)
    request = Resolve("t", CLUSTER.id, "d" * 32)

    before = dict(registry.data)
    for caller_key in (KEY_1, ""):
        with pytest.raises(Denied):
            await resolver.resolve(request, caller_key)
    unknown = await resolver.resolve(Resolve("t", CLUSTER.id, "e" * 32), KEY_1)
    assert unknown.replica is None
    assert registry.data == before, "a query about an unknown define writes nothing"
    assert (await resolver.resolve(request, KEY_2)).replica is None
    assert registry.definition_state("d" * 32) == "unknown"
    assert not registry.txn(
        node_transactions.define(node(2, KEY_2), begin_revision=before[node_transactions.decision_key("d" * 32)][1])
    )[0]


async def test_a_committed_define_is_disclosed_only_to_its_own_node() -> None:
    registry = Registry(node(1, KEY_1), node(2, KEY_2))
    registry.data["/cluster/definition"] = (msgspec.to_builtins(CLUSTER), 1)
    registry.data["/cluster/servers"] = ({"servers": [1], "primary": 1}, 1)
    resolver = make_resolver(registry)
    request = Resolve("t", CLUSTER.id, node(2).definition_id)

    with pytest.raises(Denied):
        await resolver.resolve(request, KEY_1)
    replica = (await resolver.resolve(request, KEY_2)).replica
    assert replica is not None
    assert replica.node == node(2, KEY_2)
    assert {number: item.key for number, item in replica.nodes.nodes.items()} == {1: KEY_1, 2: KEY_2}


def test_only_a_status_for_this_definition_and_key_is_accepted() -> None:
    own = node(2, KEY_2)
    right = {"standing": "gone", "definition_id": own.definition_id, "key": KEY_2, "revision": 9}
    invalid: list[Any] = [
        {},
        [],
        "gone",
        {**right, "key": KEY_1},
        {**right, "definition_id": "d" * 32},
        {**right, "standing": "erase it"},
        Denied("no"),
    ]
    others = {f"h{number}": response for number, response in enumerate(invalid)}
    assert asyncio.run(query_definition_status(Bus(others=others), others, CLUSTER.id, own)) is None  # type: ignore[arg-type]
    others["unsure"] = {**right, "standing": "unknown"}
    unsure = asyncio.run(query_definition_status(Bus(others=others), others, CLUSTER.id, own))  # type: ignore[arg-type]
    assert unsure is not None
    assert unsure.state == "unknown"
    others["last#key"] = right
    status = asyncio.run(query_definition_status(Bus(others=others), others, CLUSTER.id, own))  # type: ignore[arg-type]
    assert status is not None
    assert (status.state, status.reported_by) == ("gone", "last")


# --- forgetting -----------------------------------------------------------------------------------------------


class FakeDaemon:
    """The part of `Daemon` that forgetting a cluster uses."""

    def __init__(self, state: str = "offline") -> None:
        self.machine = SimpleNamespace(state=state)
        self.fed: list[Any] = []

    def feed(self, input: Any) -> None:
        self.fed.append(input)


def forget(local_node: LocalNode, cluster: str, daemon: FakeDaemon) -> Any:
    async def forget_nothing(_cluster_id: str) -> None:
        return None

    definer, enrolment = SimpleNamespace(forget=forget_nothing), LocalState(local_node, daemon)  # type: ignore[arg-type]
    handlers = TrustHandlers(RpcContext(local_node, daemon), definer, Undefiner(local_node, daemon), enrolment)  # type: ignore[arg-type]
    return asyncio.run(handlers.node_forget(Request("client-1", 2, Role.ADMIN), which=cluster))


DEFINED = {"standing": "defined", "definition_id": node(2).definition_id, "key": "", "revision": 3}


def test_an_operator_can_forget_an_unreachable_cluster(tmp_path: Path) -> None:
    bus = Bus(others={"127.1.0.1:7400": Refused("nobody there")})
    local_node, daemon = make_local_node(tmp_path, bus), FakeDaemon()
    store_definition(local_node)
    assert forget(local_node, "lab", daemon) == ForgottenCluster("lab", CLUSTER.id, proved=False)
    assert local_node.clusters.clusters == {}
    assert not (tmp_path / CLUSTER.id).exists()
    assert len(daemon.fed) == 1
    lines = [(item["what"], item["outcome"]) for item in local_node.audit_log.entries()]
    assert lines == [("local_erased", "done"), ("node_forget", "done")]
    assert local_node.audit_log.verify() == []


def test_a_cluster_that_still_lists_this_node_is_not_forgotten(tmp_path: Path) -> None:
    local_node, daemon = make_local_node(tmp_path, Bus(others={"127.1.0.1:7400": DEFINED})), FakeDaemon()
    store_definition(local_node)
    with pytest.raises(Refused, match="lists this node, according to"):
        forget(local_node, CLUSTER.id, daemon)
    assert local_node.store.node(CLUSTER.id) is not None
    assert [item["outcome"] for item in local_node.audit_log.entries()] == ["core.refused"]


@pytest.mark.parametrize("state", ["checking", "starting", "configuring", "online", "leaving"])
def test_a_node_that_is_online_forgets_nothing(tmp_path: Path, state: str) -> None:
    local_node, daemon = make_local_node(tmp_path), FakeDaemon(state)
    store_definition(local_node)
    with pytest.raises(NodeOnline):
        forget(local_node, "lab", daemon)
    assert local_node.store.node(CLUSTER.id) is not None


def test_an_ambiguous_cluster_name_needs_the_id(tmp_path: Path) -> None:
    local_node, daemon = (
        make_local_node(tmp_path, Bus(others={"127.1.0.1:7400": Refused("nobody there")})),
        FakeDaemon(),
    )
    store_definition(local_node, cluster=ClusterDefinition("lab", "a" * 32))
    store_definition(local_node, cluster=ClusterDefinition("lab", "b" * 32))
    with pytest.raises(Ambiguous, match="a" * 32):
        forget(local_node, "lab", daemon)
    with pytest.raises(NotFound):
        forget(local_node, "other", daemon)
    forget(local_node, "a" * 32, daemon)
    assert sorted(local_node.clusters.clusters) == ["b" * 32]


def test_a_cluster_with_a_damaged_file_can_be_forgotten(tmp_path: Path) -> None:
    local_node, daemon = make_local_node(tmp_path), FakeDaemon("failed")
    store_definition(local_node)
    path = local_node.layout.cluster(CLUSTER.id).node_file
    path.write_bytes(path.read_bytes()[:-3])
    path.with_name("node.json.spare").unlink()
    local_node.load()
    assert local_node.problem
    forget(local_node, "lab", daemon)
    assert local_node.clusters.clusters == {}
