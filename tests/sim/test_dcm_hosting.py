"""`HostMachine` under random crashes, blocks, restarts and joins: its invariants hold, and it recovers."""

import random

import pytest
from covey.components.daemon.hosting.machine import Effect, HostMachine, Inspect, PluginSettings, Start, Stop
from covey.components.dcm.plugins.declaration import Declaration, Inspection
from covey.plugins.hookspecs import Component
from support.seeds import random_seeds

WRITES = "registry.writes"
OFFERS = {
    "base": {"base": (WRITES,)},
    "middle": {"middle": ("base",)},
    "top": {"top": ("middle", "base")},
    "ping": {"ping.early": (WRITES,), "ping.late": ("pong",)},  # these two need each other, without a cycle
    "pong": {"pong": ("ping.early",)},
    "plain": {},
    "eager": {"eager.early": (WRITES,), "eager.late": ("top",)},  # this one starts before the component that it needs
}


class World:
    """Performs the machine's effects, each at a random later time."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.machine = HostMachine([Component("registry", "", "a:b", {WRITES: ()})])
        self.now = 0.0
        self.joined = False
        self.pending: list[Effect] = []
        self.processes: set[str] = set()

    def disturb(self) -> None:
        name = self.random.choice(list(OFFERS))
        match self.random.randrange(5):
            case 0 if name in self.processes:
                self.processes.remove(name)
                self.machine.exited(self.now, name, 1, "crashed")
            case 1:
                draw = self.random.random
                self.machine.configure(
                    {plugin: PluginSettings("blocked" * (draw() < 0.1)) for plugin in OFFERS if draw() < 0.9}
                )
            case 2 if name in self.machine.plugins:
                self.machine.restart(name)
            case 3:
                self.join(self.random.random() < 0.7)
            case _:
                self.now += 40

    def join(self, joined: bool) -> None:
        self.joined = joined
        self.machine.set_node_state(joined=joined, functions=[WRITES], moving=not joined and self.random.random() < 0.5)

    def step(self, faulty: bool) -> None:
        self.now += 0.1
        match self.pending.pop(self.random.randrange(len(self.pending))) if self.pending else None:
            case Inspect(name):
                broken = faulty and self.random.random() < 0.2
                inspection = (
                    Inspection(problem="import") if broken else Inspection(Declaration(name, "a:b", OFFERS[name]))
                )
                self.machine.inspected(self.now, name, inspection)
            case Stop(name):
                self.processes.discard(name)
                self.machine.stopped(name)
        for name in sorted(self.processes):
            ready = {WRITES, *self.machine.functions}
            self.machine.ready(
                self.now, name, [function for function, needs in OFFERS[name].items() if ready >= set(needs)]
            )
        for effect in self.machine.advance(self.now):
            self.check(effect)
            self.pending.append(effect)
        for name in self.machine.plugins:
            state, reason = self.machine.status(name)
            assert state == "running" or reason

    def check(self, effect: Effect) -> None:
        if isinstance(effect, Start):
            assert self.joined and effect.name not in self.processes
            ready = {WRITES, *self.machine.functions}
            assert any(ready >= set(needs) for needs in OFFERS[effect.name].values() or [()])
            self.processes.add(effect.name)
        if isinstance(effect, Stop) and effect.name == "base" and "base" in self.machine.functions:
            assert not self.processes & {"middle", "top"}, "dependants stop first"
        if isinstance(effect, Stop) and effect.name == "top" and "top" in self.machine.functions:
            assert "eager" not in self.processes, "a dependant that started earlier also stops first"


@pytest.mark.slow
@pytest.mark.parametrize("seed", random_seeds(10))
def test_all_components_run_once_the_faults_end(seed: int) -> None:
    world = World(seed)
    for _ in range(300):
        if world.random.random() < 0.2:
            world.disturb()
        world.step(faulty=True)
    world.machine.configure(dict.fromkeys(OFFERS, PluginSettings()))
    world.join(True)
    for turn in range(120):
        world.now += 61 * (turn % 40 == 39)
        world.step(faulty=False)
    assert {name: world.machine.status(name) for name in OFFERS} == dict.fromkeys(OFFERS, ("running", ""))
    world.join(False)
    for _ in range(30):
        world.step(faulty=False)
    assert not world.processes


def test_only_failover_keeps_its_process_through_a_rejoin() -> None:
    machine = World(0).machine
    names = ("failover", "plain")
    machine.configure({name: PluginSettings("") for name in names})
    machine.set_node_state(joined=True, functions=[WRITES])
    machine.advance(0, {})
    for name in names:
        machine.inspected(0, name, Inspection(Declaration(name, "a:b", {})))
    machine.advance(0, {})
    for name in names:
        machine.started(0, name)
    machine.set_node_state(joined=False, functions=[], rejoining=True)
    assert {stop.name: stop.keep for stop in machine.advance(0, {})} == {"failover": True, "plain": False}
