"""Random fault injection for the simulator. The world's seed determines the faults."""

from collections.abc import Iterable
from typing import Literal

from .simulation import Link, World

Kind = Literal["crash", "power", "restart", "pause", "cut", "one-way", "partition", "loss", "udp", "tcp"]
ALL: tuple[Kind, ...] = ("crash", "power", "restart", "pause", "cut", "one-way", "partition", "loss")
FIREWALL: tuple[Kind, ...] = ("udp", "tcp")
"""Faults that block one transport to or from one node. They only add to `ALL` where machines use both."""
_NODE_FAULTS = ("crash", "power", "restart", "pause", "partition")


class Nemesis:
    """Inject faults for `until` seconds, then heal the network and start all stopped nodes.

    A fault occurs every `gap` seconds on average and lasts up to `most`. Nodes in `spare` are never crashed, paused or
    partitioned away, but their links can fail.
    """

    def __init__(
        self,
        world: World,
        until: float,
        kinds: Iterable[Kind] = ALL,
        *,
        spare: Iterable[int] = (),
        gap: float = 8.0,
        most: float = 10.0,
    ) -> None:
        self.world = world
        self.end = world.now + until
        self.kinds = sorted(kinds)
        self.spare = set(spare)
        self.gap = gap
        self.most = most
        self._schedule()
        world.after(until, self._recover_all)

    def _schedule(self) -> None:
        self.world.after(self.world.random.expovariate(1 / self.gap), self._inject_fault)

    def _inject_fault(self) -> None:
        """Inject one random fault that ends by `self.end`, and schedule the next one."""
        world, random = self.world, self.world.random
        if world.now >= self.end:
            return
        kind = random.choice(self.kinds)
        duration = min(self.end - world.now, random.uniform(0.3, self.most))
        running = [
            number for number in sorted(world.nodes) if world.nodes[number].running and not world.nodes[number].paused
        ]
        candidates = [number for number in running if number not in self.spare]
        if kind in _NODE_FAULTS:
            if candidates:
                self._inject_node_fault(kind, candidates, duration)
        elif kind == "udp" or kind == "tcp":  # noqa: PLR1714  (narrows the type)
            if running:
                world.after(duration, world.block(random.choice(running), kind, random.choice(("in", "out"))))
        elif len(running) > 1:
            a, b = random.sample(running, 2)
            self._inject_link_fault(kind, a, b, duration)
        self._schedule()

    def _inject_node_fault(self, kind: Kind, candidates: list[int], duration: float) -> None:
        world, random = self.world, self.world.random
        victim = random.choice(candidates)
        if kind == "pause":
            world.pause(victim)
            world.after(duration, lambda: world.resume(victim))
        elif kind == "partition":
            isolated = set(random.sample(candidates, random.randint(1, len(candidates))))
            rest = set(world.nodes) - isolated
            world.partition(isolated, rest)
            world.after(duration, lambda: world.mend([(a, b) for a in world.nodes for b in world.nodes]))
        else:
            world.crash(victim, power=kind == "power")
            delay = random.uniform(0.1, 1.0) if kind == "restart" else duration
            world.after(delay, lambda: self._start(victim))

    def _inject_link_fault(self, kind: Kind, a: int, b: int, duration: float) -> None:
        world, random = self.world, self.world.random
        if kind == "loss":
            world.set_link(a, b, Link(loss=random.uniform(0.1, 0.9), duplicate=0.1, reorder=0.1))
            world.after(duration, lambda: world.set_link(a, b, None))
        else:
            world.cut(a, b, one_way=kind == "one-way")
            world.after(duration, lambda: world.mend([(a, b), (b, a)]))

    def _start(self, number: int) -> None:
        if not self.world.nodes[number].running:
            self.world.start(number)

    def _recover_all(self) -> None:
        self.world.heal()
        for number in sorted(self.world.nodes):
            self._start(number)
