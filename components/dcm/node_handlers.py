"""RPC methods that act on one node. Requests for another node (`number`) are forwarded; changes are audited."""

import asyncio
from contextlib import suppress

from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, verb
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.nodes import (
    BootStep,
    DefinedNode,
    MoveProgress,
    MoveSummary,
    NodeDetails,
    NodeState,
    NodeVerdict,
    UndefinedNode,
    Verdict,
)
from covey.errors import CoveyError, NotFound, Refused, WrongCluster
from msgspec.structs import asdict

from .definitions import normalize_endpoint
from .identity import join_check
from .join_token import parse_token
from .lifecycle.rpc_context import RpcContext
from .lifecycle.watcher import Watcher
from .membership.define_driver import DefineDriver
from .membership.define_validation import DefineRequest as Wanted
from .membership.define_validation import find_existing_definition
from .membership.undefine import Undefiner
from .move.driver import Mover
from .network.resolver import resolve_endpoint
from .node import lifecycle_events
from .node.cluster_queries import read_global
from .node.lifecycle_events import IDLE_STATES
from .node.state import new_id
from .settings import CONTROL_TIMEOUT_SECONDS
from .status.handlers import StatusHandlers


class NodeHandlers:
    """Reports on nodes, defines and moves them, and takes them online or offline."""

    def __init__(
        self,
        rpc: RpcContext,
        definer: DefineDriver,
        undefiner: Undefiner,
        watcher: Watcher,
        mover: Mover,
        status: StatusHandlers,
    ) -> None:
        self._rpc = rpc
        self._local_node = rpc.local_node
        self._daemon = rpc.daemon
        self._definer = definer
        self._undefiner = undefiner
        self._watcher = watcher
        self._mover = mover
        self._status = status

    # --- queries ----------------------------------------------------------------------------------------------

    @verb(Role.LOOK, read_only=True, routine="checks")
    async def node_show(self, *, number: int | None = None) -> NodeDetails:
        """Return one node: by default this one."""
        target = self._local_node.require_replica().node.number if number is None else number
        node = next((node for node in await self._status.node_ls() if node.number == target), None)
        if node is None:
            raise NotFound(f"no node has the number {target}", "`covey node ls` lists the nodes")
        if self._rpc.is_remote(target):
            return NodeDetails(**asdict(node))
        machine = self._daemon.machine
        return NodeDetails(
            **asdict(node),
            phase=machine.state,
            reason=machine.reason,
            code=machine.verdict.code if machine.verdict and machine.state == "failed" else "",
            waiting_for=machine.waiting_for if node.state == "pending online" else [],
        )

    @verb(Role.LOOK, read_only=True)
    async def node_verdict(self) -> NodeVerdict:
        """Return the last identity check result, with the remedy as `fix`. Read-only."""
        verdict = await self._last_verdict()
        return NodeVerdict(**asdict(verdict), fix=join_check.remedy_for(verdict))

    async def _last_verdict(self) -> Verdict:
        """Return the last identity check's result or, if there is none, what the local files alone show."""
        local_node = self._local_node
        # The local files are unusable, so there is nothing to compare.
        if local_node.problem:
            return Verdict(
                local_node.host.original_id, None, None, None, "wait", local_node.problem, local_node.problem_code
            )
        if last := await asyncio.to_thread(self._daemon.last_verdict):
            return last
        replica = local_node.replica
        local = join_check.stored_identity(replica.cluster.id, replica.node) if replica else None
        reason = local_node.host.original_id_problem or "not checked yet: this node has not joined since it started"
        return join_check.check_identity(local_node.host.original_id, local, None, global_known=False, failure=reason)

    @verb(Role.OPERATOR, read_only=True)
    async def node_boot_log(self, *, number: int | None = None) -> list[BootStep]:
        """Return the last boot of a node as a timeline."""
        if self._rpc.is_remote(number):
            return await call_dcm(self._local_node.bus, node=number, timeout=5.0).node_boot_log()
        timeline = self._local_node.boot_log.timeline(self._daemon.waiting())
        if reason := self._status.enrolment_wait_reason():
            waiting_for = reason.removeprefix("waiting for ")
            timeline.insert(0, BootStep(0, "dcm", "enrol in the cluster", None, None, "waiting", waiting_for))
        return timeline

    # --- changing nodes ---------------------------------------------------------------------------------------

    @verb(Role.ADMIN)
    async def node_define(
        self,
        request: Request,
        *,
        address: str,
        name: str | None = None,
        number: int | None = None,
        id: str | None = None,
        token: str | None = None,
        replace: bool = True,
        if_absent: bool = False,
    ) -> DefinedNode:
        """Define the node at an address, which then joins. Returns its definition, with warnings as `findings`.

        `token` comes from `covey node prepare` on that node and is required in mode curve. With `if_absent`, a node
        that is already defined at the address is returned with `created` false, and no token is needed.

        Without `replace`, raises IdentityClone with the detail `replaces` instead of erasing a node with the same id.
        """
        join_token = parse_token(token) if token else None
        endpoint = await resolve_endpoint(normalize_endpoint(address, self._local_node.port))
        define_request = Wanted(endpoint, number, name, id, join_token, may_replace=replace)
        if if_absent:
            self._rpc.require_online("define a node")
            config = await read_global(self._local_node.bus, self._local_node.cluster_id)
            if existing := find_existing_definition(define_request, config.node_table().nodes.values()):
                return DefinedNode(**asdict(existing), findings=(), created=False)
        details = {"address": endpoint, "name": name, "number": number, "token": join_token.id if join_token else None}
        async with self._rpc.audited(request, "node_define", **details):
            self._rpc.require_online("define a node")
            node, findings = await self._definer.define(define_request)
            await self._watcher.catch_up()
            with suppress(CoveyError):  # A node that is in another cluster stays there, and must not seem to be down.
                await self._status.other_clusters.renew_departure(node.number)
            return DefinedNode(**asdict(node), findings=findings, created=True)

    @verb(Role.ADMIN)
    async def node_undefine(self, request: Request, *, number: int) -> UndefinedNode:
        """Remove a node from the cluster, taking it offline gracefully first."""
        async with self._rpc.audited(request, "node_undefine", number=number):
            self._rpc.require_online("undefine a node")
            undefined = await self._undefiner.undefine(number)
            await self._watcher.catch_up()
            await self._undefiner.end_silences(undefined)
            return undefined

    @verb(Role.OPERATOR)
    async def node_online(self, request: Request, *, number: int | None = None) -> NodeState:
        """Bring a node online. Returns once the join has started."""
        async with self._rpc.audited(request, "node_online", number=number):
            async with self._rpc.cluster_lock:
                # An operator may have restored a corrupt file since this node failed.
                await self._rpc.reload_if_idle()
                if number is None or not self._rpc.is_remote(number):
                    self._require_same_cluster(request)
                    self._local_node.require_replica()
                    self._rpc.require_no_shutdown()
                    self._daemon.feed(lifecycle_events.OnlineRequested(self._local_node.is_server, new_id()))
                    return self._own_state()
            return await self._rpc.forward(number, lambda dcm: dcm.node_online())

    @verb(Role.OPERATOR)
    async def node_offline(
        self, request: Request, *, number: int | None = None, wait: bool = False, operator: bool = True
    ) -> NodeState:
        """Take a node offline, persistently across restarts. With `wait`, return only once it is offline."""
        async with self._rpc.audited(request, "node_offline", number=number):
            if number is not None and self._rpc.is_remote(number):
                return await self._rpc.forward(
                    number, lambda dcm: dcm.node_offline(wait=wait, operator=operator), waits_for_stop=wait
                )
            self._require_same_cluster(request)
            self._local_node.require_replica()
            # A request without `operator` comes from another node that is undefining this one.
            if not operator:
                self._undefiner.check_not_mutual(request.node)
            self._mover.abandon()
            try:
                # Respond only after the flag is durable.
                if operator:
                    await self._local_node.persist_offline(True)
            except OSError as error:
                message = f"this node is going offline, but will rejoin at its next start: {error.strerror or error}"
                raise CoveyError(
                    message, f"free disk space in {self._local_node.layout.state_dir} and try again"
                ) from error
            finally:
                self._daemon.feed(lifecycle_events.OfflineRequested(f"requested by {request.source}", operator))
            if wait:
                await self._daemon.wait_for_state(IDLE_STATES)
            return self._own_state()

    @verb(Role.ADMIN)
    async def node_move(
        self, request: Request, *, to: str, force: bool = False, wait: bool = True, number: int | None = None
    ) -> MoveSummary:
        """Move a node to another of its clusters. Returns once it is online there.

        Without `wait`, or for another node, returns once the move has started. `force` allows the source cluster to
        lose its quorum.
        """
        async with self._rpc.audited(request, "node_move", number=number, to=to, force=force or None) as record:
            if self._rpc.is_remote(number):
                dcm = call_dcm(self._local_node.bus, node=number, timeout=CONTROL_TIMEOUT_SECONDS)
                return await dcm.node_move(to=to, force=force, wait=False)
            self._require_same_cluster(request)
            async with self._rpc.cluster_lock:
                cluster_id, name = self._rpc.find_cluster(to)
            record["cluster"] = cluster_id
            if cluster_id == self._local_node.clusters.target == self._local_node.clusters.current:
                raise Refused(f"this node is already in {name}", "nothing was done")
            return await self._mover.move_to(cluster_id, force, wait)

    @verb(Role.LOOK, read_only=True)
    def node_moving(self) -> MoveProgress:
        """Return this daemon's current or last move."""
        return self._mover.progress()

    # --- helpers ----------------------------------------------------------------------------------------------

    def _own_state(self) -> NodeState:
        node, machine = self._local_node.require_replica().node, self._daemon.machine
        return NodeState(node.number, node.name, machine.state, machine.reason)

    def _require_same_cluster(self, request: Request) -> None:
        """Refuse a request from a cluster that this node has left, where its number may mean another node."""
        replica = self._local_node.replica
        if request.cluster and replica is not None and request.cluster != replica.cluster.id:
            raise WrongCluster(
                f"this node is in the cluster {replica.cluster.id}, the request is for {request.cluster}"
            )
