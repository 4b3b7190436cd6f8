"""Carries out the moves of this node, times their steps and reports the outcome. See `procedure.py`."""

import asyncio
import logging

import msgspec
from covey.bus.rpc.driver import settle
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.components.dcm.definitions import Clusters
from covey.components.dcm.endpoints import other_join_endpoints
from covey.components.dcm.lifecycle.driver import JOINED_STATES, Daemon
from covey.components.dcm.node import lifecycle_events
from covey.components.dcm.node.cluster_queries import query_definition_status
from covey.components.dcm.node.crash_points import reach_step
from covey.components.dcm.node.lifecycle_events import IDLE_STATES
from covey.components.dcm.node.state import LocalNode, new_id
from covey.components.dcm.settings import STATUS_TIMEOUT_SECONDS
from covey.components.interfaces.nodes import DefinitionStatus, ErrorSummary, MoveProgress, MoveStep, MoveSummary
from covey.components.interfaces.registry import call_registry
from covey.errors import Busy, CoveyError, NotDefined, Refused

from .hand_over import HandOver
from .procedure import LifecycleReport, Move

log = logging.getLogger(__name__)

FORCE_HINT = "add another server with `covey registry define-server` first, or use --force"


class Mover:
    """Moves this node between its clusters."""

    def __init__(self, local_node: LocalNode, daemon: Daemon) -> None:
        self._local_node = local_node
        self._daemon = daemon
        self._hand_over = HandOver(local_node, daemon)
        self._leftovers: list[str] = []
        self._move = Move(self, None, "", offline=False)
        self._move.state = "idle"
        self._requests: asyncio.Queue[bool] = asyncio.Queue()  # the argument `force` of the move that is to run
        self._wakeup = asyncio.Event()
        self._finished: asyncio.Future[MoveSummary] | None = None
        self._departed: asyncio.Future[MoveSummary] | None = None  # resolved when the node starts to hand over
        self._started_at = 0.0
        self._steps: list[tuple[str, float]] = []
        self._last_result: MoveProgress | None = None
        daemon.on_state = self._on_node_state
        daemon.stop_extensions.listeners.append(lambda _component, seconds: self._move.extend(seconds))

    def progress(self) -> MoveProgress:
        """Return the current or last move."""
        if self._last_result is not None and not self._local_node.moving:
            return self._last_result
        return _to_progress(self._move.state, self._summary())

    def start(self) -> None:
        """Resume an interrupted move, if any. Call before the lifecycle starts."""
        clusters = self._local_node.clusters
        if clusters.target is not None and clusters.target != clusters.current:
            log.info("resuming an interrupted move to another cluster")
            self._begin(clusters.target, force=False)
            self._move.resume()

    async def move_to(self, target: str, force: bool, wait: bool) -> MoveSummary:
        """Move the node. Without `wait`, return once the move has started."""
        if self._local_node.moving:
            raise Busy("this node is already being moved", "`covey cluster ls` shows the source and target")
        self._finished = asyncio.get_running_loop().create_future()
        self._departed = asyncio.get_running_loop().create_future()
        self._begin(target, force)
        # A caller that gives up must not cancel the future, which the move still has to resolve.
        return await asyncio.shield(self._finished if wait else self._departed)

    def abandon(self) -> None:
        """Keep a move in progress from bringing the node online. Call before taking the node offline."""
        self._move.is_abandoned = True
        self._wakeup.set()

    async def run(self) -> None:
        """Run the requested moves until cancelled."""
        while True:
            force = await self._requests.get()
            try:
                await self._move.run(force)
            except CoveyError as error:
                await self._report_result(error)
            else:
                await self._report_result(None)

    def _begin(self, target: str, force: bool) -> None:
        clusters = self._local_node.clusters
        self._move = Move(self, clusters.current, target, clusters.offline)
        self._local_node.moving, self._started_at, self._steps = True, self.now(), []
        self._leftovers = []
        self._requests.put_nowait(force)

    def _on_node_state(self, state: lifecycle_events.State, cluster: str) -> None:
        self._move.note_state(LifecycleReport(state, cluster, self._daemon.machine.reason))
        self._wakeup.set()

    # --- the operations of `MovingNode` -----------------------------------------------------------------------

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    async def wait(self, until: float) -> None:
        self._wakeup.clear()
        await wait_for_event(self._wakeup, until=until)

    def reach(self, step: str) -> None:
        self._steps.append((step, self.now()))
        reach_step(step, self._local_node)

    async def check_move(self, target: str, force: bool) -> None:
        # Fail now if `clusters.json` is corrupt, because the pointers could not be written.
        await asyncio.to_thread(self._local_node.store.clusters)
        if not force:
            await self._require_quorum_without_node()
        await self._require_defined_in_target(target)
        await self._hand_over.check(force)
        self._leftovers = await self._hand_over.describe_leftovers()

    async def hand_over(self) -> None:
        # A stop can take long, so a caller that does not wait is answered first.
        if self._departed is not None and not self._departed.done():
            self._departed.set_result(self._summary())
        self._daemon.hosted.hold(True)
        await self._daemon.hosted.stopped()

    async def confirm_hand_over(self, force: bool) -> None:
        await self._hand_over.confirm(force)

    async def write_pointers(self, current: str | None, target: str | None, online: bool) -> str:
        def update(clusters: Clusters) -> Clusters:
            goes_online = online and not self._move.is_abandoned
            return clusters.with_pointers(current, target, offline=clusters.offline and not goes_online)

        try:
            await self._local_node.update_clusters(update)
        except (CoveyError, OSError) as error:
            log.error("the pointers cannot be written: %s", error)
            return str(error) or type(error).__name__
        return ""

    async def switch_cluster(self, reason: str) -> None:
        target = self._local_node.clusters.target
        try:
            server = target is not None and await asyncio.to_thread(self._local_node.is_server_of, target)
        except CoveyError as error:
            # The lifecycle will meet the same error and report it.
            log.error("%s", error)
            server = False
        # The node was taken offline while the files were read, and a switch would bring it online.
        if self._move.is_abandoned:
            return
        self._daemon.feed(lifecycle_events.Switch(new_id(), server, reason))
        # A component may have extended its stop before the move's deadline was set.
        self._daemon.stop_extensions.notify()
        self._daemon.hosted.hold(False)

    async def go_offline(self, reason: str) -> None:
        self._daemon.feed(lifecycle_events.OfflineRequested(reason, operator=False))
        await self._daemon.wait_for_state(IDLE_STATES)
        await self._local_node.reload()
        if self._local_node.replica is None and self._daemon.machine.state in IDLE_STATES:
            self._daemon.feed(lifecycle_events.Undefined())
        # A node that was idle already reports no change of state, but the move waits for one.
        self._on_node_state(self._daemon.machine.state, self._local_node.clusters.target or "")

    # --- the outcome ------------------------------------------------------------------------------------------

    async def _report_result(self, problem: CoveyError | None) -> None:
        self._move.state = "ending"
        self._daemon.hosted.hold(False)
        summary = self._summary()
        # Include the time of the failed attempt and of the rollback, which come after the last step.
        if problem:
            summary = msgspec.structs.replace(summary, ms=round((self.now() - self._started_at) * 1000, 1))
        outcome = problem.code if problem else "done"
        await self._local_node.audit("dcm", "moved", outcome, **msgspec.to_builtins(summary))
        self._last_result = _to_progress("idle", summary, problem)
        self._local_node.moving = False
        for future in (self._finished, self._departed):
            if future is not None:
                settle(future, problem or summary)
                # Mark the exception as retrieved, since a future may have no waiter.
                future.exception()
        self._finished = self._departed = None

    def _summary(self) -> MoveSummary:
        names = self._local_node.clusters.names()
        times = [self._started_at, *(at for _, at in self._steps)]
        steps = [
            MoveStep(step, round((at - before) * 1000, 1), lifecycle_events.MOVE_STEPS[step])
            for (step, at), before in zip(self._steps, times, strict=False)
        ]
        ms = round((times[-1] - self._started_at) * 1000, 1)
        return MoveSummary(
            names.get(self._move.current or ""), names.get(self._move.target), ms, steps, self._leftovers
        )

    # --- checks before a move ---------------------------------------------------------------------------------

    async def _require_quorum_without_node(self) -> None:
        """Raise Refused if the remaining registry servers would not be a majority."""
        local_node = self._local_node
        if not local_node.is_server or self._daemon.machine.state not in JOINED_STATES:
            return
        replica = local_node.require_replica()
        own_number, servers = replica.node.number, replica.servers.servers
        # A learner does not vote, so the quorum does not depend on it.
        if own_number not in servers:
            return
        try:
            status = await call_registry(local_node.bus, timeout=STATUS_TIMEOUT_SECONDS).status()
        except CoveyError as error:
            raise Refused(
                f"cannot verify that the registry keeps its quorum without this node: {error}", FORCE_HINT
            ) from error
        remaining = [server.number for server in status.servers if server.is_caught_up and server.number != own_number]
        if len(remaining) <= len(servers) // 2:
            voters = ", ".join(map(replica.name_of, remaining))
            others = f"only {voters} of the others vote" if remaining else "none of the others votes"
            raise Refused(
                f"node {replica.node.name} is a registry server of {replica.cluster.name}, "
                f"which would lose its quorum: {others}",
                FORCE_HINT,
            )

    async def _require_defined_in_target(self, target: str) -> None:
        """Raise unless a member of the target confirms, by a linearizable read, that this node is defined there."""
        local_node = self._local_node
        replica = await asyncio.to_thread(local_node.replica_of, target)
        if replica.servers.running == (replica.node.number,):
            # This node is the target's only registry server.
            return
        endpoints = other_join_endpoints(replica.node, replica.servers, replica.nodes)
        queries = [
            asyncio.ensure_future(query_definition_status(local_node.bus, [endpoint], target, replica.node))
            for endpoint in endpoints
        ]
        status: DefinitionStatus | None = None
        try:
            async for query in asyncio.as_completed(queries):
                status = await query or status
                # Only these answers are final; after any other, a slower member may still give one.
                if status is not None and status.state in ("defined", "gone"):
                    break
        finally:
            for query in queries:
                query.cancel()
        if status is None:
            members = await self._daemon.find_members(target)
            status = await query_definition_status(local_node.bus, members, target, replica.node)
        name = replica.cluster.name
        if status is None and replica.node.number in replica.servers.running:
            # The target may have no quorum without this node's replica. The join will check the definition.
            return
        if status is None:
            raise Refused(
                f"no registry server of {name} responds", "check that the cluster is running; nothing was changed"
            )
        if status.state != "defined":
            raise NotDefined(
                f"{name} no longer lists this node, according to {status.reported_by}",
                f"remove its local data with `covey node forget {name}`, or define the node there again",
            )


def _to_progress(state: str, move: MoveSummary, problem: CoveyError | None = None) -> MoveProgress:
    error = ErrorSummary.from_error(problem) if problem else None
    return MoveProgress(state, move.source, move.to, move.ms, move.steps, error)
