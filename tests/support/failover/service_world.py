"""The failover state machines against a model of the registry, with partitions, crashes, pauses and failing actions.

The model has one lock with a lease. Each node sees the registry with a delay, and its writes are compare-and-swap.
The service is an address and a server. Only the server has processes, and its stop can hang, fail or have no effect.
Edits add a proxy, or a resource that cannot start. With a selector, labels change too.
A *frozen* host runs nothing while its clock goes on, like a paused virtual machine.
A *former* host is cut off for good, and a new one has its name. Its guard goes on.
"""

from random import Random
from typing import NamedTuple

from covey.components.management.failover.component.running.machine import Decision, ServiceMachine
from covey.components.management.failover.guard.runner import Runner
from covey.components.management.failover.model.fencing import FenceMachine, Target, released_services
from covey.components.management.failover.model.messages import Member, Mode, Order
from covey.components.management.failover.model.placement import Restore, Situation
from covey.components.management.failover.model.steps import Kill, Outcome, Step
from covey.components.records.failover import Definition, ResourceRef, State
from covey.components.records.label_states import LabelState
from covey.config.labels import NO_NODE
from msgspec.structs import replace

TICK = 0.1
FAULTS = ("partition", "kill", "power", "heal", "heal", "move", "pause", "crash", "stop", "standby")
OPERATIONS = ("edit", "edit", "restart", "misread")
RELABELLINGS = ("relabel", "relabel", "relabel", "catch up", "catch up", "switch")
ROLE = {"role": "web"}
ADDRESS, SERVER = ResourceRef("A", "address"), ResourceRef("B", "server")
PROXY, BROKEN = ResourceRef("C", "proxy"), ResourceRef("C", "broken")
WEB = Definition((ADDRESS, SERVER), nodes=("n1", "n2", "n3"))
EDITS = ((ADDRESS, SERVER), (ADDRESS, SERVER, PROXY), (ADDRESS, SERVER, BROKEN), (ADDRESS, PROXY, SERVER), (SERVER,))


class Lock(NamedTuple):
    """`taker` is the definition and the boot of the host that has taken it."""

    node: str
    token: int
    expires: float
    taker: tuple[str, int]


class Host:
    def __init__(self, name: str, world: World, definition_id: str = "first") -> None:
        self.name, self.world = name, world
        self.definition_id = definition_id
        self.boots = 0
        self.active: set[ResourceRef] = set()
        self.connected = self.daemon = True
        self.misreads = False
        self.is_frozen = False
        self.boot()

    def boot(self) -> None:
        self.boots += 1
        self.runner = Runner(self.world.definition, Order("keep", 0, self.world.now + 5))
        self.wanted = self.world.definition
        self.effects: list[tuple[float, Step | Kill]] = []
        self.stop_fault = ""
        self.unkillable = False
        self.restart()

    def restart(self) -> None:
        self.machine = ServiceMachine(self.name, self.definition_id)
        self.restore_seen_at: float | None = None
        self.mode: Mode | None = None
        self.token: int | None = None
        self.renewed = self.contact = self.world.now
        self.view: Situation | None = None

    def thaw(self, seconds: float) -> None:
        """The checks that were in flight have timed out."""
        self.is_frozen = False
        self.runner.discount_standstill(seconds)
        for at, effect in list(self.effects):
            if isinstance(effect, Step) and effect.operation == "monitor":
                self.effects.remove((at, effect))
                self.runner.done(self.world.now, effect, "failed")

    def guard(self) -> None:
        world, now = self.world, self.world.now
        for at, effect in [entry for entry in self.effects if entry[0] <= now]:
            self.effects.remove((at, effect))
            if isinstance(effect, Kill):
                self.runner.killed(effect, self.kill(effect))
            else:
                self.runner.done(now, effect, self.perform(effect))
        self.follow_definition()
        for effect in self.runner.advance(now):
            if isinstance(effect, Kill):
                self.effects.append((now, effect))
            elif isinstance(effect, Step):
                hangs = (effect.operation, effect.ref, self.stop_fault) == ("stop", SERVER, "hangs")
                slowest = 0.8 if effect.operation in ("start", "monitor") else 0.3
                self.effects.append((now + (20 if hangs else world.random.uniform(0, slowest)), effect))

    def follow_definition(self) -> None:
        runner, order = self.runner, self.runner.order
        runner.upcoming, runner.start_deferred = None, runner.definition.resources != self.wanted.resources
        if runner.start_deferred:
            is_claimed = order.mode == "run" and order.fingerprint == self.wanted.fingerprint
            is_cleared = runner.phase == "blocked" and order.epoch != runner.failures.epoch
            if (runner.phase == "stopped" or is_cleared) and (is_claimed or order.mode != "run"):
                self.runner = runner.replacement(self.wanted)
            elif is_claimed:
                runner.upcoming = self.wanted

    def kill(self, kill: Kill) -> str:
        if kill.first is not None:
            return ""
        if kill.interrupt:
            for _, effect in self.effects:  # A host that thaws late begins a stop together with the kill.
                if isinstance(effect, Step) and effect.operation == "stop":
                    self.runner.done(self.world.now, effect, "failed", "it was cancelled")
            self.effects.clear()
            self.world.kills += 1
        if self.unkillable and SERVER in self.active:
            return "it is blocked in the kernel"
        self.active.discard(SERVER)
        self.stop_fault = ""
        return ""

    def perform(self, step: Step) -> Outcome:
        unlucky = self.world.stormy and self.world.random.random() < 0.1
        if step.operation in ("start", "stop"):
            self.world.journal.append(f"{step.operation} {self.name}.{step.ref.key}")
        if step.operation == "probe" and self.misreads:
            return "unreadable"
        if step.operation == "start" and step.ref == BROKEN:
            return "failed"
        if step.operation == "start":
            self.active.add(step.ref)
            return "failed" if unlucky else "running"
        if step.operation == "stop":
            if step.ref == SERVER and self.stop_fault:
                return "stopped" if self.stop_fault == "has no effect" else "failed"
            if not (unlucky and self.world.relies_on_fencing):  # The removal of the address, too, can have no effect.
                self.active.discard(step.ref)
            return "stopped"
        return "running" if step.ref in self.active else "stopped"

    def component(self) -> None:
        world, definition, now = self.world, self.world.definition, self.world.now
        if self.token is not None and now >= self.renewed + definition.ttl - definition.margin:
            self.token = None
        if self.connected:
            self.contact = now
            if world.lock and world.lock.token == self.token:
                self.renew(world.lock)
            if world.random.random() < 0.6:
                world.members[self.name] = (self.report(), now + 4)
            if world.random.random() < 0.6:
                self.read_registry()
        if self.view is None:
            return
        decision = self.machine.decide(now, self.view, self.runner.status(now), self.token)
        self.mode = decision.mode or self.mode
        self.wanted = self.view.definition
        if self.mode:
            order = self.machine.make_order(self.view, self.mode)
            if self.mode != "leave" and self.token is not None:
                expires = self.renewed + definition.ttl
                order = replace(order, deadline=expires - definition.margin, expires=expires)
            elif self.mode == "keep":
                order = replace(order, deadline=self.contact + 5)
            self.runner.obey(order)
        self.guard()
        if self.connected:
            self.act(decision, self.view)

    def report(self) -> Member:
        status = replace(self.runner.status(self.world.now), disowns_lock=self.machine.is_lock_foreign)
        return Member({"web": status}, definition_id=self.definition_id)

    def read_registry(self) -> None:
        world = self.world
        self.restore_seen_at = self.restore_seen_at or world.now
        self.view = world.situation(self.restore_seen_at)
        self.seen_lock = world.lock
        has_my_name = self.token is None and self.view.holder == self.name
        self.machine.is_lock_foreign = has_my_name and not self.has_taken(world.lock)

    def has_taken(self, lock: Lock) -> bool:
        return lock.taker == (self.definition_id, self.boots)

    def renew(self, lock: Lock) -> None:
        world = self.world
        world.lock = lock._replace(expires=world.now + world.definition.ttl)
        self.token, self.renewed = lock.token, world.now

    def act(self, decision: Decision, view: Situation) -> None:
        world = self.world
        if decision.action == "acquire" and not world.lock:
            world.tokens += 1
            self.renew(Lock(self.name, world.tokens, world.now, (self.definition_id, self.boots)))
        elif decision.action == "adopt" and world.lock and world.lock.token == self.seen_lock.token:
            self.renew(world.lock)
        elif decision.action == "release":
            world.lock, self.token = None if world.lock and world.lock.token == self.token else world.lock, None
        elif decision.action == "fence":
            assert decision.node != self.name
            self.fence(decision.node)
        elif decision.state is not None and self.is_current(view):
            if view.definition.selector and decision.state.active and not view.state.is_owned_by(self.name):
                is_start = decision.state.owner == self.name and self.runner.phase != "found"
                assert not is_start or view.labels[self.name].caught_up, f"{self.name} has not caught up"
            world.state = decision.state

    def is_current(self, view: Situation) -> bool:
        """The comparisons of the agent's transaction."""
        world = self.world
        has_same_standby = (self.name in world.standby) == (self.name in view.standby)
        has_same_keys = world.state is view.state and world.definition is view.definition
        return has_same_keys and has_same_standby and world.held == view.held

    def fence(self, node: str) -> None:
        world = self.world
        target = Target(node, (world.situation(),), {})
        if (attempt := FenceMachine(self.name).for_service(world.now, target, "web")) and attempt.methods:
            world.hosts[node].power_off()
            world.fenced_after_failed_stop += node in world.state.blocked
            world.state = dict(released_services(target, target, attempt.methods[0]))["web"]

    def power_off(self) -> None:
        self.active.clear()
        self.daemon = False
        self.boot()


class World:
    def __init__(self, seed: int) -> None:
        self.random, self.now, self.stormy = Random(seed), 0.0, True
        self.definition = replace(WEB, failback=seed % 3 == 0, fence=("off",) * (seed % 4 == 1), failure_window=30)
        self.state, self.tokens = State(), 0
        self.faults = FAULTS + OPERATIONS if seed % 2 == 0 else FAULTS
        self.journal: list[str] = []
        self.standby: frozenset[str] = frozenset()
        self.kills = self.fenced_after_failed_stop = 0
        self.relies_on_fencing = bool(self.definition.fence)
        """Whether there are faults against which only fencing helps."""
        self.held = False
        self.restore: tuple[int, float] | None = None
        """The revision and the time of a restore, while its marker exists."""
        self.former_hosts: list[Host] = []
        self.lock: Lock | None = None
        self.members: dict[str, tuple[Member, float]] = {}
        self.labels = dict.fromkeys(WEB.nodes, LabelState(ROLE, ROLE))
        self.hosts = {name: Host(name, self) for name in WEB.nodes}

    @property
    def active_hosts(self) -> list[Host]:
        return [host for host in (*self.hosts.values(), *self.former_hosts) if host.active]

    def situation(self, known_since: float = 0.0) -> Situation:
        """Return what a node reads that has been in contact with the registry since some time."""
        restore = self.restore and Restore(self.restore[0], self.now - max(self.restore[1], known_since))
        members = {name: member for name, (member, until) in self.members.items() if until > self.now}
        holder = self.lock.node if self.lock else ""
        return Situation(
            "web",
            self.definition,
            self.state,
            members,
            holder,
            standby=self.standby,
            unfenceable={},
            labels=dict(self.labels),
            held=self.held,
            restore=restore,
            definition_ids={name: host.definition_id for name, host in self.hosts.items()},
        )

    def fault(self) -> None:
        host = self.random.choice([*self.hosts.values(), *(one for one in self.hosts.values() if one.active)])
        if SERVER in host.active and self.random.random() < 0.5:
            host.stop_fault = self.random.choice(["hangs", "fails", "has no effect"])
            host.unkillable = self.relies_on_fencing and self.random.random() < 0.5
        self.inject(self.random.choice(self.faults), host)
        if self.state.paused and self.random.random() < 0.4:
            self.resume()

    def inject(self, fault: str, host: Host) -> None:
        match fault:
            case "partition":
                host.connected = False
            case "kill":
                host.daemon = False
            case "power":
                host.power_off()
            case "heal":
                self.heal()
            case "move":
                self.state = replace(self.state, target=self.random.choice(WEB.nodes))
            case "pause":
                self.state = replace(self.state, paused=True)
            case "crash":
                host.active.discard(SERVER)
            case "stop":
                self.state = replace(self.state, stopped=True)
            case "standby":
                self.standby = frozenset([host.name])
            case "edit":
                self.edit(*self.random.choice(EDITS))
            case "restart":
                self.state = replace(self.state, restart=self.state.active)
            case "misread":
                host.misreads = True
            case "relabel":
                self.labels[host.name] = LabelState({} if self.labels[host.name].present else ROLE)
            case "catch up":
                self.labels = {name: LabelState(each.present, each.present) for name, each in self.labels.items()}
            case "switch":
                self.select(None if self.definition.selector else ROLE)

    def edit(self, *resources: ResourceRef) -> None:
        self.definition = replace(self.definition, resources=resources)

    def select(self, selector: dict[str, str] | None) -> None:
        self.definition = replace(self.definition, nodes=(NO_NODE,) if selector else WEB.nodes, selector=selector)

    def resume(self) -> None:
        self.state = replace(self.state, paused=False, epoch=self.state.epoch + 1)

    def heal(self) -> None:
        self.standby = frozenset()
        self.held = False
        if self.state.stopped:
            self.state = replace(self.state, stopped=False)
        for host in self.hosts.values():
            if not host.daemon:
                host.restart()
            host.connected = host.daemon = True
            host.misreads = False

    def run(self, seconds: float) -> None:
        for _ in range(int(seconds / TICK)):
            self.tick()

    def tick(self) -> None:
        self.now += TICK
        if self.lock and self.lock.expires <= self.now:
            self.lock = None
        if self.stormy and self.random.random() < TICK / 6:
            self.fault()
        for host in (*self.former_hosts, *self.hosts.values()):
            if host.is_frozen:
                continue
            host.guard()
            if host.daemon:
                host.component()
            active = [one.name for one in self.active_hosts]
            assert len(active) < 2, f"active on {active} at {self.now:.1f} s"


def storm(seed: int, *, with_labels: bool = False) -> World:
    world = World(seed)
    if with_labels:
        world.select(ROLE)
        world.faults += RELABELLINGS
    world.run(300)
    if with_labels:
        world.select(ROLE)
        world.labels = {"n1": LabelState(), "n2": LabelState(ROLE, ROLE), "n3": LabelState()}
    world.stormy = False
    world.heal()
    world.edit(*WEB.resources)
    if world.state.paused:
        world.resume()
    world.run(60)
    for host in world.hosts.values():  # An operator resolves what is left.
        if host.unkillable and host.runner.phase != "running":
            host.power_off()
            world.heal()
        host.stop_fault, host.unkillable = "", False
    if world.state.blocked:
        world.state = replace(world.state.unblocked(), epoch=world.state.epoch + 1)
    world.run(60)
    assert sorted(len(host.active) for host in world.hosts.values()) == [0, 0, 2], world.situation()
    return world


def calm(*resources: ResourceRef, nodes: tuple[str, ...] = WEB.nodes, kill: bool = True) -> World:
    """Return a world with a fence command and without faults, where n2 runs the service because of a move."""
    world = World(1)
    world.stormy = False
    world.definition = replace(world.definition, resources=resources, nodes=nodes, kill=kill, failure_window=600)
    world.state = State(target="n2")
    for host in world.hosts.values():
        host.boot()
    assert observe(world, 10) == [f"start n2.{ref.key}" for ref in resources]
    return world


def observe(world: World, seconds: float) -> list[str]:
    """Return the starts and stops of the next seconds."""
    world.journal = []
    world.run(seconds)
    assert not world.state.blocked and not world.fenced_after_failed_stop
    return world.journal
