"""RPC methods for join tokens, the join port and forgetting a cluster.

A join port caller has the lowest role and is limited to `JOIN_TOPICS`. Its key always comes from the broker's
authentication, never from a message.
"""

import asyncio
import logging
from typing import Protocol

from covey.bus.messages import Role
from covey.bus.rpc.calls.fan_out import call_each, without_errors
from covey.bus.rpc.services.service import Request, verb
from covey.bus.text.timestamps import format_time
from covey.components.dcm.definitions import NodeDefinition
from covey.components.dcm.endpoints import other_join_endpoints
from covey.components.dcm.lifecycle.rpc_context import RpcContext, resolve_cluster
from covey.components.dcm.node.cluster_queries import query_definition_status
from covey.components.dcm.node.lifecycle_events import IDLE_STATES
from covey.components.dcm.settings import PEER_TIMEOUT_SECONDS, TOKEN_LIFETIME_SECONDS
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.nodes import (
    CancelledTokens,
    DefinitionStatus,
    Erasure,
    ForgottenCluster,
    HostClaim,
    PreparedNode,
    TokenList,
)
from covey.errors import CoveyError, Denied, NodeOnline, Refused

from .define_driver import DefineDriver
from .excluded_hosts import StrandedHost, StrandedHostRecorder
from .token_issuer import TokenIssuer
from .undefine import Undefiner

log = logging.getLogger(__name__)


class EnrolmentRecords(Protocol):
    """The clusters that enrolment remembers, even if this node is not defined to them."""

    def recorded_clusters(self) -> dict[str, str]:
        """Return their names by id."""

    async def forget(self, cluster_id: str) -> None:
        """Remove the record of a cluster."""


class TrustHandlers:
    """Manages join tokens, answers on the join port and forgets lost clusters."""

    def __init__(
        self, rpc: RpcContext, definer: DefineDriver, undefiner: Undefiner, enrolment: EnrolmentRecords
    ) -> None:
        self._rpc = rpc
        self._local_node = rpc.local_node
        self._daemon = rpc.daemon
        self._definer = definer
        self._undefiner = undefiner
        self._enrolment = enrolment
        self._tokens = TokenIssuer(rpc.local_node)
        self._stranded_hosts = StrandedHostRecorder(rpc.local_node)

    # --- for other DCMs ---------------------------------------------------------------------------------------

    @verb(Role.LOOK, anywhere=True)
    async def join_message(self, request: Request, *, body: bytes) -> bytes:
        """Handle a define message on the join port. The caller must prove a join token."""
        # Only the join port authenticates a caller's key, so a request without one came another way.
        key = request.key
        if not key:
            raise Denied("define messages are accepted only on the join port", "use `covey node define`")
        return await self._definer.handle_message(body, key)

    @verb(Role.COMPONENT, anywhere=True)
    async def define_message(self, *, body: bytes) -> bytes:
        """Handle a define message from another DCM in mode open."""
        if self._local_node.curve:
            raise Denied("this node is in mode curve: define it through its join port with a join token")
        return await self._definer.handle_message(body, "")

    @verb(Role.LOOK, anywhere=True)
    async def verdict(
        self, request: Request, *, cluster_id: str, definition_id: str, claim: HostClaim | None = None
    ) -> DefinitionStatus:
        """Return the status of the calling node's own definition. If that is unknown, record the node for `doctor`."""
        key = request.key
        try:
            status = await self._definer.resolver.definition_status(cluster_id, definition_id, key)
        except Denied:
            await self._definer.audit_rejection("not_yours", key)
            raise
        is_stranded = status.state == "unknown" and cluster_id == self._local_node.cluster_id
        is_on_join_port = bool(key) and request.node == 0
        is_from_node = is_on_join_port or request.role >= Role.COMPONENT  # A user's call must write nothing.
        if is_stranded and is_from_node and claim is not None:
            await self._stranded_hosts.record_claim(StrandedHost(key, claim))
        return status

    @verb(Role.LOOK, anywhere=True)
    async def definition_gone(self, request: Request, *, cluster_id: str) -> Erasure:
        """Notify this node that it was undefined. It erases its data only after the cluster confirms."""
        await self._rpc.require_peer(request, cluster_id)
        return Erasure(await self._undefiner.erase_if_undefined(cluster_id))

    # --- join tokens ------------------------------------------------------------------------------------------

    @verb(Role.ADMIN)
    async def node_prepare(self, request: Request, *, ttl: float = TOKEN_LIFETIME_SECONDS[1]) -> PreparedNode:
        """Issue a single-use join token, valid for `ttl` seconds, and return it with its id and expiry."""
        async with self._rpc.audited(request, "node_prepare", ttl=ttl) as record:
            token = await self._tokens.issue(ttl)
            record["token"] = token.id
        name, endpoints = self._local_node.name, self._local_node.host.endpoints()
        return PreparedNode(token.text(), token.id, format_time(token.expires, "seconds"), token.key, name, endpoints)

    @verb(Role.ADMIN, read_only=True)
    async def node_tokens(self) -> TokenList:
        """Return this node's join tokens, without secrets, and the rejection counts by reason."""
        return TokenList(self._tokens.describe_all(), dict(sorted(self._definer.counters.items())))

    @verb(Role.ADMIN)
    async def node_tokens_cancel(self, request: Request) -> CancelledTokens:
        """Cancel this node's unused join tokens and return their ids."""
        async with self._rpc.audited(request, "node_tokens_cancel") as record:
            cancelled = await self._tokens.cancel()
            record["tokens"] = cancelled
        return CancelledTokens(cancelled)

    # --- forgetting a cluster ---------------------------------------------------------------------------------

    @verb(Role.ADMIN)
    async def node_forget(self, request: Request, *, which: str) -> ForgottenCluster:
        """Erase this node's data for a cluster that no longer exists. `which` is its name or id."""
        async with self._rpc.audited(request, "node_forget", cluster=which) as record, self._rpc.exclusive():
            cluster_id, name = self._resolve_cluster(which)
            record["cluster"] = cluster_id
            current = self._local_node.clusters.current == cluster_id
            if current and self._daemon.machine.state not in IDLE_STATES:
                state = self._daemon.machine.state
                raise NodeOnline(f"this node is {state} in {name}", "`covey node offline` first")
            status = await self._query_status(cluster_id)
            if status is not None and status.state == "defined":
                hint = "to leave it, run `covey node undefine` on one of its nodes"
                raise Refused(
                    f"cannot forget {name}: it still exists and lists this node, according to {status.reported_by}",
                    f"to rejoin it, run `covey node online` here; {hint}" if current else hint,
                )
            if status is None and (endpoint := await self._find_online_peer(cluster_id)):
                raise Refused(
                    f"cannot forget {name}: {endpoint} is online in it, and no registry server can confirm that this "
                    "node was undefined",
                    f"restart the registry servers of {name}, or take its nodes offline to abandon it",
                )
            await self._definer.forget(cluster_id)
            proof = status if status is not None and status.state == "gone" else None
            await self._undefiner.erase(cluster_id, proof, "requested by an operator")
            await self._enrolment.forget(cluster_id)
            return ForgottenCluster(name, cluster_id, proved=proof is not None)

    def _resolve_cluster(self, name_or_id: str) -> tuple[str, str]:
        """Return the id and name of a defined, pending or recorded cluster."""
        clusters = self._local_node.clusters
        known = {pending.cluster.id: pending.cluster.name for pending in clusters.pending.values()}
        known = self._enrolment.recorded_clusters() | known
        return resolve_cluster(name_or_id, known | clusters.names())

    async def _query_status(self, cluster_id: str) -> DefinitionStatus | None:
        """Query all nodes of a cluster at once. Return None if none responds or their addresses are unknown."""
        node, targets = await self._load_peers(cluster_id)
        if node is None:
            return None
        statuses = await asyncio.gather(
            *(query_definition_status(self._local_node.bus, [target], cluster_id, node) for target in targets)
        )
        by_state = {status.state: status for status in statuses if status is not None}
        # One node that still lists this definition outweighs the others, because erasing cannot be undone.
        return by_state.get("defined") or by_state.get("gone") or by_state.get("unknown")

    async def _find_online_peer(self, cluster_id: str) -> str:
        """Return the endpoint of another node that reports being online in the cluster, or ""."""

        async def probe(target: str) -> str:
            dcm = call_dcm(self._local_node.bus, node=target, timeout=PEER_TIMEOUT_SECONDS)
            response = await dcm.whereabouts(cluster_id=cluster_id)
            # A target has the form HOST:PORT#KEY, and the public key would only clutter the message.
            return target.partition("#")[0] if (response.cluster_id, response.state) == (cluster_id, "online") else ""

        _, targets = await self._load_peers(cluster_id)
        return next(filter(None, without_errors(await call_each(targets, probe)).values()), "")

    async def _load_peers(self, cluster_id: str) -> tuple[NodeDefinition | None, list[str]]:
        """Return this node's definition in a cluster and the others' join endpoints, or (None, []) if unreadable."""
        store = self._local_node.store
        try:
            node = await asyncio.to_thread(store.node, cluster_id)
            if node is None:
                return None, []
            servers, table = await asyncio.gather(
                asyncio.to_thread(store.servers, cluster_id), asyncio.to_thread(store.nodes, cluster_id)
            )
        except CoveyError as error:
            log.info("%s: cannot read the list of nodes: %s", cluster_id, error)
            return None, []
        return node, other_join_endpoints(node, servers, table)
