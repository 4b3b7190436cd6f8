"""Lock contenders on a simulated registry, under partitions, crashes, pauses and clock drift.

The servers and the contenders are the production state machines. Every clock runs at its own rate.

PYTHONPATH=tests python -m support.registry.lock_storm FIRST END     runs seeds FIRST to END - 1
"""

from __future__ import annotations

import sys
from collections import Counter
from functools import partial
from random import Random
from typing import Any

import msgspec
from covey.bus.machine import Effect
from covey.bus.sim.simulation import Link
from covey.components.registry import messages
from covey.components.registry.locks.lease_machine import MAX_CLOCK_DRIFT, Call, CallResult
from covey.components.registry.locks.lock_machine import LockMachine
from covey.components.registry.machine import RegistryMachine
from covey.errors import Timeout

from support.registry import clients
from support.registry.cluster import AGENTS, SETTINGS, RegistryCluster
from support.registry.nemesis import PROFILES, RegistryNemesis

SECONDS = 20.0
SLOWEST, FASTEST = 1 - MAX_CLOCK_DRIFT / 2, 1 + MAX_CLOCK_DRIFT / 2
OFTEN = msgspec.structs.replace(SETTINGS, snapshot_interval_bytes=400, max_history_revisions=3)
"""Settings with frequent snapshots and compacted watches."""

CALLER = messages.Caller(1000, 1, 1)


class DriftingServer(RegistryMachine):
    """A server whose clock runs at `rate`."""

    def __init__(self, rates: dict[int, float], node: int, *arguments: Any) -> None:
        super().__init__(node, *arguments)
        self.rate = rates[node]

    @property
    def deadline(self) -> float | None:
        due = super().deadline
        return due and due / self.rate + 1e-6

    def step(self, now: float, input: Any = None) -> list[Effect]:
        return super().step(now * self.rate, input)


class Contender:
    """A process that acquires the lock, holds it for a while, releases it and starts again."""

    def __init__(self, locks: LockCluster, node: int, ttl: float, rate: float) -> None:
        self.locks, self.world, self.node, self.ttl, self.rate = locks, locks.world, node, ttl, rate
        self.paused_until = 0.0
        self.machine = LockMachine("x", None, ttl)
        self._armed: float | None = None
        self.world.after(locks.random.uniform(0, 0.5), lambda: self._step(self.machine))

    @property
    def clock(self) -> float:
        return 1000.0 * self.node + self.world.now * self.rate

    @property
    def valid(self) -> bool:
        """What `Lock.held` would return now, even if the process is paused."""
        return self.machine.state == "held" and self.clock < self.machine.valid_until

    def restart(self) -> None:
        """Start again without releasing, as after a crash."""
        self.machine, self._armed = LockMachine("x", None, self.ttl), None
        self.world.after(self.locks.random.uniform(0, 0.5), partial(self._step, self.machine))

    def _release(self, machine: LockMachine) -> None:
        if self.world.now < self.paused_until:
            self.world.after(self.paused_until - self.world.now + 1e-6, partial(self._release, machine))
        elif machine is self.machine and self.valid:
            self.restart()
            self.locks.clients.call(self.node, messages.RevokeLease(self.locks.clients.id(), machine.lease, CALLER))

    def _step(self, machine: LockMachine, input: CallResult | None = None) -> None:
        if machine is not self.machine:
            return
        if self.world.now < self.paused_until:
            self.world.after(self.paused_until - self.world.now + 1e-6, partial(self._step, machine, input))
            return
        before = machine.state
        for call in machine.step(self.clock, input):
            done = partial(self._done, machine, call, self.world.now)
            self.locks.clients.call(self.node, self._question(call), done, remember=False)
        if machine.state == "ended":
            self.locks.seen["locks lost" if before == "held" else "attempts failed"] += 1
            self.restart()
            return
        if machine.state == "held" and before == "waiting":
            self.locks.acquired(self)
            self.world.after(self.locks.hold_time(), partial(self._release, machine))
        if (due := machine.deadline) is not None and (self._armed is None or due < self._armed):
            self._armed = due
            self.world.after(max(due - self.clock, 0) / self.rate + 1e-6, partial(self._ring, machine, due))

    def _ring(self, machine: LockMachine, due: float) -> None:
        if machine is self.machine and self._armed == due:
            self._armed = None
            self._step(machine)

    def _done(self, machine: LockMachine, call: Call, sent: float, over: clients.Call) -> None:
        result = Timeout("no response") if over.result is None else over.result
        if isinstance(result, dict) and "ttl" in result:
            self.locks.promised(result["lease"], sent + result["ttl"] / FASTEST)
        self.world.after(0.0, partial(self._step, machine, CallResult(call, result)))

    def _question(self, call: Call) -> Any:
        """Translate a call as `RegistryService` does."""
        given, id = call.arguments, self.locks.clients.id()
        match call.method:
            case "lease_grant":
                return messages.GrantLease(id, given["ttl"], CALLER)
            case "lease_renew":
                return messages.RenewLease(given["lease"], CALLER)
            case "put":
                compare = messages.Comparison(given["key"], given["if_revision"])
                put = messages.Operation("put", given["key"], id, given["lease"])
                return messages.LeasedTransact(id, (compare,), (put,), caller=CALLER)
            case "ls":
                return messages.List(given["prefix"])
        return messages.Watch(given["prefix"], given["from_revision"], 1.5)


class LockCluster(RegistryCluster):
    """A registry that checks INV-35 to INV-37. `rates` are the servers' clock rates."""

    def __init__(self, seed: int, rates: list[float], link: Link | None = None, longest_hold: float = 6.0) -> None:
        machine = partial(DriftingServer, dict(enumerate(rates, 1)))
        super().__init__(seed, len(rates), link=link, machine=machine, settings=OFTEN if seed % 3 == 0 else SETTINGS)
        self.contenders: list[Contender] = []
        self.seen: Counter[str] = Counter()
        self.hold_time = lambda: self.random.uniform(longest_hold / 20, longest_hold)
        self._token = 0
        self._promised: dict[str, float] = {}  # by lease: the true time until which it must exist
        self._expired: dict[str, float] = {}
        self.world.always(self._note_expiries)

    def contend(self, node: int, ttl: float, rate: float) -> Contender:
        self.contenders.append(Contender(self, node, ttl, rate))
        return self.contenders[-1]

    def acquired(self, contender: Contender) -> None:
        """A lock becomes valid only here, so no overlap escapes this check."""
        self.seen["acquisitions"] += 1
        if others := [one.machine.lease for one in self.contenders if one.valid and one is not contender]:
            raise self.world.failure(f"INV-36: {contender.machine.lease} acquired the lock while {others} held it")
        if contender.machine.token <= self._token:
            raise self.world.failure(f"INV-37: token {contender.machine.token} follows {self._token}")
        self._token = contender.machine.token

    def promised(self, lease: str, until: float) -> None:
        self._promised[lease] = max(self._promised.get(lease, 0.0), until)
        self.check_lease(lease)

    def _note_expiries(self, _: object) -> None:
        for lease in self.truth.expired[len(self._expired) :]:
            self.seen["leases expired"] += 1
            self._expired[lease] = self.world.now
            self.check_lease(lease)

    def check_lease(self, lease: str) -> None:
        if lease in self._expired and (early := self._promised.get(lease, 0.0) - self._expired[lease]) > 0:
            raise self.world.failure(f"INV-35: lease {lease} expired {early:.3f} s early")

    def disturb_contenders(self, until: float) -> None:
        """Pause, crash or isolate a contender every few seconds; usually the holder."""
        if self.world.now >= until:
            return
        random = self.random
        holding = [one for one in self.contenders if one.valid]
        one = random.choice(holding if holding and random.random() < 0.7 else self.contenders)
        fault, length = random.choice(["pause", "crash", "isolate"]), random.uniform(0.2, 2) * one.ttl
        self.seen[f"contender faults: {fault}"] += 1
        if fault == "pause":
            one.paused_until = min(self.world.now + length, until)
        elif fault == "crash":
            one.restart()
        else:
            before = set(self.world.cut_ways)
            self.world.partition([one.node], {*self.all, *AGENTS} - {one.node})
            self.world.after(length, partial(self.world.mend, self.world.cut_ways - before))
        self.world.after(random.expovariate(1 / 4), partial(self.disturb_contenders, until))


def storm(seed: int) -> LockCluster:
    """Run one seed. After the faults end, the lock must be acquired again."""
    random = Random(f"locks {seed}")

    def rate() -> float:
        return random.choice([SLOWEST, FASTEST, random.uniform(SLOWEST, FASTEST)])

    link = random.choice([Link(), Link(loss=0.02, duplicate=0.02, reorder=0.05), Link(high=0.02, reorder=0.2)])
    cluster = LockCluster(seed, [rate() for _ in range(random.choice([1, 3, 3, 3, 3, 5]))], link)
    cluster.ready(20.0)
    for node in (*AGENTS, random.choice(cluster.all)):
        cluster.contend(node, random.choice([2.0, 3.0, 5.0]), rate())
    profile = PROFILES[sorted(PROFILES)[seed % len(PROFILES)]]
    nemesis = RegistryNemesis(cluster, profile, SECONDS, random.choice([1.5, 3.0]), random.choice([1.0, 3.0, 8.0]))
    cluster.world.after(random.uniform(0, 3), partial(cluster.disturb_contenders, cluster.world.now + SECONDS))
    cluster.world.run(SECONDS)
    cluster.heal()
    before = cluster.seen["acquisitions"]
    cluster.world.eventually(lambda: cluster.seen["acquisitions"] > before, 45.0, "INV-31: the lock is acquired again")
    cluster.seen["server faults"] += nemesis.struck.total()
    cluster.seen["changes of primary"] += cluster.guard.seen["changes of primary"]
    cluster.seen["snapshots installed"] += cluster.guard.seen["snapshots installed"]
    return cluster


def main(first: int, end: int) -> int:
    seen: Counter[str] = Counter()
    for seed in range(first, end):
        try:
            seen += storm(seed).seen
        except AssertionError as failure:
            print(str(failure).splitlines()[0], flush=True)
            seen["FAILED"] += 1
    print(f"seeds {first} to {end - 1}:", ", ".join(f"{name} {count}" for name, count in sorted(seen.items())))
    return int("FAILED" in seen)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), int(sys.argv[2])))
