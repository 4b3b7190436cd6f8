"""RPC methods that act on one node. Requests for another node (`number`) are forwarded; changes are audited."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec

from ....bus.messages import Role
from ....bus.rpc.service import Request, verb
from ....errors import CoveyError, NotFound, Refused, WrongCluster
from ..definitions import split_endpoint
from ..identity import join_check
from ..lifecycle.watcher import Watcher
from ..membership.define_driver import Definer
from ..membership.define_validation import Request as Wanted
from ..membership.define_validation import already_defined
from ..membership.undefine import IDLE, Undefiner
from ..model.join_token import parse
from ..move.driver import Mover
from ..node import lifecycle_events
from ..node.cluster_queries import read_global
from ..node.state import new_id
from ..node.status import cluster_status
from ..settings import CONTROL_TIME, STATUS_TIME
from .context import RpcContext


class NodeHandlers:
    """Reports on nodes, defines and moves them, and takes them online or offline."""

    def __init__(self, rpc: RpcContext, definer: Definer, undefiner: Undefiner, watcher: Watcher, mover: Mover) -> None:
        self._rpc = rpc
        self._home = rpc.home
        self._daemon = rpc.daemon
        self._definer = definer
        self._undefiner = undefiner
        self._watcher = watcher
        self._mover = mover

    # --- looking ----------------------------------------------------------------------------------------------

    @verb()
    async def cluster_status(self) -> dict[str, Any]:
        """Return the cluster as this node sees it."""
        liveness, registry = await asyncio.gather(self._ask("liveness"), self._ask("registry"))
        machine = self._daemon.machine
        reason = self._enrolment_wait() or machine.reason
        status = cluster_status(self._home.replica, liveness, registry, machine.state, reason, self._home.boot_id)
        return status | {"enrolling": bool(self._enrolment_wait())}

    @verb()
    async def node_ls(self) -> list[dict[str, Any]]:
        """Return the nodes of the cluster with their states."""
        found: list[dict[str, Any]] = (await self.cluster_status())["nodes"]
        return found

    @verb()
    async def node_show(self, *, number: int | None = None) -> dict[str, Any]:
        """Return one node: by default this one."""
        wanted = self._home.here().node.number if number is None else number
        for node in await self.node_ls():
            if node["number"] == wanted:
                if wanted == self._home.here().node.number:
                    machine = self._daemon.machine
                    return node | {
                        "phase": machine.state,
                        "reason": machine.reason,
                        "code": machine.verdict.code if machine.verdict and machine.state == "failed" else "",
                        "waiting_for": machine.waiting_for if node["state"] == "pending online" else [],
                    }
                return node
        raise NotFound(f"no node has the number {wanted}", "`covey node ls` lists the nodes")

    @verb()
    async def node_verdict(self) -> dict[str, Any]:
        """Return the last identity check result, with the remedy as `fix`. Read-only."""
        found = await self._verdict()
        return {**msgspec.to_builtins(found), "fix": join_check.fix(found)}

    async def _verdict(self) -> join_check.Verdict:
        home = self._home
        if home.problem:  # nothing of the local files is used, so nothing can be compared
            return join_check.Verdict(home.original, None, None, None, "wait", home.problem, home.problem_code)
        if last := await asyncio.to_thread(self._daemon.last_verdict):
            return last
        local = join_check.copy_of(home.replica.cluster.id, home.replica.node) if home.replica else None
        why = home.original_problem or "not checked yet: this node has not joined since it started"
        return join_check.judge(home.original, local, None, known=False, why=why)

    @verb()
    async def node_boot_log(self, *, number: int | None = None) -> list[dict[str, Any]]:
        """Return the last boot of a node as a timeline."""
        if self._rpc.is_remote(number):
            return list(await self._home.bus.call("dcm", "node_boot_log", node=number, timeout=5.0))
        timeline = self._home.boot_log.timeline(self._daemon.waiting())
        if reason := self._enrolment_wait():
            step = {"step": 0, "component": "dcm", "event": "enrol in the cluster", "at": None, "ms": None}
            timeline.insert(0, step | {"how": "waiting", "waiting_for": reason.removeprefix("waiting for ")})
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
    ) -> dict[str, Any]:
        """Define the node at an address, which then joins. Returns its definition, with warnings as `findings`.

        `token` comes from `covey node prepare` on that node and is required in mode curve. With `if_absent`, a node
        that is already defined at the address is returned with `created` false, and no token is needed.

        Without `replace`, raises IdentityClone with the detail `replaces` instead of erasing a node with the same id.
        """
        given = parse(token) if token else None
        where = await _numeric(split_endpoint(address, self._home.port))
        wanted = Wanted(where, number, name, id, given, may_replace=replace)
        if if_absent:
            self._rpc.require_online("define a node")
            known = await read_global(self._home.bus, self._home.here().cluster.id)
            if present := already_defined(wanted, known.table().nodes.values()):
                return {**msgspec.to_builtins(present), "findings": [], "created": False}
        about = {"address": where, "name": name, "number": number, "token": given.id if given else None}
        async with self._rpc.audited(request, "node_define", **about):
            self._rpc.require_online("define a node")
            node, findings = await self._definer.define(wanted)
            await self._watcher.seen()
            found: dict[str, Any] = msgspec.to_builtins(node)
            return found | {"findings": msgspec.to_builtins(findings), "created": True}

    @verb(Role.ADMIN)
    async def node_undefine(self, request: Request, *, number: int) -> dict[str, Any]:
        """Remove a node from the cluster, taking it offline gracefully first."""
        async with self._rpc.audited(request, "node_undefine", number=number):
            self._rpc.require_online("undefine a node")
            undefined = await self._undefiner.undefine(number)
            await self._watcher.seen()
            return undefined

    @verb(Role.OPERATOR)
    async def node_online(self, request: Request, *, number: int | None = None) -> dict[str, Any]:
        """Bring a node online. Returns once the join has started."""
        async with self._rpc.audited(request, "node_online", number=number):
            async with self._rpc.cluster_lock:
                await self._rpc.reload_if_idle()
                if number is None or not self._rpc.is_remote(number):
                    self._same_cluster(request)
                    self._home.here()
                    self._daemon.feed(lifecycle_events.OnlineAsked(self._home.server, new_id()))
                    return self._own_state()
            return await self._rpc.forward("node_online", number)

    @verb(Role.OPERATOR)
    async def node_offline(
        self, request: Request, *, number: int | None = None, wait: bool = False, operator: bool = True
    ) -> dict[str, Any]:
        """Take a node offline, persistently across restarts. With `wait`, return only once it is offline."""
        async with self._rpc.audited(request, "node_offline", number=number):
            if number is not None and self._rpc.is_remote(number):
                return await self._rpc.forward("node_offline", number, wait=wait, operator=operator)
            self._same_cluster(request)
            self._home.here()
            if not operator:
                self._undefiner.check_not_mutual(request.node)
            self._mover.hold()
            try:
                if operator:  # not answered before it is on the disk
                    await self._home.keep_offline(True)
            except OSError as why:
                unkept = f"this node is going offline, but will rejoin at its next start: {why.strerror or why}"
                raise CoveyError(unkept, f"free disk space in {self._home.layout.state_dir} and try again") from why
            finally:
                self._daemon.feed(lifecycle_events.OfflineAsked(f"requested by {request.source}", operator))
            if wait:
                await self._daemon.settled(IDLE)
            return self._own_state()

    @verb(Role.ADMIN)
    async def node_move(
        self, request: Request, *, to: str, force: bool = False, wait: bool = True, number: int | None = None
    ) -> dict[str, Any]:
        """Move a node to another of its clusters. Returns `{from, to, ms, steps}` once it is online there.

        Without `wait`, or for another node, returns once the move has started. `force` allows the source cluster to
        lose its quorum.
        """
        async with self._rpc.audited(request, "node_move", number=number, to=to, force=force or None) as noted:
            if self._rpc.is_remote(number):
                asked: dict[str, Any] = {"to": to, "force": force, "wait": False}
                return dict(await self._home.bus.call("dcm", "node_move", node=number, timeout=CONTROL_TIME, **asked))
            self._same_cluster(request)
            async with self._rpc.cluster_lock:
                cluster_id, name = self._rpc.find_cluster(to)
            noted["cluster"] = cluster_id
            if cluster_id == self._home.clusters.target == self._home.clusters.current:
                raise Refused(f"this node is already in {name}", "nothing was done")
            return await self._mover.take_to(cluster_id, force, wait)

    @verb()
    def node_moving(self) -> dict[str, Any]:
        """Return this daemon's current or last move as `{state, from, to, ms, steps, error}`."""
        return self._mover.progress()

    # --- helpers ----------------------------------------------------------------------------------------------

    def _enrolment_wait(self) -> str:
        return self._rpc.waiting_for if self._daemon.machine.state == "undefined" else ""

    async def _ask(self, service: str) -> dict[str, Any] | None:
        if self._daemon.machine.state in (*IDLE, "new"):
            return None
        try:
            return dict(await self._home.bus.call(service, "status", timeout=STATUS_TIME))
        except CoveyError:
            return None

    def _own_state(self) -> dict[str, Any]:
        here = self._home.here()
        state = self._daemon.machine.state
        return {
            "number": here.node.number,
            "name": here.node.name,
            "state": state,
            "reason": self._daemon.machine.reason,
        }

    def _same_cluster(self, request: Request) -> None:
        replica = self._home.replica
        if request.cluster and replica is not None and request.cluster != replica.cluster.id:
            raise WrongCluster(
                f"this node is in the cluster {replica.cluster.id}, the request is for {request.cluster}"
            )


async def _numeric(endpoint: str) -> str:
    """Return an endpoint with its host as an address: links are made to addresses."""
    host, _, port = endpoint.rpartition(":")
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host.strip("[]"), int(port))
    except (OSError, UnicodeError) as why:  # the latter: no name that the domain name system could hold
        raise NotFound(f"cannot resolve the host {host!r}: {why}", "give the node's address instead") from why
    address = str(found[0][4][0])
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
