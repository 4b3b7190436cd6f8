"""RPC methods for what a node leaves behind: they tell what an undefine would leave, or give it to another host."""

from covey.bus.messages import Role
from covey.bus.polling import Poll
from covey.bus.rpc.services.service import Request, verb
from covey.components.dcm.definitions import NodeDefinition, normalize_endpoint, require_node
from covey.components.dcm.join_token import parse_token
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.lifecycle.watcher import Watcher
from covey.components.dcm.network.resolver import resolve_endpoint
from covey.components.dcm.node.cluster_queries import online_members, read_global
from covey.components.dcm.node.defined_name import describe_name_transfer, is_namesake
from covey.components.dcm.node.name_uses import FailoverUses, index_settings, read_settings, read_settings_by_name
from covey.components.dcm.settings import ENROL_REFUSED_BACKOFF_SECONDS, SERVER_CHANGE_TIMEOUT_SECONDS
from covey.components.interfaces.nodes import NodeUses, ReplacedNode
from covey.components.interfaces.registry import call_registry
from covey.components.sections.node_names import list_mentions
from covey.config.hints.suggestions import format_some
from covey.errors import Ambiguous, CoveyError, NotFound, Refused, Timeout

from . import replacement
from .define_driver import DefineDriver
from .define_validation import DefineRequest
from .replacement import Successor

POLL_SECONDS = 0.25

APPLICATION_WAIT_SECONDS = 2 * ENROL_REFUSED_BACKOFF_SECONDS
"""How long `node_replace` waits for a first application, since the new host may have only just started."""


class RemovalHandlers:
    """Reports the uses of a node, and replaces a dead one. `replacement.py` explains the steps."""

    def __init__(self, rpc: RpcContext, definer: DefineDriver, watcher: Watcher) -> None:
        self._rpc = rpc
        self._local_node = rpc.local_node
        self._bus = rpc.local_node.bus
        self._definer = definer
        self._watcher = watcher

    @verb(Role.OPERATOR, read_only=True)
    async def node_uses(self, *, number: int) -> NodeUses:
        """Return what an undefine of a node would leave behind. Nothing is changed."""
        self._rpc.require_online("check the uses of a node")
        name = require_node(self._local_node.nodes, number).name
        failover = await FailoverUses.read(self._bus, name)
        hazards = _describe_abandoned_services(failover, is_online=number in await online_members(self._bus))
        warnings = []
        try:
            if fields := (await read_settings_by_name(self._bus)).get(name):
                warnings.append(f"{name} stays in {format_some(fields)}, and a later node of that name gets its part")
        except CoveyError as error:
            warnings.append(f"it is unknown whether settings name {name}: {error.message}")
        if failover.copies:
            warnings.append(f"the copy of {format_some(failover.copies)} stays on {name}, and may keep running")
        if failover.is_in_standby:
            warnings.append(f"a later node named {name} is in standby, until `covey failover unstandby {name}`")
        return NodeUses(hazards, warnings)

    @verb(Role.ADMIN)
    async def node_replace(
        self, request: Request, *, number: int, address: str | None = None, token: str | None = None
    ) -> ReplacedNode:
        """Give a dead node's name and number to the host that is waiting for them. Returns the new definition.

        `address` chooses among several such hosts. A host that does not enrol needs it, and in mode curve a `token`.
        Refused while a failover service may be active on the dead node.
        """
        endpoint = await resolve_endpoint(normalize_endpoint(address, self._local_node.port)) if address else None
        async with self._rpc.audited(request, "node_replace", number=number, address=endpoint):
            self._rpc.require_online("replace a node")
            config = await read_global(self._bus, self._local_node.cluster_id)
            old = require_node(config.node_table().nodes, number)
            await replacement.require_replaceable(self._bus, old)
            settings = await read_settings(self._bus)
            successor = None if token else await self._find_successor(old, endpoint)
            if successor is not None:
                node = await self._grant(old, successor)
            elif endpoint is not None:
                node = await self._define(old, endpoint, token)
            else:
                hint = "start covey on the new host; if that has no `cluster:` section, give its address and a token"
                for other in config.node_table().nodes.values():
                    if is_namesake(other, old.name):
                        hint = describe_name_transfer(other, old.name)
                raise NotFound(f"no host is waiting to replace {old.name}", hint)
            await self._watcher.catch_up()
            devices = [each.entry for each in list_mentions(settings.get("fencing", {})) if each.node == old.name]
            fields = index_settings(settings).get(old.name, [])
            return ReplacedNode(node, old, fields, devices, was_server=number in config.servers.all)

    async def _find_successor(self, old: NodeDefinition, endpoint: str | None) -> Successor | None:
        """Return the host that is waiting for a node, at `endpoint` if that is given. Raises Ambiguous."""
        async for _ in Poll(POLL_SECONDS, timeout=APPLICATION_WAIT_SECONDS):
            waiting = await replacement.read_successors(self._bus, replacement.WAITING_PREFIX)
            found = [each for each in waiting if each.predecessor == old.definition_id]
            found = [each for each in found if endpoint is None or endpoint in each.endpoints]
            if len(found) > 1:
                hosts = ", ".join(map(str, found))
                raise Ambiguous(f"several hosts are waiting to replace {old.name}: {hosts}", "add its address")
            if found or endpoint:
                break
        return next(iter(found), None)

    async def _grant(self, old: NodeDefinition, successor: Successor) -> NodeDefinition:
        """Store the grant, and wait until some member has admitted the successor."""
        await replacement.record_grant(self._bus, successor)
        async for _ in Poll(POLL_SECONDS, timeout=replacement.GRANT_TTL_SECONDS):
            entry = (await read_global(self._bus, self._local_node.cluster_id)).entry(old.number)
            if entry is None:
                raise Refused(f"{old.name} was undefined meanwhile", "see `covey node ls`")
            if entry.definition.definition_id != old.definition_id:
                return entry.definition
        message = f"{successor} has not taken the place of {old.name}"
        raise Timeout(message, "`covey cluster status` on that host says why; then run this command again")

    async def _define(self, old: NodeDefinition, endpoint: str, token: str | None) -> NodeDefinition:
        """Define a host in a node's place. A registry server is removed only once the define has checked the host."""
        join_token = parse_token(token) if token else None
        request = DefineRequest(
            endpoint, old.number, old.name, token=join_token, replaces=old.definition_id, is_replacement=True
        )
        try:
            node, _ = await self._definer.define(request)
        except Refused as error:
            if error.details.get("server") != old.number:
                raise
            await call_registry(self._bus, timeout=SERVER_CHANGE_TIMEOUT_SECONDS).undefine_server(server=old.number)
            node, _ = await self._definer.define(request)
        return node


def _describe_abandoned_services(failover: FailoverUses, *, is_online: bool) -> list[str]:
    """An online node stops its services as it leaves, unless they are paused or blocked."""
    node, hazards = failover.node, []
    for service in failover.unconfirmed:
        state = failover.states[service]
        if state.blocked:
            hazards.append(f"the stop of {service} has failed on {node}, so it may run on outside the cluster")
        elif state.paused:
            hazards.append(f"the paused service {service} would run on outside the cluster, on {node}")
        elif not is_online:
            hazards.append(f"{node} has not confirmed the stop of {service}")
    return hazards
