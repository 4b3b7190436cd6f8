"""A replicated service on modelled hosts, with a modelled registry and modelled databases.

The service machine, the guard's `Runner` and `Replica`, and the worker's steps are the product's. `Daemon` stands in
for the agent, and `Guard` for the guarded service. The registry is always available to a host that is connected.
"""

import asyncio
import dataclasses
import math
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from random import Random
from typing import Any, NamedTuple

import covey
from covey.components.management.failover.component.running.agent import KEEP_SECONDS
from covey.components.management.failover.component.running.machine import Decision, ServiceMachine
from covey.components.management.failover.guard.replica import Replica
from covey.components.management.failover.guard.runner import Runner
from covey.components.management.failover.model.messages import Member, Order, Status
from covey.components.management.failover.model.placement import Restore, Situation
from covey.components.management.failover.model.steps import Cancel, Effect, Kill, Step
from covey.components.management.failover.model.worker_messages import Perform, Result
from covey.components.management.failover.worker.instance import perform_on_instance
from covey.components.records.failover import Definition, ResourceRef, Roster, State
from msgspec.structs import replace

from .model_database import Data, Database, Databases

TICK = 0.1
MEMBER_LEASE_SECONDS = 4.0
DATABASE = ResourceRef("Database", "main", replicated=True)


class Channel:
    """Delivers values in order, each after `delay`."""

    def __init__(self) -> None:
        self.delay = 0.0
        self._queue: deque[tuple[float, Any]] = deque()

    def send(self, now: float, value: Any) -> None:
        self._queue.append((now + self.delay, value))

    def receive(self, now: float) -> Any:
        """Return the newest value that has arrived, or None."""
        value = None
        while self._queue and self._queue[0][0] <= now:
            value = self._queue.popleft()[1]
        return value


class Lock(NamedTuple):
    node: str
    token: int
    expires: float
    boot: int = 0
    """The boot of the host that has taken it."""


class Registry:
    """`contents` is replaced by each change, so a host's view is an earlier value of it."""

    def __init__(self, contents: Situation) -> None:
        self.contents = contents
        self.lock: Lock | None = None
        self.revision = 0
        self.leases: dict[str, float] = {}

    def change(self, **fields: Any) -> None:
        self.revision += 1
        self.contents = dataclasses.replace(self.contents, **fields)

    def change_state(self, **fields: Any) -> None:
        self.change(state=replace(self.contents.state, **fields))

    def set_lock(self, lock: Lock | None) -> None:
        self.lock = lock
        if (holder := lock.node if lock else "") != self.contents.holder:
            self.change(holder=holder)

    def is_held_with(self, token: int | None) -> bool:
        return self.lock is not None and self.lock.token == token

    def accepts(self, view: Situation, token: int | None) -> bool:
        """The comparisons of the agent's transaction."""
        is_unchanged = view.state is self.contents.state and view.held == self.contents.held
        return is_unchanged and (token is None or self.is_held_with(token))

    def expire(self, now: float) -> None:
        if self.lock and self.lock.expires <= now:
            self.set_lock(None)
        alive = {node: member for node, member in self.contents.members.items() if self.leases[node] > now}
        if len(alive) < len(self.contents.members):
            self.change(members=alive)


@dataclass
class Call:
    step: Step
    finish: Callable[[Step, Result], None]
    due_at: float = 0.0
    cancel: asyncio.Event = field(default_factory=asyncio.Event)
    work: Coroutine[Any, Any, Result] | None = None


class Guard:
    """It runs only when something has happened or its machines have asked for it, as the real one does."""

    def __init__(self, world: World, database: Database, order: Order) -> None:
        self._world, self._database = world, database
        self._runner = Runner(world.definition, order, inherited=order.mode in ("run", "stop") and bool(order.expires))
        self._replica = Replica(DATABASE)
        self._calls: list[Call] = []
        self._wake_at = 0.0
        self.status = Status()

    def obey(self, order: Order) -> None:
        self._runner.obey(order)
        self._wake_at = 0.0

    def run(self, has_daemon: bool) -> None:
        if has_daemon != self._runner.has_daemon:
            self._runner.has_daemon, self._wake_at = has_daemon, 0.0
        for _ in range(10):
            for call in [call for call in self._calls if call.due_at <= self._world.now]:
                self._resume(call)
            if self._world.now < self._wake_at:
                return
            self._advance(self._world.now)

    def _advance(self, now: float) -> None:
        runner, replica = self._runner, self._replica
        self._wake_at = math.inf
        runner.start_deferred = replica.busy
        for effect in runner.advance(now):
            self._perform(effect, self._finish_for_runner)
        replica.obey(now, runner.order.assignment, runner.duty)
        for effect in replica.advance(now):
            self._perform(effect, self._finish_for_replica)
        self._wake_at = min(self._wake_at, runner.wake_at(now) or math.inf, replica.wake_at(now) or math.inf)
        status, instance = runner.status(now), replica.report(now)
        is_probing = instance is None and status.phase in ("stopped", "found")
        self.status = replace(status, instance=instance, phase="probing" if is_probing else status.phase)

    def _perform(self, effect: Effect, finish: Callable[[Step, Result], None]) -> None:
        if isinstance(effect, Step):
            self._calls.append(Call(effect, finish))
        elif isinstance(effect, Cancel):
            for call in self._calls:
                if call.step is effect.step:
                    call.cancel.set()
        else:
            self._kill(effect)

    def _kill(self, kill: Kill) -> None:
        for call in list(self._calls) if kill.interrupt else ():
            self._finish(call, Result(0, "failed", "it was killed"))
        self._database.crash()
        self._runner.killed(kill)
        self._wake_at = 0.0

    def _resume(self, call: Call) -> None:
        step = call.step
        if call.work is None:
            request = Perform(0, step.operation, step.ref, None, assignment=step.assignment)
            call.work = perform_on_instance(self._database, request, call.cancel)
        try:
            while call.due_at <= self._world.now:
                call.due_at = self._world.now + call.work.send(None)
        except StopIteration as end:
            self._finish(call, end.value)
        except covey.CoveyError as error:
            self._finish(call, Result(0, "failed", error.message))

    def _finish(self, call: Call, result: Result) -> None:
        self._calls.remove(call)
        call.finish(call.step, result)
        self._wake_at = 0.0

    def _finish_for_runner(self, step: Step, result: Result) -> None:
        self._runner.done(self._world.now, step, result.outcome, result.reason)

    def _finish_for_replica(self, step: Step, result: Result) -> None:
        self._replica.done(self._world.now, step, result)
        if result.instance and (result.instance.role == "primary") != (self._runner.duty == "primary"):
            self._runner.recheck(step.ref)


class Daemon:
    """`changes` come from the registry, `reports` go to it, and `orders` go to the guard."""

    def __init__(self, host: Host) -> None:
        self._host, self._world, self._registry = host, host.world, host.world.registry
        self._machine = ServiceMachine(host.name)
        self.changes, self.reports, self.orders = Channel(), Channel(), Channel()
        self.view: Situation | None = None
        self._order: Order | None = None
        self._sent: Order | None = None
        self._obeyed: Order | None = None
        self._token: int | None = None
        self._renewed_at = self._contact_at = self._decided_at = self._resumed_at = self._world.now
        self._started_at = self._world.now
        self._inputs: tuple[Any, ...] = ()

    def run(self) -> None:
        host, now = self._host, self._world.now
        if host.overstays:
            self._renewed_at = math.floor(now)
        if now >= self._renewed_at + self._world.definition.ttl - self._world.definition.margin:
            self._token = None
        if self.view is not None:
            self._decide(now, self.view)
            self._send_order(now)
        if host.connected:
            self._talk_to_registry(now)

    def _talk_to_registry(self, now: float) -> None:
        host, registry = self._host, self._registry
        if now >= self._contact_at + 1:
            self._contact_at = now
            if registry.is_held_with(self._token):
                self._hold(registry.lock.token)
            elif not host.overstays:
                self._token = None
        registry.leases[host.name] = now + MEMBER_LEASE_SECONDS
        statuses = {"db": host.guard.status} if host.guard else {}
        self.reports.send(now, Member(statuses, generation=self.view.generation if self.view else 0))
        member = self.reports.receive(now)
        if member is not None and member != registry.contents.members.get(host.name):
            registry.change(members=registry.contents.members | {host.name: member})
        if not registry.contents.generation:
            registry.change(generation=registry.revision + 1)
        self.changes.send(now, registry.contents)
        self.view = self.changes.receive(now) or self.view

    def _decide(self, now: float, view: Situation) -> None:
        host = self._host
        has_obeyed = self._obeyed is not None and self._order == replace(self._obeyed, deadline=None, expires=None)
        status = host.guard.status if host.guard and has_obeyed else None
        inputs = view, status, self._token, host.connected
        if inputs == self._inputs and now < self._decided_at + 1:
            return
        self._inputs, self._decided_at = inputs, now
        lock = self._registry.lock
        has_my_name = self._token is None and view.holder == host.name
        self._machine.is_lock_foreign = has_my_name and lock is not None and lock.boot != host.boot
        if view.restore is not None:
            view = dataclasses.replace(view, restore=view.restore._replace(age=now - self._started_at))
        decision = self._machine.decide(now, view, status, self._token)
        if mode := decision.mode or (self._order and self._order.mode):
            if self._order and self._order.paused and view.state.unguarded and view.state.owner == host.name:
                self._resumed_at = now
            self._order = self._machine.make_order(view, mode)
        if host.connected:
            self._act(decision, view)

    def _send_order(self, now: float) -> None:
        host, definition, order = self._host, self._world.definition, self._order
        if order is None:
            return
        if order.mode != "leave" and self._token is not None:
            expires = self._renewed_at + definition.ttl
            order = replace(order, deadline=expires - definition.margin, expires=expires)
        elif order.mode == "keep":
            order = replace(order, deadline=max(self._contact_at, self._resumed_at) + KEEP_SECONDS)
        if order != self._sent or host.guard is None:
            self._sent = order
            self.orders.send(now, order)
        if (arrived := self.orders.receive(now)) is not None:
            self._obeyed = arrived
            host.guard = host.guard or Guard(self._world, host.database, arrived)
            host.guard.obey(arrived)

    def _act(self, decision: Decision, view: Situation) -> None:
        registry, name = self._registry, self._host.name
        if decision.action == "acquire" and registry.lock is None:
            self._hold(registry.revision + 1)
        elif decision.action == "adopt" and registry.lock and registry.lock.node == name:
            self._hold(registry.lock.token)
        elif decision.action == "release":
            if registry.is_held_with(self._token):
                registry.set_lock(None)
            self._token = None
        elif decision.state is not None and registry.accepts(view, self._token):
            state = decision.state
            self._world.log(f"{name} stores owner={state.owner} active={state.active} {state.roster}")
            registry.change(state=state)

    def _hold(self, token: int) -> None:
        self._token, self._renewed_at = token, self._world.now
        expires = self._world.now + self._world.definition.ttl
        self._registry.set_lock(Lock(self._host.name, token, expires, self._host.boot))


class Host:
    """One that `overstays` never notices the end of its lease, so its guard does not demote."""

    def __init__(self, name: str, world: World) -> None:
        self.name, self.world = name, world
        self.database = world.databases.instances[name]
        self.connected, self.overstays = True, False
        self.boot = 0
        self.guard: Guard | None = None
        self.daemon: Daemon | None = Daemon(self)

    def power_off(self) -> None:
        self.boot += not self.world.has_containers
        self.guard = self.daemon = None
        self.database.crash()

    def heal(self) -> None:
        self.daemon = daemon = self.daemon or Daemon(self)
        daemon.changes.delay = daemon.reports.delay = daemon.orders.delay = 0.0
        self.connected = True
        self.overstays = self.database.cut = self.database.stalled = self.database.full = self.database.slow = False
        self.database.held_at = None


class World:
    """The first node has a database, which is `in_use` or stopped. Clients write to each primary in `written`."""

    def __init__(self, seed: int, nodes: int, *, timelines: bool = True, in_use: bool = True, **settings: Any) -> None:
        names = tuple(f"n{number + 1}" for number in range(nodes))
        self.random, self.now = Random(seed), 0.0
        self.has_containers = seed % 2 == 0
        """Whether the hosts keep their boot ids through a loss of power."""
        self.journal: list[str] = []
        self.definition = Definition((DATABASE,), names, **{"failure_window": 30} | settings)
        addresses = {name: f"address-of-{name}" for name in names}
        self.registry = Registry(Situation("db", self.definition, State(), addresses=addresses, unfenceable={}))
        self.databases = Databases(names, self.random, timelines, self.log)
        self.hosts = {name: Host(name, self) for name in names}
        self.written = set(names)
        first = self.hosts["n1"].database
        first.data = Data(self.databases.new_id(), "origin", log=[0])
        first.role = "primary" if in_use else "stopped"

    def log(self, text: str) -> None:
        self.journal.append(f"{self.now:6.1f} {text}")

    @property
    def roster(self) -> Roster | None:
        return self.registry.contents.replication.roster

    @property
    def is_redundant(self) -> bool:
        """Whether there is one primary, which waits for all other instances, and all may take over."""
        instances, roster = self.databases.instances, self.roster
        if len(self.databases.primaries) != 1 or roster is None:
            return False
        (primary,) = self.databases.primaries
        replicas = {each.data.data_id for each in instances.values() if each.streaming}
        is_recorded = roster.synced == {node: each.data.data_id for node, each in instances.items()}
        return is_recorded and len(replicas) == len(instances) - 1 and set(primary.wait_for) == replicas

    def tick(self) -> None:
        self.now += TICK
        self.registry.expire(self.now)
        for host in self.hosts.values():
            if host.daemon:
                host.daemon.run()
            if host.guard:
                host.guard.run(has_daemon=host.daemon is not None)
        for primary in self.databases.primaries:
            if primary.node in self.written:
                primary.write()
            primary.send()

    def run(self, seconds: float, until: Callable[[], object] = lambda: False) -> bool:
        """Return whether the condition came to hold in time."""
        for _ in range(round(seconds / TICK)):
            self.tick()
            if until():
                return True
        return False

    def restore_registry(self, backup: Situation, held: bool = False) -> None:
        """All daemons are stopped for it, but guards and databases go on. The backup's leases begin again."""
        registry = self.registry
        for host in self.hosts.values():
            host.daemon = None
        lock = Lock(
            backup.holder, backup.state.token, self.now + self.definition.ttl, self.hosts[backup.holder or "n1"].boot
        )
        registry.set_lock(lock if backup.holder else None)
        registry.leases = dict.fromkeys(backup.members, self.now + MEMBER_LEASE_SECONDS)
        restore = Restore(registry.revision + 1, age=0.0)
        registry.change(state=backup.state, members=backup.members, generation=0, held=held, restore=restore)

    def heal(self) -> None:
        """End all faults, and undo the commands that keep instances from running."""
        for host in self.hosts.values():
            host.heal()
        state = self.registry.contents.state
        self.registry.change(state=replace(state.resumed(), stopped=False), standby=frozenset(), held=False)
        self.written = set(self.hosts)
