"""The fencing of nodes with several services, through power losses, partitions, restarts and pauses.

The registry is one shared model, and a guard starts and stops at once. A device turns a host off, whereas a command
only cuts its storage, so that the host keeps its services until their deadlines.
"""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

import pytest
from covey.components.management.failover.component.running.machine import ServiceMachine
from covey.components.management.failover.model import fencing
from covey.components.management.failover.model.fencing import Attempt, FenceMachine, Level, Target, released_services
from covey.components.management.failover.model.messages import Device, Member, Status
from covey.components.management.failover.model.placement import Situation
from covey.components.records.failover import Definition, ResourceRef, State
from msgspec.structs import replace
from support.seeds import random_seeds

TICK = 0.25
NODES = ("n1", "n2", "n3")
LEASES = {"web": 8.0, "db": 30.0}
VIEW_SECONDS, REPORT_SECONDS = 3.0, 4.0


@dataclass
class Fencing:
    before: Target
    attempt: Attempt
    decide: Callable[[Target], Attempt | None]
    ends_at: float


class Host:
    def __init__(self, name: str, world: World) -> None:
        self.name, self.world = name, world
        self.active: dict[str, float] = {}  # The deadline of each service.
        self.seen_at = 0.0
        self.powered = self.connected = True
        self.fencings = 0
        self.restart()

    def restart(self) -> None:
        self.machines = {name: ServiceMachine(self.name) for name in LEASES}
        self.tokens: dict[str, int] = {}
        self.fencer = FenceMachine(self.name)
        self.fencing: Fencing | None = None

    def power_off(self) -> None:
        self.powered = self.connected = False
        self.active.clear()

    def status(self, name: str) -> Status:
        world = self.world
        phase = "running" if name in self.active else "stopped"
        if name in self.active and name not in self.tokens:
            phase = "found"
        return Status(phase, world.definitions[name].fingerprint, world.states[name].epoch)

    def step(self) -> None:
        world = self.world
        self.active = {name: deadline for name, deadline in self.active.items() if world.now < deadline}
        if not self.connected:
            self.restart()
            return
        self.seen_at = world.now
        world.members[self.name] = Member({name: self.status(name) for name in LEASES})
        self.fencer.observe(
            world.now, {name: "boot" for name, host in world.hosts.items() if host.is_seen(VIEW_SECONDS)}
        )
        for name in LEASES:
            self.manage(name)
        for node in NODES:
            self.begin_fencing(node, lambda target: self.fencer.for_absence(world.now, target))
        if self.fencing:
            self.continue_fencing(self.fencing)

    def is_seen(self, seconds: float) -> bool:
        return self.world.now < self.seen_at + seconds

    def manage(self, name: str) -> None:
        world, definition = self.world, self.world.definitions[name]
        if world.states[name].paused_for == self.name and not world.situation(name).holder:
            world.states[name] = world.states[name].resumed()
        token = self.tokens.get(name)
        decision = self.machines[name].decide(world.now, world.situation(name), self.status(name), token)
        if token is not None:
            world.locks[name] = self.name, token, world.now + definition.ttl
        if decision.mode == "run":
            self.active[name] = world.now + definition.ttl - definition.margin
        elif decision.mode == "leave" and name in self.active:
            self.active[name] = float("inf")
        elif decision.mode == "stop":
            self.active.pop(name, None)
        if decision.action in ("acquire", "adopt") and not world.is_being_fenced(self.name):
            world.last_token += 1
            self.tokens[name] = world.locks[name][1] if decision.action == "adopt" else world.last_token
            world.locks[name] = self.name, self.tokens[name], world.now + definition.ttl
        elif decision.action == "release":
            del world.locks[name], self.tokens[name]
        elif decision.action == "write":
            world.states[name] = decision.state
        elif decision.action == "fence":
            self.begin_fencing(decision.node, lambda target: self.fencer.for_service(world.now, target, name))

    def begin_fencing(self, node: str, decide: Callable[[Target], Attempt | None]) -> None:
        world = self.world
        if self.fencing or world.is_being_fenced(node):
            return
        attempt = decide(target := world.target(node))
        if attempt and not self.fencer.recent_failure(world.now, node, attempt):
            self.fencing = Fencing(target, attempt, decide, world.now + world.random.uniform(0.5, 6))

    def continue_fencing(self, current: Fencing) -> None:
        world, victim = self.world, self.world.hosts[current.before.node]
        again = current.decide(world.target(victim.name))
        if again is None or again.action != current.attempt.action:
            self.fencing = None
        if self.fencing is None or world.now < current.ends_at:
            return
        self.fencing = None
        is_broken = world.stormy and world.random.random() < 0.2
        if is_broken or not current.attempt.methods or (current.attempt.refusal and victim.powered):
            self.fencer.failed(world.now, victim.name, current.attempt, "it failed")
            return
        method = current.attempt.methods[0]
        if current.attempt.action == "off":
            victim.fencings += 1
            assert victim.fencings == 1, f"{victim.name} is fenced twice"
            assert not victim.is_seen(2 * TICK), f"{victim.name} is fenced although it is back"
            assert not any(world.states[name].paused for name in victim.active), (
                f"{victim.name} is fenced with a paused service"
            )
        world.outcomes.add(current.attempt.action if isinstance(method, Level) else "command")
        world.states |= released_services(current.before, world.target(victim.name), method)
        if isinstance(method, Level):
            victim.power_off()
            world.members.pop(victim.name, None)
            world.locks = {name: lock for name, lock in world.locks.items() if lock[0] != victim.name}


class World:
    def __init__(self, seed: int) -> None:
        self.random, self.now, self.stormy = Random(seed), 0.0, True
        command = ("cut", "{node}") if seed % 3 == 0 else ()
        self.devices = {} if command else {"pdu": Device(NODES, "fence_pdu", after=0 if seed % 3 == 1 else None)}
        self.definitions = {
            name: Definition((ResourceRef("A", name),), lease=lease, fence=command) for name, lease in LEASES.items()
        }
        self.states = dict.fromkeys(LEASES, State())
        self.locks: dict[str, tuple[str, int, float]] = {}
        self.members: dict[str, Member] = {}
        self.outcomes: set[str] = set()
        self.last_token = 0
        self.hosts = {name: Host(name, self) for name in NODES}

    def situation(self, name: str) -> Situation:
        holder = self.locks[name][0] if name in self.locks else ""
        fenceable = frozenset(NODES if self.devices else ())
        return Situation(name, self.definitions[name], self.states[name], self.members, holder, fenceable=fenceable)

    def target(self, node: str) -> Target:
        return Target(node, tuple(map(self.situation, LEASES)), self.devices)

    def is_being_fenced(self, node: str) -> bool:
        return any(host.fencing and host.fencing.before.node == node for host in self.hosts.values())

    def fault(self) -> None:
        """A majority stays connected, so a node is lost only after the last one has returned."""
        if not all(host.connected for host in self.hosts.values()):
            self.heal()
            return
        host = self.hosts[self.states[self.random.choice(list(LEASES))].owner or "n1"]
        match self.random.choice(["power", "partition", "restart", "power during a restart", "pause"]):
            case "power":
                host.power_off()
            case "partition":
                host.connected = False
            case "restart":
                self.pause(host, list(host.active), host.name)
            case "power during a restart":
                self.pause(host, list(host.active), host.name)
                host.power_off()
            case "pause":
                self.pause(host, list(host.active)[:1], "")

    def pause(self, host: Host, names: list[str], restarting: str) -> None:
        for name in names:
            self.states[name] = replace(self.states[name], paused=True, paused_for=restarting)
            host.manage(name)
            host.manage(name)
        host.connected = False

    def heal(self) -> None:
        for host in self.hosts.values():
            host.powered = host.connected = True
            host.fencings = 0
            host.step()
        self.states = {name: state.resumed() for name, state in self.states.items()}

    def run(self, seconds: float) -> None:
        for _ in range(int(seconds / TICK)):
            self.now += TICK
            self.locks = {name: lock for name, lock in self.locks.items() if self.now < lock[2]}
            self.members = {
                name: each for name, each in self.members.items() if self.hosts[name].is_seen(REPORT_SECONDS)
            }
            if self.stormy and self.random.random() < TICK / 15:
                self.fault()
            for host in self.hosts.values():
                host.step()
            for name in LEASES:
                assert len(self.owners(name)) < 2, f"{name} is active on {self.owners(name)}"

    def owners(self, name: str) -> list[str]:
        return [node for node, host in self.hosts.items() if name in host.active]


def storm(seed: int) -> World:
    world = World(seed)
    world.run(400)
    world.stormy = False
    world.heal()
    world.run(40)
    assert all(map(world.owners, LEASES))
    return world


@pytest.mark.slow
def test_a_lost_node_is_fenced_once_and_no_service_has_two_owners() -> None:
    assert set().union(*(storm(seed).outcomes for seed in random_seeds(3))) == {"off", "status", "command"}


@pytest.mark.parametrize(
    ("seed", "seconds", "has_moved"), [(1, 10, True), (2, 7, False), (2, 16, True), (0, 25, False)]
)
def test_only_a_power_off_ends_the_wait_for_the_longer_lease(seed: int, seconds: float, has_moved: bool) -> None:
    world = World(seed)
    world.stormy = False
    world.run(5)
    world.hosts["n1"].power_off()
    world.run(seconds)
    assert world.owners("db") == (["n2"] if has_moved else [])


def ignore_pauses(monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(Target, "refusal", "")
    return "with a paused service"


def ignore_the_return(monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(fencing, "_waits_for_fencing", lambda *_: True)
    return "although it is back|is active on"


def fence_for_each_service(monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(fencing.FenceCommand, "__eq__", lambda one, other: one.service == other.service)
    return "twice"


@pytest.mark.slow
@pytest.mark.parametrize("mutant", [ignore_pauses, ignore_the_return, fence_for_each_service])
def test_mutants_are_caught(mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(AssertionError, match=mutant(monkeypatch)):
        for seed in range(0, 300, 3):  # The services of these seeds have a command.
            storm(seed)
