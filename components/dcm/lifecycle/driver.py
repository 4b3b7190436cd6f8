"""Performs the effects of `NodeMachine` and feeds the results back.

Effects run in order. Those that wait on other services run in the background, and their results are dropped if the boot
id has changed, because the node may be in another cluster by then.
"""

from __future__ import annotations

import asyncio
import datetime
import logging
import signal
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any, Protocol

import msgspec

from ....bus.rpc.driver import Background, Driver
from ....bus.rpc.retry_delay import RetryDelay
from ....bus.rpc.wakeups import Signal
from ....errors import CompareFailed, CoveyError, LocalDamaged, NotDefined, Overloaded, Timeout, WrongCluster
from ..definitions import NodeDefinition, NodeTable, Replacement, Replica
from ..identity.join_check import CloneEvidence, Verdict, copy_of, taken_by
from ..machine import START_STEPS, NodeMachine
from ..messages import Resolve
from ..model.endpoints import join_places, who_knows
from ..model.node_transactions import decision_key, modify, standing
from ..node import lifecycle_events
from ..node.cluster_queries import (
    DefinitionStatus,
    GlobalConfig,
    ask_outcome,
    ask_verdict,
    read_global,
    read_value,
    same_node_elsewhere,
)
from ..node.crash_points import reached
from ..node.defined_name import ignored_name
from ..node.spawner import Spawner
from ..node.state import LocalNode, new_id
from ..settings import (
    CONFIGURED_TIME,
    DISCOVERY_TIME,
    HUNG,
    LEAVE_TIME,
    PLUGIN_JOIN_WAIT,
    PRIMARY_LOOK,
    ROOM_LOOK,
    SLOW_REGISTRY,
    STATUS_TIME,
    STOP_TIME,
    VERDICT_PLACES,
    WRITE_TIME,
)
from ..storage.quarantine import quarantine
from ..storage.store import read_document, write_document
from . import crash_records
from .component_runs import ComponentRuns
from .hang_check import hangs

log = logging.getLogger(__name__)

JOINED: tuple[lifecycle_events.State, ...] = ("starting", "configuring", "online")

UNPROVED = (
    "the cluster does not list this node but has no proof that it was undefined: nothing is erased",
    "check whether the registry was restored from an older copy; if not, run `covey node forget` and redefine the node",
)
"""Message and hint for a node that has neither a registry entry nor a tombstone."""


class Hosted(Protocol):
    """The plugin components, as far as the node's lifecycle is concerned with them."""

    def runs(self, name: str) -> bool:
        """Return whether a process is one of theirs."""

    def offers(self, function: str) -> bool:
        """Return whether one of them has this function ready."""

    def exited(self, name: str, status: int, reason: str) -> bool:
        """Take the unexpected exit of a process; return False unless it is one of theirs."""

    async def settled(self, seconds: float) -> None:
        """Wait up to `seconds` until none is starting."""

    async def stopped(self) -> None:
        """Wait until all have stopped."""


class Daemon:
    """Drives the node lifecycle state machine. `hosted` must be set before it runs."""

    hosted: Hosted

    def __init__(self, home: LocalNode, spawner: Spawner, plan: lifecycle_events.Plan) -> None:
        self.home = home
        self.machine = NodeMachine(plan)
        self.open: set[str] = set()  # functions that components may use: what the machine says, once it is carried out
        self.waits: dict[str, dict[str, int]] = {}
        self.crashed: dict[str, str] = {}
        self.started_at = _utc()
        self.spawner = spawner
        self.lives = ComponentRuns(spawner)
        self.stop_extensions = self.lives.stop_extensions
        self.stop_extensions.listeners.append(self._on_stop_extended)
        self.told: Callable[[lifecycle_events.State, str], None] = lambda _state, _cluster: None
        """Called with each state and its cluster id, after all earlier effects have run."""
        self.retired: Callable[[str], bool] = lambda _process: False
        """Whether a process was blocked, disabled or uninstalled, so that it is not restarted after a crash."""
        self._driver = Driver(self.machine, self._order)
        self._orders: asyncio.Queue[lifecycle_events.Effect] = asyncio.Queue()
        self._background = Background()
        self._changed = Signal()
        self._global: GlobalConfig | None = None
        self._places_asked = 0
        self._slow_registry = RetryDelay(*SLOW_REGISTRY)
        self._no_clone: tuple[tuple[str, NodeDefinition], float] | None = None  # a probe's subject, and its expiry
        self._proof: DefinitionStatus | None = None  # on what ground the cluster's data here may be erased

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

    async def settled(self, states: Iterable[lifecycle_events.State]) -> lifecycle_events.State:
        """Wait until the node is in one of `states` with no effects queued."""
        wanted = set(states)
        while self.machine.state not in wanted or not self._orders.empty():
            await self.change()
        return self.machine.state

    async def function_wait(self, function: str, component: str, wait: float) -> bool:
        """Wait up to `wait` seconds for a function and return whether it is ready."""
        waiting = self.waits.setdefault(component, {})
        waiting[function] = waiting.get(function, 0) + 1
        self.wake()
        try:
            async with asyncio.timeout(wait):
                while not self._is_ready(function):
                    await self.change()
        except TimeoutError:
            pass
        finally:
            waiting[function] -= 1
            if not waiting[function]:
                del waiting[function]
            self.wake()
        return self._is_ready(function)

    def _is_ready(self, function: str) -> bool:
        return function in self.open or self.hosted.offers(function)

    def function_ready(self, functions: Iterable[str]) -> None:
        """Mark functions as ready."""
        for function in functions:
            if self.machine.state in ("checking", *JOINED):
                self.open.add(function)
            self.feed(lifecycle_events.FunctionReady(function))

    def waiting(self) -> dict[str, list[str]]:
        """Return the functions that each component is waiting for."""
        return {component: sorted(functions) for component, functions in self.waits.items() if functions}

    def start(self) -> None:
        """Start the state machine from the local state."""
        home = self.home
        self.feed(
            lifecycle_events.Started(
                defined=home.replica is not None,
                server=home.server,
                offline=home.clusters.offline,
                boot_id=new_id(),
                problem=home.problem,
            )
        )

    async def defined(self, cluster_id: str) -> None:
        """Join a newly defined cluster, if it is current and the node is not held offline."""
        await self.home.reload()
        home, state = self.home, self.machine.state
        current = home.replica is not None and home.replica.cluster.id == cluster_id
        if current and state in ("undefined", "offline", "failed") and not home.clusters.offline:
            self.feed(lifecycle_events.Defined(home.server, new_id()))

    def last_verdict(self) -> Verdict | None:
        """Return the last identity check result, which outlives restarts and erasure. Blocks."""
        try:
            return self.machine.verdict or read_document(self.home.layout.verdict_file, "verdict", Verdict)
        except LocalDamaged:
            return None

    # --- orders -----------------------------------------------------------------------------------------------

    def _order(self, effect: lifecycle_events.Effect) -> None:
        self._orders.put_nowait(effect)

    async def _perform_all(self) -> None:
        while True:
            effect = await self._orders.get()
            try:
                beside = _BESIDE.get(type(effect))
                if beside is not None:
                    work = self._beside(beside(self, effect), self.home.boot_id)
                    self._background.start(work, type(effect).__name__)
                else:
                    await _INLINE[type(effect)](self, effect)
            except (CoveyError, OSError) as why:
                log.error("%s failed: %s", type(effect).__name__, why)
            self.wake()

    async def _beside(self, work: Awaitable[lifecycle_events.Input | None], stay: str) -> None:
        """Tell the machine what came of an order, unless the node's stay in the cluster that it was about is over."""
        input = await work
        if input is not None and self.machine.boot_id == stay:
            self.feed(input)

    async def _watch_exits(self) -> None:
        async for exit in self.spawner.exits():
            if exit.name in ("broker", "dcm"):  # the parent starts them again, and the node's state is as it was
                crash = lifecycle_events.Crashed(exit.name, exit.status, exit.reason)
                self._background.start(self.record_crash(crash), f"record the {exit.name} crash")
                continue
            self.lives.gone(exit.name)
            self._exited(exit.name, exit.status, exit.reason)

    def _exited(self, name: str, status: int, reason: str) -> None:
        if not self.hosted.exited(name, status, reason):
            self.feed(lifecycle_events.ComponentExited(name, status, reason))

    async def _watch_silent(self) -> None:
        while True:
            name = await self.lives.silent.get()
            self._background.start(self._end_if_hung(name), f"check whether {name} is hung")

    async def _end_if_hung(self, name: str) -> None:
        """End a process that does not answer, as if it had crashed: nobody else does its work on this node."""
        if not await hangs(self.home.bus, name, partial(self.lives.overdue, name) if self.hosted.runs(name) else None):
            return
        log.error("%s is unresponsive; restarting it", name)
        self.lives.gone(name)
        await self.spawner.stop(name, 0.0)
        self._exited(name, -signal.SIGKILL, f"it hung: no response for {HUNG[0] * HUNG[1]:g} s")

    def _on_stop_extended(self, component: str, seconds: float) -> None:
        self.spawner.extend_stop(component, seconds)
        self._driver.feed(lifecycle_events.StopExtended(seconds))

    def wake(self) -> None:
        """Have all waiters check their conditions again."""
        self._changed.notify()

    async def change(self) -> None:
        """Wait until the state, the ready functions or the waiting components may have changed."""
        await self._changed.wait()

    async def _state(self, effect: lifecycle_events.StateChanged) -> None:
        level = logging.ERROR if effect.state == "failed" else logging.INFO
        log.log(level, "the node is %s%s", effect.state, f": {effect.reason}" if effect.reason else "")
        body = {"state": effect.state, "reason": effect.reason, "boot_id": self.home.boot_id}
        if effect.state in ("leaving", "offline", "failed"):
            await self.home.save_postponed()
        if effect.state in ("offline", "undefined", "failed"):
            await self.lives.stop_resting(STOP_TIME)
            self.home.boot_id = ""
            await self.home.tell_broker()
        if effect.state == "failed":
            await self.home.audit("dcm", "node_failed", "failed", reason=effect.reason)
        await self.home.bus.publish("dcm.state", body)
        self._tell(effect.state)
        if effect.state == "leaving":  # first, so that they can still use the cluster while they stop
            await self.hosted.stopped()

    def _at(self, step: str) -> None:
        reached(step, self.home)

    def _tell(self, state: lifecycle_events.State) -> None:
        replica = self.home.replica
        self.told(state, replica.cluster.id if replica else "")

    async def _begin(self, effect: lifecycle_events.Begin) -> None:
        await self._background.close()  # what was asked in the stay before
        self._background = Background()
        self.home.boot_id = effect.boot_id
        self._global = self._proof = None
        self._places_asked = 0
        self.open.clear()
        self.waits = {}
        self.crashed.clear()
        self.home.boot_log.begin(effect.boot_id, self.started_at)
        await self.home.enter()
        await self.home.tell_repairs()
        await self.home.tell_broker()
        if self.home.replica is not None and self.home.replica.node.name != self.home.name:
            log.warning("%s; %s", *ignored_name(self.home.name, self.home.replica.node))
        self._at("j1")
        if self.home.replica is None:
            self.feed(lifecycle_events.OfflineAsked(self.home.problem or "its cluster data is missing", operator=False))
        elif (refusal := await self._original()) is not None:  # before its copy of the registry can vote, too
            self.feed(refusal)
        self._tell(self.machine.state)

    async def _record(self, effect: lifecycle_events.RecordStep) -> None:
        self.home.boot_log.record(effect.step, "", effect.event, effect.how)

    async def _start(self, effect: lifecycle_events.StartComponent) -> None:
        if self.machine.state == "leaving":  # it is to stop again: the next order
            return
        if self.retired(effect.name):
            return
        try:
            await self.lives.begin(effect.name, self.home.boot_id)
        except (CoveyError, OSError) as why:
            self.feed(lifecycle_events.ComponentFailed(effect.name, str(why)))
        else:
            self.feed(lifecycle_events.ComponentStarted(effect.name))

    async def _stop(self, effect: lifecycle_events.StopComponent) -> None:
        try:
            await self.lives.end(effect.name, effect.deadline, keep=effect.keep)
        except (CoveyError, OSError) as why:
            log.error("%s cannot be stopped: %s", effect.name, why)
        self.feed(lifecycle_events.ComponentStopped(effect.name))

    async def _open(self, effect: lifecycle_events.OpenFunctions) -> None:
        self.open.update(effect.functions)
        if "dcm.join" in effect.functions:
            self._at("j2")

    async def _close(self, effect: lifecycle_events.CloseFunctions) -> None:
        self.open.difference_update(effect.functions)

    async def _come_back(self, _effect: lifecycle_events.ComeBack) -> None:
        if self.machine.state == "failed" and self.home.replica is not None and not self.home.clusters.offline:
            log.info("rejoining after failure: %s", self.machine.reason)
            self.feed(lifecycle_events.Defined(self.home.server, new_id()))

    async def _keep_offline(self, effect: lifecycle_events.KeepOffline) -> None:
        await self.home.keep_offline(effect.offline)

    async def record_crash(self, effect: lifecycle_events.Crashed) -> None:
        """Log and publish a crash, and write its record."""
        self.crashed[effect.name] = effect.reason or f"status {effect.status}"
        log.error("%s crashed: %s", effect.name, self.crashed[effect.name])
        step = START_STEPS.get(effect.name)
        if step and self.machine.state != "online":  # the boot is not over
            self.home.boot_log.record(step, "", f"{effect.name} crashed: {self.crashed[effect.name]}", "failed")
        record: dict[str, Any] = {"name": effect.name, "status": effect.status, "reason": effect.reason, "at": _utc()}
        record["boot_id"] = self.home.boot_id
        if effect.name == "broker":
            await self.home.bus.wait_for_service("bus")
        await self.home.bus.publish("dcm.crash", record)
        if self.home.replica is None:  # there is no folder of a cluster
            return
        file = crash_records.keep_record(self.home, record)
        if effect.name != "broker":
            self._background.start(
                crash_records.keep_past(self.home, file.with_suffix(".pcapng")), "save the crash recording"
            )

    async def _refresh(self, _effect: lifecycle_events.RefreshLocal) -> None:
        """Apply the configuration changes that the node missed."""
        if self._global is None:
            return
        changed = [name for name in await self.home.refresh(self._global.renewed) if name != "nodes"]
        if changed:
            await self.home.audit("dcm", "local_refreshed", "done", changed=changed)
        verdict, here = self.machine.verdict, self.home.here()
        if verdict is not None and verdict.scenario == 1:  # a crash may have left the record of a replacement
            left = await asyncio.to_thread(self.home.store.replacement, here.cluster.id)
            if left is not None:
                if left.new == here.node.id:
                    await self.home.audit("dcm", "identity_replaced", "done", old=left.old, new=left.new)
                await asyncio.to_thread(self.home.store.drop_replacement, here.cluster.id)

    async def _erase(self, effect: lifecycle_events.EraseLocal) -> None:
        """The deletion of scenarios 2 and 4 is completed: only this cluster's local definition goes."""
        cluster, proof = self.home.here().cluster, self._proof
        about: dict[str, Any] = {"cluster": cluster.id, "name": cluster.name, "scenario": effect.verdict.scenario}
        try:
            if proof is not None and proof.replaced:
                kept = await asyncio.to_thread(quarantine, self.home.layout, cluster.id, proof.definition_id)
                about["quarantine"] = str(kept)
            write_document(self.home.layout.verdict_file, "verdict", effect.verdict)
            await asyncio.to_thread(self.home.store.erase_cluster, cluster.id)
        except (OSError, LocalDamaged) as why:
            log.error("cannot erase the data of %s, will retry: %s", cluster.name, why)
            asyncio.get_running_loop().call_later(ROOM_LOOK, self._order, effect)
            return
        await self.home.audit("dcm", "local_erased", "done", **about, proof=proof.proof() if proof else None)
        self.home.boot_id = ""
        await self.home.reload()
        self.feed(lifecycle_events.Erased())

    # --- what waits for others --------------------------------------------------------------------------------

    async def _read_global(self, _effect: lifecycle_events.ReadGlobal) -> lifecycle_events.Input:
        home = self.home
        original = await asyncio.to_thread(home.read_original)
        cluster, node = home.here().cluster, home.here().node
        local = copy_of(cluster.id, node)
        try:
            replacement = await asyncio.to_thread(home.store.replacement, cluster.id)
            found = await read_global(home.bus, cluster.id)
            entry = found.entry(node.number)
            if entry is None or entry.definition.definition_id != node.definition_id:
                await self._tombstone(cluster.id, node.definition_id)
        except CoveyError as why:
            if isinstance(why, Timeout | Overloaded):
                await self._slow_registry.wait()
            return lifecycle_events.GlobalRead(original, local, None, known=False, why=str(why))
        self._slow_registry.reset()
        self._global = found
        owner = found.owner(original)
        other = owner is not None and owner.number != node.number
        boot = ""
        if entry is not None:
            boot = await self._clone_at(entry.definition)
        return lifecycle_events.GlobalRead(
            original,
            local,
            copy_of(found.cluster.id, entry.definition if entry else None),
            why=home.original_problem,
            replacement=replacement,
            elsewhere=CloneEvidence(boot or None, f"{owner.name} ({owner.number})" if other and owner else None),
        )

    async def _tombstone(self, cluster_id: str, definition_id: str) -> None:
        """Make sure that a definition that the registry does not list was undefined; raises NotDefined when not so.

        A registry that was put back from an older copy does not list the node either, and that is no ground to erase.
        """
        value, revision = await read_value(self.home.bus, decision_key(definition_id), cluster_id)
        if standing(value) != "gone":
            raise NotDefined(*UNPROVED)
        self._proof = DefinitionStatus("gone", definition_id, revision=revision, replaced=bool(value.get("replaced")))

    async def _ask_verdict(self, _effect: lifecycle_events.AskVerdict) -> lifecycle_events.Input | None:
        """Ask other nodes whether the registry holds a tombstone for this node's definition."""
        home = self.home
        cluster, node = home.here().cluster, home.here().node
        known = who_knows(node, home.here().servers, NodeTable(home.nodes))
        begin = self._places_asked % len(known) if known else 0
        places = [*known[begin:], *known[:begin]][:VERDICT_PLACES]
        self._places_asked += len(places)
        problems: dict[str, CoveyError] = {}
        verdict = await ask_verdict(home.bus, places, cluster.id, node, problems)
        if verdict is None and problems:
            why, code = _unanswered(home.here(), problems)
            return lifecycle_events.GlobalRead(
                home.original, copy_of(cluster.id, node), None, known=False, why=why, code=code
            )
        if verdict is not None and verdict.standing == "defined":
            await self.renew([place for place in places if place.partition("#")[0] == verdict.place])
        if verdict is None or verdict.standing not in ("gone", "unknown"):
            return await self._original()  # a copy of the primary's disk takes itself for it, and finds no registry
        original = await asyncio.to_thread(home.read_original)
        if verdict.standing == "gone":
            self._proof = verdict
            return lifecycle_events.GlobalRead(original, copy_of(cluster.id, node), None, why=home.original_problem)
        why = str(NotDefined(*UNPROVED))
        return lifecycle_events.GlobalRead(original, copy_of(cluster.id, node), None, known=False, why=why)

    async def renew(self, places: list[str]) -> None:
        """Fetch the configuration from another node, in case the registry servers have moved."""
        node, cluster = self.home.here().node, self.home.here().cluster
        found = await ask_outcome(self.home.bus, places, Resolve(node.definition_id, cluster.id, node.definition_id))
        if found is not None and found.replica is not None:
            changed = await self.home.refresh(found.replica.renewed)
            log.info("fetched missed configuration changes from %s: %s", places[0].partition("#")[0], changed)

    async def _original(self) -> lifecycle_events.Input | None:
        """Return a refusal when another machine runs as this very node, at an address that is not this machine's."""
        home, here = self.home, self.home.here()
        place = await self._clone_at(here.node)
        if not place:
            return None
        own = copy_of(here.cluster.id, here.node)
        original = await asyncio.to_thread(home.read_original)
        return lifecycle_events.GlobalRead(original, own, own, elsewhere=CloneEvidence(place))

    async def _clone_at(self, node: NodeDefinition) -> str:
        """Return the defined endpoint at which another host runs as this node, or "".

        Silence costs a dial timeout, so that result is reused for as long as it took to get.
        """
        home, loop = self.home, asyncio.get_running_loop()
        began, asked = loop.time(), (home.boot_id, node)
        if self._no_clone and self._no_clone[0] == asked and began < self._no_clone[1]:
            return ""
        place = await same_node_elsewhere(home.bus, home.here().cluster.id, node, home.endpoints(), home.boot_id)
        self._no_clone = None if place else (asked, 2 * loop.time() - began)
        return place

    async def _replace(self, effect: lifecycle_events.ReplaceIdentity) -> lifecycle_events.Input:
        """Scenario 3, both or neither: a pending record, then the global id by compare-and-set, then the local one."""
        home = self.home
        here, new = home.here(), effect.original
        cluster_id = here.cluster.id

        def renamed(old: Replica) -> Replica:
            return msgspec.structs.replace(old, node=msgspec.structs.replace(old.node, id=new))

        try:
            found = await read_global(home.bus, cluster_id)
            entry = found.entry(here.node.number)
            if entry is None or entry.definition.definition_id != here.node.definition_id:
                raise NotDefined("this node was undefined concurrently")
            owner = found.owner(new)
            if owner is not None and owner.number != here.node.number:  # another machine with this id was quicker
                await asyncio.to_thread(home.store.drop_replacement, cluster_id)
                return lifecycle_events.Replaced(False, taken_by(f"{owner.name} ({owner.number})"))
            if entry.definition.id != new:
                await asyncio.to_thread(home.store.save, cluster_id, Replacement(entry.definition.id, new))
                self._at("r1")
                done = await home.bus.call("registry", "txn", **modify(entry, id=new), system=True, timeout=WRITE_TIME)
                if not done["succeeded"]:
                    raise CompareFailed("the node's registry entry was changed concurrently")
            self._at("r2")
            await home.refresh(renamed)
        except (CompareFailed, OSError) as why:
            log.warning("the node's id cannot be replaced now: %s", why)
            return lifecycle_events.Replaced(False)
        except CoveyError as why:
            log.info("the node's id will be replaced once the registry is writable: %s", why)
            return lifecycle_events.Replaced(False)
        self._at("r3")
        await home.audit("dcm", "identity_replaced", "done", old=here.node.id, new=new)
        await asyncio.to_thread(home.store.drop_replacement, cluster_id)
        self._global = None
        return lifecycle_events.Replaced(True)

    async def _discover(self, _effect: lifecycle_events.Discover) -> lifecycle_events.Input:
        self._at("j3")
        await self._try("resources", "discover", DISCOVERY_TIME)
        self._at("j8")
        return lifecycle_events.DiscoveryDone()

    async def _announce(self, _effect: lifecycle_events.Announce) -> lifecycle_events.Input:
        self._at("j9")
        if self.machine.state == "configuring":
            await self.hosted.settled(PLUGIN_JOIN_WAIT)
        return lifecycle_events.Announced(await self._try("liveness", "configured", CONFIGURED_TIME))

    async def _leave(self, _effect: lifecycle_events.Leave) -> lifecycle_events.Input:
        leaving = asyncio.ensure_future(self._try("liveness", "leave", LEAVE_TIME))
        hopeless = asyncio.ensure_future(self._no_primary())
        try:
            await asyncio.wait((leaving, hopeless), return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in (leaving, hopeless):
                task.cancel()
        return lifecycle_events.Left()

    async def _no_primary(self) -> None:
        """Wait until no primary is known: then nobody can take this node out of the view."""
        while True:
            try:
                if not (await self.home.bus.call("registry", "status", timeout=STATUS_TIME))["primary"]:
                    return
            except CoveyError:
                pass  # it may be that the registry is just ending; the leaving has its own time
            await asyncio.sleep(PRIMARY_LOOK)

    async def _try(self, service: str, verb: str, timeout: float) -> bool:
        try:
            await self.home.bus.call(service, verb, timeout=timeout)
        except CoveyError as why:
            log.warning("%s.%s: %s", service, verb, why)
            return False
        return True


def _unanswered(here: Replica, problems: dict[str, CoveyError]) -> tuple[str, str]:
    """Return reason and code for a node whom nobody tells how it stands; `problems` are by join place."""
    silent = f"no registry server of {here.cluster.name} responds"
    for number, node in sorted(here.nodes.nodes.items()):
        refusals = [problems.get(place) for place in join_places(node)] if number in here.servers.all else []
        if any(isinstance(one, WrongCluster) for one in refusals):
            return f"{silent}: {node.name} is in another cluster now, not in {here.cluster.id}", WrongCluster.code
    place, problem = next(iter(problems.items()))
    return f"{silent}, and no node can confirm this node's definition: {place.partition('#')[0]}: {problem.message}", ""


def _utc() -> str:
    return datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


_Perform = Callable[[Daemon, Any], Awaitable[None]]
_Ask = Callable[[Daemon, Any], Awaitable[lifecycle_events.Input | None]]
_INLINE: dict[type[Any], _Perform] = {
    lifecycle_events.StateChanged: Daemon._state,
    lifecycle_events.Begin: Daemon._begin,
    lifecycle_events.RecordStep: Daemon._record,
    lifecycle_events.StartComponent: Daemon._start,
    lifecycle_events.StopComponent: Daemon._stop,
    lifecycle_events.OpenFunctions: Daemon._open,
    lifecycle_events.CloseFunctions: Daemon._close,
    lifecycle_events.ComeBack: Daemon._come_back,
    lifecycle_events.KeepOffline: Daemon._keep_offline,
    lifecycle_events.Crashed: Daemon.record_crash,
    lifecycle_events.RefreshLocal: Daemon._refresh,
    lifecycle_events.EraseLocal: Daemon._erase,
}
_BESIDE: dict[type[Any], _Ask] = {
    lifecycle_events.ReadGlobal: Daemon._read_global,
    lifecycle_events.AskVerdict: Daemon._ask_verdict,
    lifecycle_events.ReplaceIdentity: Daemon._replace,
    lifecycle_events.Discover: Daemon._discover,
    lifecycle_events.Announce: Daemon._announce,
    lifecycle_events.Leave: Daemon._leave,
}
