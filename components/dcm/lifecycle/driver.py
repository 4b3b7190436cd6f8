"""Performs the effects of `NodeMachine` and feeds the results back.

Effects run in order. Those that wait on other services run in the background, and their results are dropped if the boot
id has changed, because the node may be in another cluster by then.

Labels such as "j1" (join) and "r1" (identity replacement) are crash-injection points, which `node/crash_points.py`
defines. Numbered steps are those of `storage/boot_log.py`, and the scenarios those of `identity/join_check.py`.
"""

import asyncio
import logging
import signal
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any

import msgspec
from covey.bus import wall_clock
from covey.bus.rpc.driver import Background, Driver
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.bus.rpc.timing.wakeups import Signal
from covey.components.dcm.definitions import NodeDefinition, NodeTable, Replacement, Replica
from covey.components.dcm.endpoints import join_endpoints, other_join_endpoints
from covey.components.dcm.identity.join_check import CloneEvidence, id_taken_reason, stored_identity
from covey.components.dcm.machine import START_STEPS, NodeMachine
from covey.components.dcm.messages import Resolve
from covey.components.dcm.node import lifecycle_events
from covey.components.dcm.node.cluster_queries import (
    GlobalConfig,
    find_running_clone,
    query_define_outcome,
    query_definition_status,
    read_global,
    read_value,
    run_transaction,
)
from covey.components.dcm.node.crash_points import reach_step
from covey.components.dcm.node.defined_name import ignored_name_warning
from covey.components.dcm.node.spawner import Spawner
from covey.components.dcm.node.state import LocalNode, new_id
from covey.components.dcm.node_transactions import decision_key, definition_state, modify
from covey.components.dcm.plugins.hosted import HostedComponents
from covey.components.dcm.settings import (
    ANNOUNCE_TIMEOUT_SECONDS,
    DISCOVERY_TIMEOUT_SECONDS,
    DISK_RETRY_SECONDS,
    HANG_PING_TIMEOUT_SECONDS,
    LEAVE_TIMEOUT_SECONDS,
    MAX_MISSED_PINGS,
    PLUGIN_JOIN_WAIT_SECONDS,
    PRIMARY_POLL_SECONDS,
    SLOW_REGISTRY_BACKOFF_SECONDS,
    STATUS_QUERY_ENDPOINTS,
    STATUS_TIMEOUT_SECONDS,
    STOP_TIMEOUT_SECONDS,
)
from covey.components.dcm.storage.quarantine import quarantine
from covey.components.dcm.storage.store import read_document, write_document
from covey.components.interfaces.liveness import call_liveness
from covey.components.interfaces.nodes import DefinitionStatus, Verdict
from covey.components.interfaces.registry import call_registry
from covey.components.interfaces.resources import call_resources
from covey.components.liveness.departures import Departure, Kind, record_departure
from covey.errors import (
    CompareFailed,
    CoveyError,
    LocalDamaged,
    NotDefined,
    Overloaded,
    Stranded,
    Timeout,
    WrongCluster,
)
from covey.plugins import debugger

from . import crash_records
from .component_runs import ComponentRuns
from .guard_stop import stop_guard
from .hang_check import is_hung
from .own_labels import store_labels

log = logging.getLogger(__name__)

JOINED_STATES: tuple[lifecycle_events.State, ...] = ("starting", "configuring", "online")

NO_TOMBSTONE = (
    "the cluster does not list this node and has no proof that it was undefined, as after the restore of a backup from "
    "before the node was defined: nothing is erased"
)
"""The reason why a *stranded* node cannot join: it has neither a registry entry nor a tombstone."""


class Daemon:
    """Drives the node lifecycle state machine. `hosted` must be set before it runs."""

    hosted: HostedComponents

    def __init__(self, local_node: LocalNode, spawner: Spawner, plan: lifecycle_events.StartPlan) -> None:
        self.local_node = local_node
        self.machine = NodeMachine(plan)
        # The functions that components may use. This follows `machine.ready` as the effects are performed.
        self.open_functions: set[str] = set()
        # By component and function: the number of calls that are waiting for that function.
        self.waits: dict[str, dict[str, int]] = {}
        # By process: the reason for its latest crash in this boot.
        self.crashed: dict[str, str] = {}
        self.started_at = wall_clock.current_timestamp()
        self.spawner = spawner
        self.runs = ComponentRuns(spawner)
        self.stop_extensions = self.runs.stop_extensions
        self.stop_extensions.listeners.append(self._on_stop_extended)
        self.on_state: Callable[[lifecycle_events.State, str], None] = lambda _state, _cluster: None
        """Called with each state and its cluster id, after all earlier effects have run."""
        self.is_retired: Callable[[str], bool] = lambda _process: False
        """Whether a process was blocked, disabled or uninstalled, so that it is not restarted after a crash."""
        self.find_members: Callable[[str], Awaitable[list[str]]] = _find_no_members
        """Returns join endpoints of a cluster's members, for when none of the known nodes responds."""
        self.check_view: Callable[[], Awaitable[None]] = partial(asyncio.sleep, 0)
        """Ends the join if a member of the view runs an outdated release."""
        self._driver = Driver(self.machine, self._enqueue)
        self._effects: asyncio.Queue[lifecycle_events.Effect] = asyncio.Queue()
        self._unfinished_effects = 0
        self._background = Background()
        self._changed = Signal()
        self._global_config: GlobalConfig | None = None
        self._endpoints_queried = 0
        self._slow_registry = RetryDelay(*SLOW_REGISTRY_BACKOFF_SECONDS)
        # The subject of the last probe that found no clone, and when that result expires.
        self._no_clone_cache: tuple[tuple[str, NodeDefinition], float] | None = None
        self._tombstone: DefinitionStatus | None = None  # the proof that allows this cluster's local data to be erased

    # --- for the service --------------------------------------------------------------------------------------

    def feed(self, input: lifecycle_events.Input) -> None:
        """Pass an input to the state machine."""
        self._driver.feed(input)
        self.wake()

    async def run(self) -> None:
        """Perform effects until cancelled. A state machine error terminates the DCM."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._perform_all())
            tasks.create_task(self._watch_exits())
            tasks.create_task(self._watch_silent())
            tasks.create_task(self._driver.failed())

    async def close(self) -> None:
        await self._background.close()

    async def wait_for_state(self, states: Iterable[lifecycle_events.State]) -> lifecycle_events.State:
        """Wait until the node is in one of `states` with no effects queued or being performed."""
        targets = set(states)
        while self.machine.state not in targets or self._unfinished_effects:
            await self.wait_for_change()
        return self.machine.state

    async def wait_for_labels(self, wait: float) -> bool:
        """Wait up to `wait` seconds until the definition has the node file's labels, and return whether it has."""
        if self.machine.state in JOINED_STATES:
            await self._changed.until(lambda: not self.local_node.has_pending_labels, wait)
        return not self.local_node.has_pending_labels

    async def wait_for_function(self, function: str, component: str, wait: float) -> bool:
        """Wait up to `wait` seconds for a function and return whether it is ready."""
        waiting = self.waits.setdefault(component, {})
        waiting[function] = waiting.get(function, 0) + 1
        self.wake()
        try:
            await self._changed.until(lambda: self._is_ready(function), wait)
        finally:
            waiting[function] -= 1
            if not waiting[function]:
                del waiting[function]
            self.wake()
        return self._is_ready(function)

    def _is_ready(self, function: str) -> bool:
        return function in self.open_functions or function in self.hosted.ready_functions()

    def function_ready(self, functions: Iterable[str]) -> None:
        """Mark functions as ready."""
        for function in functions:
            # In any other state the report is late, and must not reopen a function that leaving has closed.
            if self.machine.state in ("checking", *JOINED_STATES):
                self.open_functions.add(function)
            self.feed(lifecycle_events.FunctionReady(function))

    def waiting(self) -> dict[str, list[str]]:
        """Return the functions that each component is waiting for."""
        return {component: sorted(functions) for component, functions in self.waits.items() if functions}

    def start(self) -> None:
        """Start the state machine from the local state."""
        local_node = self.local_node
        self.feed(
            lifecycle_events.Started(
                defined=local_node.replica is not None,
                server=local_node.is_server,
                offline=local_node.clusters.offline,
                boot_id=new_id(),
                problem=local_node.problem,
            )
        )

    async def join_if_current(self, cluster_id: str) -> None:
        """Join a newly defined cluster, if it is current and the node is not held offline."""
        await self.local_node.reload()
        local_node, state = self.local_node, self.machine.state
        current = local_node.replica is not None and local_node.replica.cluster.id == cluster_id
        if current and state in lifecycle_events.IDLE_STATES and not local_node.clusters.offline:
            self.feed(lifecycle_events.Defined(local_node.is_server, new_id()))

    def last_verdict(self) -> Verdict | None:
        """Return the last identity check result, which outlives restarts and erasure. Blocks."""
        try:
            return self.machine.verdict or read_document(self.local_node.layout.verdict_file, "verdict", Verdict)
        except LocalDamaged:
            return None

    # --- effects ----------------------------------------------------------------------------------------------

    def _enqueue(self, effect: lifecycle_events.Effect) -> None:
        self._unfinished_effects += 1
        self._effects.put_nowait(effect)

    async def _perform_all(self) -> None:
        while True:
            effect = await self._effects.get()
            try:
                handler = _BACKGROUND_HANDLERS.get(type(effect))
                if handler is not None:
                    work = self._feed_result(handler(self, effect), self.local_node.boot_id)
                    self._background.start(work, type(effect).__name__)
                else:
                    await _INLINE_HANDLERS[type(effect)](self, effect)
            except (CoveyError, OSError) as error:
                log.error("%s failed: %s", type(effect).__name__, error)
            self._unfinished_effects -= 1
            self.wake()

    async def _feed_result(self, work: Awaitable[lifecycle_events.Input | None], boot_id: str) -> None:
        """Feed the result of a background effect to the machine, unless that boot has ended."""
        input = await work
        if input is not None and self.machine.boot_id == boot_id:
            self.feed(input)

    async def _watch_exits(self) -> None:
        async for exit in self.spawner.exits():
            # The supervisor restarts these two, and the node's state does not change.
            if exit.name in ("broker", "dcm"):
                crash = lifecycle_events.RecordCrash(exit.name, exit.status, exit.reason)
                self._background.start(self.record_crash(crash), f"record the {exit.name} crash")
                continue
            self.runs.forget(exit.name)
            self._on_exit(exit.name, exit.status, exit.reason)

    def _on_exit(self, name: str, status: int, reason: str) -> None:
        if not self.hosted.exited(name, status, reason):
            self.feed(lifecycle_events.ComponentExited(name, status, reason))

    async def _watch_silent(self) -> None:
        while True:
            name = await self.runs.silent.get()
            self._background.start(self._restart_if_hung(name), f"check whether {name} is hung")

    async def _restart_if_hung(self, name: str) -> None:
        """Kill a hung process and treat that as a crash, so that it is restarted."""
        # A plugin component may have no service to ping, so its overdue poll is the evidence instead.
        is_overdue = partial(self.runs.is_overdue, name) if self.hosted.runs(name) else None
        if debugger.is_enabled() or not await is_hung(self.local_node.bus, name, is_overdue):
            return
        log.error("%s is unresponsive; restarting it", name)
        self.runs.forget(name)
        await self.spawner.stop(name, 0.0)
        silence = MAX_MISSED_PINGS * HANG_PING_TIMEOUT_SECONDS
        # The spawner does not report an exit that was requested, so the crash is reported here.
        self._on_exit(name, -signal.SIGKILL, f"it hung: no response for {silence:g} s")

    def _on_stop_extended(self, component: str, seconds: float) -> None:
        self.spawner.extend_stop(component, seconds)
        self._driver.feed(lifecycle_events.StopExtended(seconds))

    def wake(self) -> None:
        """Have all waiters check their conditions again."""
        self._changed.notify()

    async def wait_for_change(self) -> None:
        """Wait until the state, the ready functions or the waiting components may have changed."""
        await self._changed.wait()

    async def _publish_state(self, effect: lifecycle_events.StateChanged) -> None:
        level = logging.ERROR if effect.state == "failed" else logging.INFO
        log.log(level, "the node is %s%s", effect.state, f": {effect.reason}" if effect.reason else "")
        body: dict[str, Any] = {"state": effect.state, "reason": effect.reason, "boot_id": self.local_node.boot_id}
        if self.machine.moving:
            body["moving"] = True
        if effect.state in ("leaving", "offline", "failed"):
            await self.local_node.save_postponed()
        if effect.state in lifecycle_events.IDLE_STATES:
            if self.machine.has_dropped_out:
                await stop_guard(self.local_node.layout.state_dir, self.stop_extensions)
            # Processes that were kept for a move or a rejoin are of no use once no join follows.
            await self.runs.stop_idle(STOP_TIMEOUT_SECONDS)
            self.local_node.boot_id = ""
            await self.local_node.configure_broker()
        if effect.state == "failed":
            await self.local_node.audit("dcm", "node_failed", "failed", reason=effect.reason)
        await self.local_node.bus.publish("dcm.state", body)
        self._notify_state(effect.state)
        # Plugin components stop first, so that they can still use the cluster meanwhile.
        if effect.state == "leaving":
            await self.hosted.stopped()

    def _reach_step(self, step: str) -> None:
        reach_step(step, self.local_node)

    def _notify_state(self, state: lifecycle_events.State) -> None:
        replica = self.local_node.replica
        self.on_state(state, replica.cluster.id if replica else "")

    async def _begin_boot(self, effect: lifecycle_events.BeginBoot) -> None:
        """Reset the state of the previous boot, load the cluster's local data, and check for a clone."""
        # Cancel the background effects of the previous boot.
        await self._background.close()
        self._background = Background()
        self.local_node.boot_id = effect.boot_id
        self._global_config = self._tombstone = None
        self._endpoints_queried = 0
        self.open_functions.clear()
        self.waits = {}
        self.crashed.clear()
        self.local_node.boot_log.begin(effect.boot_id, self.started_at)
        await self.local_node.broker.applications.adopt(None)
        await self.local_node.load_target()
        await self.local_node.report_repairs()
        await self.local_node.configure_broker()
        if self.local_node.replica is not None:
            defined = self.local_node.replica.node
            if warning := ignored_name_warning(self.local_node.name, self.local_node.is_default_name, defined):
                log.warning("%s; %s", *warning)
        self._reach_step("j1")
        if self.local_node.replica is None:
            reason = self.local_node.problem or "its cluster data is missing"
            self.feed(lifecycle_events.OfflineRequested(reason, operator=False))
        elif (refusal := await self._check_for_clone()) is not None:
            # Check before the registry starts, so that a clone's replica cannot vote.
            self.feed(refusal)
        self._notify_state(self.machine.state)

    async def _record_step(self, effect: lifecycle_events.RecordStep) -> None:
        self.local_node.boot_log.record(effect.step, "", effect.event, effect.outcome)

    async def _start_component(self, effect: lifecycle_events.StartComponent) -> None:
        # While the node leaves, an effect that stops this component is already queued.
        if self.machine.state == "leaving":
            return
        if self.is_retired(effect.name):
            return
        try:
            await self.runs.begin(effect.name, self.local_node.boot_id)
        except (CoveyError, OSError) as error:
            self.feed(lifecycle_events.ComponentFailed(effect.name, str(error)))
        else:
            self.feed(lifecycle_events.ComponentStarted(effect.name))

    async def _stop_component(self, effect: lifecycle_events.StopComponent) -> None:
        try:
            await self.runs.end(effect.name, effect.deadline, keep=effect.keep)
        except (CoveyError, OSError) as error:
            log.error("%s cannot be stopped: %s", effect.name, error)
        self.feed(lifecycle_events.ComponentStopped(effect.name))

    async def _open_functions(self, effect: lifecycle_events.OpenFunctions) -> None:
        self.open_functions.update(effect.functions)
        if "dcm.join" in effect.functions:
            self._reach_step("j2")

    async def _close_functions(self, effect: lifecycle_events.CloseFunctions) -> None:
        self.open_functions.difference_update(effect.functions)

    async def _rejoin(self, _effect: lifecycle_events.Rejoin) -> None:
        may_join = self.local_node.replica is not None and not self.local_node.clusters.offline
        if self.machine.state == "failed" and may_join:
            log.info("rejoining after failure: %s", self.machine.reason)
            self.feed(lifecycle_events.Defined(self.local_node.is_server, new_id()))

    async def _persist_offline(self, effect: lifecycle_events.PersistOffline) -> None:
        await self.local_node.persist_offline(effect.offline)

    async def record_crash(self, effect: lifecycle_events.RecordCrash) -> None:
        """Log and publish a crash, and write its record."""
        self.crashed[effect.name] = effect.reason or f"status {effect.status}"
        log.error("%s crashed: %s", effect.name, self.crashed[effect.name])
        step = START_STEPS.get(effect.name)
        # The boot log ends when the node is online, so a later crash does not belong in it.
        if step and self.machine.state != "online":
            self.local_node.boot_log.record(step, "", f"{effect.name} crashed: {self.crashed[effect.name]}", "failed")
        record: dict[str, Any] = {
            "name": effect.name,
            "status": effect.status,
            "reason": effect.reason,
            "at": wall_clock.current_timestamp(),
            "boot_id": self.local_node.boot_id,
        }
        # The event can be published only once the supervisor has restarted the broker.
        if effect.name == "broker":
            await self.local_node.bus.wait_for_service("bus")
        await self.local_node.bus.publish("dcm.crash", record)
        # Without a cluster there is no directory for the record.
        if self.local_node.replica is None:
            return
        file = crash_records.write_record(self.local_node.cluster_layout.core, record)
        # The recorded traffic was in the broker's memory, and is lost when the broker crashes.
        if effect.name != "broker":
            saving = crash_records.save_recording(self.local_node.bus, file.with_suffix(".pcapng"))
            self._background.start(saving, "save the crash recording")

    async def _refresh_local(self, _effect: lifecycle_events.RefreshLocal) -> None:
        """Apply the configuration changes that the node missed."""
        if self._global_config is None:
            return
        parts = await self.local_node.refresh(self._global_config.updated_replica)
        # The node table carries the registry's revision, so it differs at almost every join and is not audited.
        changed = [name for name in parts if name != "nodes"]
        if changed:
            await self.local_node.audit("dcm", "local_refreshed", "done", changed=changed)
        verdict, replica = self.machine.verdict, self.local_node.require_replica()
        # A crash may have left the record of a finished replacement.
        if verdict is not None and verdict.scenario == 1:
            replacement = await asyncio.to_thread(self.local_node.store.replacement, replica.cluster.id)
            if replacement is not None:
                # The crash came after the local id was written, so the audit entry may be missing.
                if replacement.new == replica.node.id:
                    await self.local_node.audit(
                        "dcm", "identity_replaced", "done", old=replacement.old, new=replacement.new
                    )
                await asyncio.to_thread(self.local_node.store.drop_replacement, replica.cluster.id)

    async def _erase_local(self, effect: lifecycle_events.EraseLocal) -> None:
        """Complete scenario 2 or 4 by erasing this cluster's local data. Other clusters are not touched."""
        cluster, proof = self.local_node.require_replica().cluster, self._tombstone
        details: dict[str, Any] = {"cluster": cluster.id, "name": cluster.name, "scenario": effect.verdict.scenario}
        try:
            # Another host took this node's place without an undefine. That may be a mistake, so the data is kept.
            if proof is not None and proof.replaced:
                quarantined = await asyncio.to_thread(
                    quarantine, self.local_node.layout, cluster.id, proof.definition_id
                )
                details["quarantine"] = str(quarantined)
            write_document(self.local_node.layout.verdict_file, "verdict", effect.verdict)
            await asyncio.to_thread(self.local_node.store.erase_cluster, cluster.id)
        except (OSError, LocalDamaged) as error:
            log.error("cannot erase the data of %s, will retry: %s", cluster.name, error)
            asyncio.get_running_loop().call_later(DISK_RETRY_SECONDS, self._enqueue, effect)
            return
        await self.local_node.audit("dcm", "local_erased", "done", **details, proof=proof.proof() if proof else None)
        self.local_node.boot_id = ""
        await self.local_node.reload()
        self.feed(lifecycle_events.Erased())

    # --- background effects -----------------------------------------------------------------------------------

    async def _read_global(self, _effect: lifecycle_events.ReadGlobal) -> lifecycle_events.Input:
        """Gather the inputs of the identity check: the original, local and global ids, and signs of a clone."""
        local_node = self.local_node
        original = await asyncio.to_thread(local_node.host.read_original_id)
        cluster, node = local_node.require_replica().cluster, local_node.require_replica().node
        local = stored_identity(cluster.id, node)
        try:
            replacement = await asyncio.to_thread(local_node.store.replacement, cluster.id)
            config = await read_global(local_node.bus, cluster.id)
            entry = config.entry(node.number)
            if entry is None or entry.definition.definition_id != node.definition_id:
                await self._require_tombstone(cluster.id, node.definition_id)
            elif self.machine.state == "checking":  # Later, the watcher may have a newer section.
                await local_node.broker.applications.adopt(config.applications)
        except CoveyError as error:
            if isinstance(error, Timeout | Overloaded):
                await self._slow_registry.wait()
            code = error.code if isinstance(error, Stranded) else ""
            return lifecycle_events.GlobalRead(original, local, None, global_known=False, failure=str(error), code=code)
        self._slow_registry.reset()
        self._global_config = config
        # If the join has moved on during the read, controllers may be running and must be restarted to apply it.
        if self.machine.state == "checking":
            await local_node.adopt_controllers(config.controllers)
        owner = config.node_with_id(original)
        other_owner = f"{owner.name} ({owner.number})" if owner and owner.number != node.number else None
        clone_endpoint = ""
        if entry is not None:
            clone_endpoint = await self._find_clone(entry.definition)
        read = lifecycle_events.GlobalRead(
            original,
            local,
            stored_identity(config.cluster.id, entry.definition if entry else None),
            failure=local_node.host.original_id_problem,
            replacement=replacement,
            evidence=CloneEvidence(clone_endpoint or None, other_owner),
        )
        return await self._store_labels_before_join(read, config)

    async def _store_labels_before_join(
        self, read: lifecycle_events.GlobalRead, config: GlobalConfig
    ) -> lifecycle_events.GlobalRead:
        """Return `read` once the labels are stored, or else an inconclusive one, so that the check is repeated."""
        # A host that fails the check, such as a clone, must not change the definition.
        if read.verdict().action not in ("join", "replace"):
            return read
        try:
            self._global_config = await store_labels(self.local_node, config)
        except CoveyError as error:
            failure = f"cannot store this node's labels: {error}"
            return lifecycle_events.GlobalRead(read.original, read.local, None, global_known=False, failure=failure)
        return read

    async def _require_tombstone(self, cluster_id: str, definition_id: str) -> None:
        """Record the tombstone of a definition that the registry does not list. Raises Stranded if there is none.

        A registry that was restored from an older backup does not list the node either, which must not erase its data.
        """
        value, revision = await read_value(self.local_node.bus, decision_key(definition_id), cluster_id)
        if definition_state(value) != "gone":
            raise Stranded(NO_TOMBSTONE)
        self._tombstone = DefinitionStatus(
            "gone", definition_id, revision=revision, replaced=bool(value.get("replaced"))
        )

    async def _query_definition_status(
        self, _effect: lifecycle_events.QueryDefinitionStatus
    ) -> lifecycle_events.Input | None:
        """Ask other nodes whether the registry holds a tombstone for this node's definition."""
        local_node = self.local_node
        replica = local_node.require_replica()
        local = stored_identity(replica.cluster.id, replica.node)
        problems: dict[str, CoveyError] = {}
        status, endpoints = await self._ask_other_nodes(problems)
        if status is None and problems:
            failure, code = _explain_no_response(local_node.require_replica(), problems)
            original = local_node.host.original_id
            return lifecycle_events.GlobalRead(original, local, None, global_known=False, failure=failure, code=code)
        # The node is still defined but cannot reach the registry, so its list of servers may be out of date.
        if status is not None and status.state == "defined":
            await self._fetch_config_from_reporter(status, endpoints)
        if status is None or status.state not in ("gone", "unknown"):
            # A clone of the primary's disk takes itself for the primary and never reaches a registry.
            return await self._check_for_clone()
        original = await asyncio.to_thread(local_node.host.read_original_id)
        if status.state == "gone":
            self._tombstone = status
            return lifecycle_events.GlobalRead(original, local, None, failure=local_node.host.original_id_problem)
        # "unknown" is no proof of an undefine, so the check is made inconclusive and nothing is erased.
        return lifecycle_events.GlobalRead(
            original, local, None, global_known=False, failure=NO_TOMBSTONE, code=Stranded.code
        )

    async def _ask_other_nodes(self, problems: dict[str, CoveyError]) -> tuple[DefinitionStatus | None, list[str]]:
        """Return the status of this node's definition, and the endpoints that were asked last."""
        local_node = self.local_node
        replica = local_node.require_replica()
        cluster, node = replica.cluster, replica.node
        candidates = other_join_endpoints(node, replica.servers, NodeTable(local_node.nodes))
        # Each attempt goes on where the last one ended, so that all nodes of a large cluster are asked in turn.
        offset = self._endpoints_queried % len(candidates) if candidates else 0
        endpoints = [*candidates[offset:], *candidates[:offset]][:STATUS_QUERY_ENDPOINTS]
        self._endpoints_queried += len(endpoints)
        status = await query_definition_status(local_node.bus, endpoints, cluster.id, node, problems)
        if status is None:
            endpoints = await self.find_members(cluster.id)
            status = await query_definition_status(local_node.bus, endpoints, cluster.id, node)
        return status, endpoints

    async def recheck_definition(self) -> None:
        """Ask other nodes about the definition of this joined node, which has no quorum, and act on their response."""
        boot_id = self.machine.boot_id
        status, endpoints = await self._ask_other_nodes({})
        if status is None or self.machine.boot_id != boot_id:
            return
        if status.state == "gone":
            # Joining again repeats the identity check, which erases the node's data.
            self.feed(lifecycle_events.Removed(new_id(), self.local_node.is_server, "the cluster has undefined it"))
        elif status.state == "unknown":
            # The node is stranded. Joining again repeats the identity check, which reports that.
            self.feed(lifecycle_events.Removed(new_id(), self.local_node.is_server, NO_TOMBSTONE))
        elif status.state == "defined":
            # The reporter reaches a quorum, whose servers may have keys that this node does not know yet.
            await self._fetch_config_from_reporter(status, endpoints)

    async def _fetch_config_from_reporter(self, status: DefinitionStatus, endpoints: list[str]) -> None:
        """Fetch the configuration from the one of `endpoints` that has reported `status`."""
        await self.fetch_config_from([each for each in endpoints if each.partition("#")[0] == status.reported_by])

    async def fetch_config_from(self, endpoints: list[str]) -> None:
        """Fetch the configuration from another node, in case the registry servers have moved."""
        node, cluster = self.local_node.require_replica().node, self.local_node.require_replica().cluster
        resolved = await query_define_outcome(
            self.local_node.bus, endpoints, Resolve(node.definition_id, cluster.id, node.definition_id)
        )
        if resolved is not None and resolved.replica is not None:
            changed = await self.local_node.refresh(resolved.replica.merged_with)
            log.info("fetched missed configuration changes from %s: %s", endpoints[0].partition("#")[0], changed)

    async def _check_for_clone(self) -> lifecycle_events.Input | None:
        """Return an input that refuses the join if another host is running as this node."""
        local_node, replica = self.local_node, self.local_node.require_replica()
        endpoint = await self._find_clone(replica.node)
        if not endpoint:
            return None
        identity = stored_identity(replica.cluster.id, replica.node)
        original = await asyncio.to_thread(local_node.host.read_original_id)
        # The registry was not read. The local identity stands in for the global one, so that the check gets as far as
        # the evidence of the clone and refuses the join.
        return lifecycle_events.GlobalRead(original, identity, identity, evidence=CloneEvidence(endpoint))

    async def _find_clone(self, node: NodeDefinition) -> str:
        """Return the defined endpoint at which another host runs as this node, or "".

        Silence costs a dial timeout, so that result is reused for as long as it took to get.
        """
        local_node, loop = self.local_node, asyncio.get_running_loop()
        if local_node.is_off_network:
            return ""  # Whatever listens at its defined address is another node.
        began, subject = loop.time(), (local_node.boot_id, node)
        if self._no_clone_cache and self._no_clone_cache[0] == subject and began < self._no_clone_cache[1]:
            return ""
        own_endpoints = local_node.host.endpoints()
        endpoint = await find_running_clone(
            local_node.bus, local_node.cluster_id, node, own_endpoints, local_node.boot_id
        )
        self._no_clone_cache = None if endpoint else (subject, 2 * loop.time() - began)
        return endpoint

    async def _replace_identity(self, effect: lifecycle_events.ReplaceIdentity) -> lifecycle_events.Input:
        """Perform scenario 3: write a pending record, then the registry's id, then the local id.

        The writes are not atomic. After a crash between them, the record lets the next identity check tell an
        unfinished replacement from a clone.
        """
        local_node = self.local_node
        replica, new = local_node.require_replica(), effect.original
        cluster_id = replica.cluster.id

        def with_new_id(old: Replica) -> Replica:
            return msgspec.structs.replace(old, node=msgspec.structs.replace(old.node, id=new))

        try:
            config = await read_global(local_node.bus, cluster_id)
            entry = config.entry(replica.node.number)
            if entry is None or entry.definition.definition_id != replica.node.definition_id:
                raise NotDefined("this node was undefined concurrently")
            owner = config.node_with_id(new)
            # Another node has recorded the same id since the identity check.
            if owner is not None and owner.number != replica.node.number:
                await asyncio.to_thread(local_node.store.drop_replacement, cluster_id)
                return lifecycle_events.IdentityReplaced(False, id_taken_reason(f"{owner.name} ({owner.number})"))
            # Components start next, and must find the labels that this join has stored.
            await local_node.refresh(config.updated_replica)
            # An earlier attempt may have updated the registry already.
            if entry.definition.id != new:
                await asyncio.to_thread(local_node.store.save, cluster_id, Replacement(entry.definition.id, new))
                self._reach_step("r1")
                result = await run_transaction(local_node.bus, modify(entry, id=new), system=True)
                if not result.succeeded:
                    raise CompareFailed("the node's registry entry was changed concurrently")
            self._reach_step("r2")
            await local_node.refresh(with_new_id)
        except (CompareFailed, OSError) as error:
            log.warning("the node's id cannot be replaced now: %s", error)
            return lifecycle_events.IdentityReplaced(False)
        except CoveyError as error:
            log.info("the node's id will be replaced once the registry is writable: %s", error)
            return lifecycle_events.IdentityReplaced(False)
        self._reach_step("r3")
        await local_node.audit("dcm", "identity_replaced", "done", old=replica.node.id, new=new)
        await asyncio.to_thread(local_node.store.drop_replacement, cluster_id)
        # The configuration that was read earlier has the old id, which `_refresh_local` must not write back.
        self._global_config = None
        return lifecycle_events.IdentityReplaced(True)

    async def _discover(self, _effect: lifecycle_events.Discover) -> lifecycle_events.Input:
        self._reach_step("j3")
        if self.machine.state == "configuring":
            await _attempt(self.check_view(), "check the releases of the other members")
        resources = call_resources(self.local_node.bus, timeout=DISCOVERY_TIMEOUT_SECONDS)
        await _attempt(resources.discover(), "discover the resources")
        self._reach_step("j8")
        return lifecycle_events.DiscoveryDone()

    async def _announce(self, _effect: lifecycle_events.Announce) -> lifecycle_events.Input:
        self._reach_step("j9")
        # Only a join waits for plugin components. An online node is repeating this for a restarted Liveness.
        if self.machine.state == "configuring":
            await self.hosted.settled(PLUGIN_JOIN_WAIT_SECONDS)
        liveness = call_liveness(self.local_node.bus, timeout=ANNOUNCE_TIMEOUT_SECONDS)
        is_announced = await _attempt(liveness.configured(), "announce that this node is configured")
        return lifecycle_events.Announced(is_announced)

    async def _leave(self, _effect: lifecycle_events.Leave) -> lifecycle_events.Input:
        leaving = asyncio.ensure_future(self._leave_view())
        no_quorum = asyncio.ensure_future(self._wait_until_no_quorum())
        try:
            await asyncio.wait((leaving, no_quorum), return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in (leaving, no_quorum):
                task.cancel()
        return lifecycle_events.Left()

    async def _leave_view(self) -> None:
        """Record that this departure is planned, so that it raises no alert, and leave the view."""
        local_node = self.local_node
        if local_node.replica is not None and len(local_node.nodes) > 1:
            node = local_node.replica.node
            kind: Kind = "moved" if self.machine.moving else "offline" if local_node.clusters.offline else "stopped"
            target = local_node.clusters.names().get(local_node.clusters.target or "", "") if kind == "moved" else ""
            now = local_node.clock.now().timestamp()
            departure = Departure(kind, node.definition_id, local_node.boot_id, now, target)
            try:
                await record_departure(local_node.bus, node.number, departure)
            except CoveyError as error:
                log.info("cannot record this node's departure: %s", error)
        await _attempt(call_liveness(local_node.bus, timeout=LEAVE_TIMEOUT_SECONDS).leave(), "leave the view")

    async def _wait_until_no_quorum(self) -> None:
        """Wait until there is no primary and none can be elected. This node then cannot be removed from the view."""
        while True:
            try:
                status = await call_registry(self.local_node.bus, timeout=STATUS_TIMEOUT_SECONDS).status()
                # A node that gave up during an election would leave no record, and so be reported as down.
                running = [each for each in status.servers if each.voter and each.state not in ("offline", "damaged")]
                if not status.primary and len(running) <= sum(each.voter for each in status.servers) // 2:
                    return
            except CoveyError:
                # The registry may be stopping. Leaving has its own timeout.
                pass
            await asyncio.sleep(PRIMARY_POLL_SECONDS)


async def _find_no_members(_cluster_id: str) -> list[str]:
    return []


async def _attempt(call: Awaitable[object], action: str) -> bool:
    """Return whether a call succeeds, and log its error otherwise."""
    try:
        await call
    except CoveyError as error:
        log.warning("cannot %s: %s", action, error)
        return False
    return True


def _explain_no_response(replica: Replica, problems: dict[str, CoveyError]) -> tuple[str, str]:
    """Return the reason and error code when no node reports this one's status. `problems` is by join endpoint."""
    silent = f"no registry server of {replica.cluster.name} responds"
    for number, node in sorted(replica.nodes.nodes.items()):
        errors = [problems.get(endpoint) for endpoint in join_endpoints(node)]
        if number in replica.servers.all and any(isinstance(error, WrongCluster) for error in errors):
            return f"{silent}: {node.name} is in another cluster now, not in {replica.cluster.id}", WrongCluster.code
    endpoint, problem = next(iter(problems.items()))
    detail = f"{endpoint.partition('#')[0]}: {problem.message}"
    return f"{silent}, and no node can confirm this node's definition: {detail}", ""


_InlineHandler = Callable[[Daemon, Any], Awaitable[None]]
_BackgroundHandler = Callable[[Daemon, Any], Awaitable[lifecycle_events.Input | None]]
_INLINE_HANDLERS: dict[type[Any], _InlineHandler] = {
    lifecycle_events.StateChanged: Daemon._publish_state,
    lifecycle_events.BeginBoot: Daemon._begin_boot,
    lifecycle_events.RecordStep: Daemon._record_step,
    lifecycle_events.StartComponent: Daemon._start_component,
    lifecycle_events.StopComponent: Daemon._stop_component,
    lifecycle_events.OpenFunctions: Daemon._open_functions,
    lifecycle_events.CloseFunctions: Daemon._close_functions,
    lifecycle_events.Rejoin: Daemon._rejoin,
    lifecycle_events.PersistOffline: Daemon._persist_offline,
    lifecycle_events.RecordCrash: Daemon.record_crash,
    lifecycle_events.RefreshLocal: Daemon._refresh_local,
    lifecycle_events.EraseLocal: Daemon._erase_local,
}
_BACKGROUND_HANDLERS: dict[type[Any], _BackgroundHandler] = {
    lifecycle_events.ReadGlobal: Daemon._read_global,
    lifecycle_events.QueryDefinitionStatus: Daemon._query_definition_status,
    lifecycle_events.ReplaceIdentity: Daemon._replace_identity,
    lifecycle_events.Discover: Daemon._discover,
    lifecycle_events.Announce: Daemon._announce,
    lifecycle_events.Leave: Daemon._leave,
}
