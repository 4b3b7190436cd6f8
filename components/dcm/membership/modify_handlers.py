"""RPC methods that change a node's name, addresses or port, or a cluster's name.

Each is one compare-and-set in the registry. Nodes pick it up through their watch or at their next join.
"""

from typing import Any

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.calls.fan_out import call_each
from covey.bus.rpc.services.service import Request, verb
from covey.components.dcm.compare_and_swap import modify_definition
from covey.components.dcm.definitions import ClusterDefinition, NodeDefinition, check_name, check_name_not_id
from covey.components.dcm.endpoints import join_endpoint
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.lifecycle.watcher import Watcher
from covey.components.dcm.network.validation import parse_node_address
from covey.components.dcm.node.cluster_queries import GlobalConfig, read_global, read_value
from covey.components.dcm.node.name_uses import find_name_uses
from covey.components.dcm.node_transactions import Transaction, modify
from covey.components.dcm.settings import PEER_TIMEOUT_SECONDS
from covey.components.interfaces.dcm import call_dcm
from covey.errors import AlreadyDefined, NotFound, Refused, UsageError

CLUSTER_DEFINITION_KEY = "/cluster/definition"

MAX_ENDPOINTS = 8
"""Maximum endpoints that `renew` tries."""


class ModifyHandlers:
    """Modifies node and cluster definitions."""

    def __init__(self, rpc: RpcContext, watcher: Watcher) -> None:
        self._rpc = rpc
        self._local_node = rpc.local_node
        self._daemon = rpc.daemon
        self._watcher = watcher

    @verb(Role.ADMIN)
    async def node_modify(
        self,
        request: Request,
        *,
        number: int,
        name: str | None = None,
        addresses: list[str] | None = None,
        port: int | None = None,
        force: bool = False,
    ) -> NodeDefinition:
        """Change a node's name, `addresses` (ADDRESS/PREFIX) or `port`, and return its definition.

        This tells other nodes where to connect. The node's own YAML sets where it listens.
        Without `force`, a new name is refused while a service or a setting refers to the node by its current one.
        """
        arguments: dict[str, Any] = {"name": name, "addresses": addresses, "port": port}
        changes = {key: value for key, value in arguments.items() if value is not None}
        async with self._rpc.audited(request, "node_modify", number=number, **changes):
            if not changes:
                raise UsageError("no change was specified", "name, addresses, port")
            if name is not None:
                check_name(name)
            if addresses is not None:
                changes["addresses"] = _parse_addresses(addresses)
            if port is not None and not 0 < port < 65535:
                raise UsageError(f"invalid node port {port}", "use 1 to 65534; the next port is the join port")
            self._rpc.require_online("change a definition")
            if name is not None and not force:
                await self._require_unused_name(number, name)
            node = await self._modify_node(number, changes)
            await self._watcher.catch_up()
            if not changes.keys().isdisjoint(("addresses", "port")):
                await self._announce_new_address(number)
            return node

    async def _require_unused_name(self, number: int, new_name: str) -> None:
        node = self._local_node.require_replica().nodes.nodes.get(number)
        if node is None or node.name == new_name:
            return
        if uses := await find_name_uses(self._local_node.bus, node.name):
            raise Refused(
                f"{node.name} cannot be renamed safely: {'; '.join(uses)}",
                "move its services, end its standby and remove it from `nodes` and `per_node` until it is renamed; "
                "--force renames it now, which stops its services and leaves those lists outdated",
            )

    async def _announce_new_address(self, moved: int) -> None:
        """Have the nodes that this change may cut off from the registry fetch the configuration from this node.

        That is the node that moved or, if it is a registry server, every other node.
        """
        replica = self._local_node.require_replica()
        others = ({*replica.nodes.nodes} if moved in replica.servers.all else {moved}) - {replica.node.number}
        bus, endpoints = self._local_node.bus, self._local_node.host.endpoints()
        # An unreachable node gets the change at its next join.
        await call_each(
            others, lambda node: call_dcm(bus, node=node, timeout=PEER_TIMEOUT_SECONDS).renew(endpoints=endpoints)
        )

    @verb(Role.COMPONENT)
    async def renew(self, request: Request, *, endpoints: list[str]) -> None:
        """Fetch the configuration from the calling node at `endpoints`, in case the registry is unreachable."""
        node = self._local_node.require_replica().nodes.nodes.get(request.node)
        if node is not None:
            targets = [join_endpoint(endpoint, node.key) for endpoint in endpoints[:MAX_ENDPOINTS]]
            await self._daemon.fetch_config_from(targets)

    async def _modify_node(self, number: int, changes: dict[str, Any]) -> NodeDefinition:
        local_node = self._local_node

        async def plan() -> tuple[Transaction | None, NodeDefinition]:
            return plan_modification(await read_global(local_node.bus, local_node.cluster_id), number, changes)

        subject = f"the definition of node {local_node.require_replica().name_of(number)}"
        return await modify_definition(local_node, plan, subject)

    @verb(Role.ADMIN)
    async def cluster_modify(self, request: Request, *, name: str) -> ClusterDefinition:
        """Rename the cluster, keeping its id."""
        async with self._rpc.audited(request, "cluster_modify", name=name):
            check_name_not_id(name, "cluster name")
            self._rpc.require_online("rename the cluster")
            cluster = self._local_node.require_replica().cluster

            async def plan() -> tuple[Transaction | None, None]:
                value, revision = await read_value(self._local_node.bus, CLUSTER_DEFINITION_KEY, cluster.id)
                compare = [{"key": CLUSTER_DEFINITION_KEY, "mod_revision": revision}]
                then = [{"op": "put", "key": CLUSTER_DEFINITION_KEY, "value": {**value, "name": name}}]
                unchanged = value["name"] == name
                return None if unchanged else {"compare": compare, "then": then}, None

            await modify_definition(self._local_node, plan, "the cluster's definition")
            await self._watcher.catch_up()
            return ClusterDefinition(name, cluster.id)


def plan_modification(
    config: GlobalConfig, number: int, changes: dict[str, Any]
) -> tuple[Transaction | None, NodeDefinition]:
    """Return the transaction for a change (None if there is nothing to do) and the new definition."""
    entry = config.entry(number)
    if entry is None:
        raise NotFound(f"no node has the number {number}", "`covey node ls` lists the nodes")
    updated = msgspec.structs.replace(entry.definition, **changes)
    others = [other_entry.definition for other_entry in config.entries if other_entry.definition.number != number]
    for other in others:
        if other.name == updated.name:
            raise AlreadyDefined(f"node {other.number} is named {updated.name!r}", "choose another name")
        if shared := sorted(set(other.hosts()) & set(updated.hosts())):
            raise AlreadyDefined(f"{shared[0]} is an address of node {other.name}", "choose another address")
    return None if updated == entry.definition else modify(entry, **changes), updated


def _parse_addresses(addresses: list[str]) -> tuple[str, ...]:
    """Validate and normalize a node's addresses. Raises UsageError."""
    if not addresses:
        raise UsageError("a node needs at least one address", "use ADDRESS/PREFIX")
    return tuple(parse_node_address(text) for text in addresses)
