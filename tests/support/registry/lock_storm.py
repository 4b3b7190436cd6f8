"""Lock contenders on a simulated registry, under partitions, crashes, pauses and clock drift.

The servers and the contenders are the production state machines. Every clock runs at its own rate.

PYTHONPATH=tests python -m support.registry.lock_storm FIRST END     runs seeds FIRST to END - 1
"""

import sys
from collections import Counter
from functools import partial
from random import Random
from typing import Any

import msgspec
from covey.bus.machine import Effect
from covey.bus.sim.simulation import Link
from covey.components.client.locks.lease_machine import (
    MAX_CLOCK_DRIFT,
    Call,
    CallResult,
    Enqueue,
    Grant,
    ListQueue,
    Renew,
    WatchKeys,
)
from covey.components.client.locks.lock_machine import LockMachine
from covey.components.interfaces.registry import LeaseResult, ListResult, WatchResult, WriteResult
from covey.components.registry import messages
from covey.components.registry.machine import RegistryMachine
from covey.errors import Timeout

from support.registry import clients
from support.registry.cluster import CLIENT_NODES, SETTINGS, RegistryCluster, with_tiny_slices
from support.registry.nemesis import PROFILES, RegistryNemesis

DURATION_SECONDS = 20.0
SLOWEST_RATE, FASTEST_RATE = 1 - MAX_CLOCK_DRIFT / 2, 1 + MAX_CLOCK_DRIFT / 2
COMPACTING_SETTINGS = msgspec.structs.replace(SETTINGS, snapshot_interval_bytes=400, max_history_revisions=3)
"""Settings with frequent snapshots and compacted watches."""

CALLER = messages.Caller(1000, 1, 1)

RESULT_TYPES = {
    Grant: LeaseResult,
    Renew: LeaseResult,
    Enqueue: WriteResult,
    ListQueue: ListResult,
    WatchKeys: WatchResult,
}


class DriftingServer(RegistryMachine):
    """A server whose clock runs at `rate`."""

    def __init__(self, rates: dict[int, float], node: int, *arguments: Any) -> None:
        super().__init__(node, *arguments)
        self.rate = rates[node]

    @property
    def deadline(self) -> float | None:
        deadline = super().deadline
        return deadline and deadline / self.rate + 1e-6

    def step(self, now: float, event: Any = None) -> list[Effect]:
        return super().step(now * self.rate, event)


class Contender:
    """A process that acquires the lock, holds it for a while, releases it and starts again."""

    def __init__(self, locks: LockCluster, node: int, ttl: float, rate: float) -> None:
        self.locks, self.world, self.node, self.ttl, self.rate = locks, locks.world, node, ttl, rate
        self.paused_until = 0.0
        self.machine = LockMachine("x", None, ttl)
        self._timer_deadline: float | None = None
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
        self.machine, self._timer_deadline = LockMachine("x", None, self.ttl), None
        self.world.after(self.locks.random.uniform(0, 0.5), partial(self._step, self.machine))

    def _release(self, machine: LockMachine) -> None:
        if self.world.now < self.paused_until:
            self.world.after(self.paused_until - self.world.now + 1e-6, partial(self._release, machine))
        elif machine is self.machine and self.valid:
            self.restart()
            self.locks.clients.call(
                self.node, messages.RevokeLease(self.locks.clients.new_request_id(), machine.lease, CALLER)
            )

    def _step(self, machine: LockMachine, event: CallResult | None = None) -> None:
        if machine is not self.machine:
            return
        if self.world.now < self.paused_until:
            self.world.after(self.paused_until - self.world.now + 1e-6, partial(self._step, machine, event))
            return
        before = machine.state
        for call in machine.step(self.clock, event):
            done = partial(self._on_call_done, machine, call, self.world.now)
            self.locks.clients.call(self.node, self._to_request(call), done, remember=False)
        if machine.state == "ended":
            self.locks.counts["locks lost" if before == "held" else "attempts failed"] += 1
            self.restart()
            return
        if machine.state == "held" and before == "waiting":
            self.locks.check_acquisition(self)
            self.world.after(self.locks.hold_time(), partial(self._release, machine))
        if (deadline := machine.deadline) is not None and (
            self._timer_deadline is None or deadline < self._timer_deadline
        ):
            self._timer_deadline = deadline
            self.world.after(
                max(deadline - self.clock, 0) / self.rate + 1e-6, partial(self._on_timer, machine, deadline)
            )

    def _on_timer(self, machine: LockMachine, deadline: float) -> None:
        if machine is self.machine and self._timer_deadline == deadline:
            self._timer_deadline = None
            self._step(machine)

    def _on_call_done(self, machine: LockMachine, call: Call, sent: float, finished: clients.Call) -> None:
        result = Timeout("no response") if finished.result is None else finished.result
        if isinstance(result, dict):
            result = msgspec.convert(result, ListResult if "items" in result else RESULT_TYPES[type(call)])
        if isinstance(result, LeaseResult):
            self.locks.record_promise(result.lease, sent + result.ttl / FASTEST_RATE)
        if isinstance(result, WriteResult):  # `enqueue` lists the keys after its write.
            done = partial(self._on_call_done, machine, call, sent)
            self.locks.clients.call(self.node, messages.List(machine.prefix), done, remember=False)
            return
        self.world.after(0.0, partial(self._step, machine, CallResult(call, result)))

    def _to_request(self, call: Call) -> Any:
        """Translate a call as `RegistryService` does."""
        request_id = self.locks.clients.new_request_id()
        match call:
            case Grant():
                return messages.GrantLease(request_id, call.ttl, CALLER)
            case Renew():
                return messages.RenewLease(call.lease, CALLER)
            case Enqueue():
                compare = messages.Comparison(call.key, 0)
                put = messages.Operation("put", call.key, request_id, call.lease)
                return messages.LeasedTransact(request_id, (compare,), (put,), caller=CALLER)
            case ListQueue():
                return messages.List(call.prefix)
        return messages.Watch(call.keys, call.from_revision, 1.5)


class LockCluster(RegistryCluster):
    """A registry that checks INV-35 to INV-37. `rates` are the servers' clock rates."""

    def __init__(self, seed: int, rates: list[float], link: Link | None = None, max_hold: float = 6.0) -> None:
        machine = partial(DriftingServer, dict(enumerate(rates, 1)))
        settings = COMPACTING_SETTINGS if seed % 3 == 0 else SETTINGS
        if seed % 2 == 0:
            settings = with_tiny_slices(settings)
        super().__init__(seed, len(rates), link=link, machine=machine, settings=settings)
        self.contenders: list[Contender] = []
        self.counts: Counter[str] = Counter()
        self.hold_time = lambda: self.random.uniform(max_hold / 20, max_hold)
        self._token = 0
        self._promised: dict[str, float] = {}  # The true time until which each lease must exist.
        self._expired: dict[str, float] = {}
        self.world.always(self._note_expiries)

    def contend(self, node: int, ttl: float, rate: float) -> Contender:
        self.contenders.append(Contender(self, node, ttl, rate))
        return self.contenders[-1]

    def check_acquisition(self, contender: Contender) -> None:
        """A lock becomes valid only here, so no overlap escapes this check."""
        self.counts["acquisitions"] += 1
        if others := [other.machine.lease for other in self.contenders if other.valid and other is not contender]:
            raise self.world.failure(f"INV-36: {contender.machine.lease} acquired the lock while {others} held it")
        if contender.machine.token <= self._token:
            raise self.world.failure(f"INV-37: token {contender.machine.token} follows {self._token}")
        self._token = contender.machine.token

    def record_promise(self, lease: str, until: float) -> None:
        self._promised[lease] = max(self._promised.get(lease, 0.0), until)
        self.check_lease(lease)

    def _note_expiries(self, _: object) -> None:
        for lease in self.model.expired[len(self._expired) :]:
            self.counts["leases expired"] += 1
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
        holding = [contender for contender in self.contenders if contender.valid]
        contender = random.choice(holding if holding and random.random() < 0.7 else self.contenders)
        fault, duration = random.choice(["pause", "crash", "isolate"]), random.uniform(0.2, 2) * contender.ttl
        self.counts[f"contender faults: {fault}"] += 1
        if fault == "pause":
            contender.paused_until = min(self.world.now + duration, until)
        elif fault == "crash":
            contender.restart()
        else:
            before = set(self.world.cut_ways)
            self.world.partition([contender.node], {*self.server_nodes, *CLIENT_NODES} - {contender.node})
            self.world.after(duration, partial(self.world.mend, self.world.cut_ways - before))
        self.world.after(random.expovariate(1 / 4), partial(self.disturb_contenders, until))


def run_simulation(seed: int) -> LockCluster:
    """Run one seed. After the faults end, the lock must be acquired again."""
    random = Random(f"locks {seed}")

    def rate() -> float:
        return random.choice([SLOWEST_RATE, FASTEST_RATE, random.uniform(SLOWEST_RATE, FASTEST_RATE)])

    link = random.choice([Link(), Link(loss=0.02, duplicate=0.02, reorder=0.05), Link(high=0.02, reorder=0.2)])
    cluster = LockCluster(seed, [rate() for _ in range(random.choice([1, 3, 3, 3, 3, 5]))], link)
    cluster.wait_writable(20.0)
    for node in (*CLIENT_NODES, random.choice(cluster.server_nodes)):
        cluster.contend(node, random.choice([2.0, 3.0, 5.0]), rate())
    profile = PROFILES[sorted(PROFILES)[seed % len(PROFILES)]]
    nemesis = RegistryNemesis(
        cluster, profile, DURATION_SECONDS, random.choice([1.5, 3.0]), random.choice([1.0, 3.0, 8.0])
    )
    cluster.world.after(random.uniform(0, 3), partial(cluster.disturb_contenders, cluster.world.now + DURATION_SECONDS))
    cluster.world.run(DURATION_SECONDS)
    cluster.heal()
    before = cluster.counts["acquisitions"]
    cluster.world.eventually(
        lambda: cluster.counts["acquisitions"] > before, 45.0, "INV-31: the lock is acquired again"
    )
    cluster.counts["server faults"] += nemesis.injected.total()
    cluster.counts["changes of primary"] += cluster.checker.counts["changes of primary"]
    cluster.counts["snapshots installed"] += cluster.checker.counts["snapshots installed"]
    return cluster


def main(first: int, end: int) -> int:
    counts: Counter[str] = Counter()
    for seed in range(first, end):
        try:
            counts += run_simulation(seed).counts
        except AssertionError as failure:
            print(str(failure).splitlines()[0], flush=True)
            counts["FAILED"] += 1
    print(f"seeds {first} to {end - 1}:", ", ".join(f"{name} {count}" for name, count in sorted(counts.items())))
    return int("FAILED" in counts)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), int(sys.argv[2])))
