"""Liveness with up to ten thousand nodes in virtual time, simulating only the paths that a fault affects.

A path between two healthy nodes changes nothing, so it is left out. The leader is a real `LivenessMachine`, and each
node that has a fault or observes one has a real `FailureDetector` for those paths. The network, acknowledgements, the
log (50 ms) and the members' handling of a view are modelled. This cannot show any effect of the affected nodes on the
others except their alerts; `cluster.py` runs complete state machines with up to a thousand nodes.

PYTHONPATH=tests python -m support.liveness.scale NODES [SCENARIO …]
"""

import heapq
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable
from random import Random
from typing import Any

import msgspec
from covey.bus.machine import Address, Received, Send
from covey.components.liveness.dissemination import relay_children
from covey.components.liveness.failure_detector import FailureDetector, Peer
from covey.components.liveness.machine import LivenessMachine
from covey.components.liveness.messages import (
    Adapters,
    Alert,
    Heartbeat,
    HeartbeatAck,
    Member,
    Reprobe,
    Suspect,
    ViewsAnnounced,
)
from covey.components.liveness.settings import Settings
from covey.components.liveness.topology import networks_of, observers, subjects
from covey.components.liveness.views import encode_delta, next_view
from covey.components.registry.messages import AppendSystem, Leading, ReadSystem, SystemAppended, SystemRead

from support.liveness.cluster import adapters

LEADER = 1
LATENCY_SECONDS = 0.0005

Path = tuple[int, int, str]
"""From, to, network."""


class Observer:
    """A node that has a fault or observes one: its affected paths and its last alert."""

    def __init__(self, number: int, settings: Settings, phase: float) -> None:
        self.number = number
        self.detector = FailureDetector(settings)
        self.next_round_at = phase
        self.sequence = 0
        self.reported: tuple[Any, ...] = ()
        self.reported_at = 0.0
        self.unsure_until = 0.0
        self.due = 0.0


class SparseCluster:
    """`n` nodes on `networks` networks, in one view. Inject faults, then call `run`.

    `loss_in` maps a node to the probability that a message to it is lost.
    """

    def __init__(self, n: int, seed: int = 1, networks: int = 1) -> None:
        self.n = n
        self.random = Random(f"scale {seed}")
        self.settings = Settings()
        self.now = 0.0
        self.counts: Counter[str] = Counter()
        self.adapters = adapters(n, networks)
        self.dead: set[int] = set()
        self.loss_in: dict[int, float] = {}
        self.cuts: set[Path] = set()
        self.dead_networks: set[tuple[int, str]] = set()
        self.views: list[tuple[float, tuple[int, ...]]] = []
        self.observers: dict[int, Observer] = {}
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._event_count = 0
        self._log: list[bytes] = []
        self._leader_timer_at = 0.0
        self.phases = {node: self.random.random() for node in range(1, n + 1)}
        self.machine = LivenessMachine(LEADER, "n1.1", "n1", self.settings, self.now)
        first = next_view(None, 1, [Member(node, f"n{node}.1", "online", f"n{node}") for node in range(1, n + 1)])
        self._log.append(msgspec.msgpack.encode(encode_delta(first, None)))
        self.removed_at: dict[int, float] = {}
        self.members = {m.number: m.boot_id for m in first.members}
        self.compute_rings()
        self.feed(Adapters(tuple(self.adapters.items())))
        self.feed(ViewsAnnounced((encode_delta(first, None),)), LEADER + 1)
        self.feed(Leading(1, LEADER, "writes", True), LEADER, "registry")
        self.run(0.1)
        assert self.machine.leading and len(self.machine.chain.members) == n

    def compute_rings(self) -> None:
        """Compute the observers and subjects of the current members."""
        self.networks = networks_of(self.members, self.adapters)
        nodes = {network: tuple(sorted(addresses)) for network, addresses in self.networks.items()}
        self.observers_by_network = {network: observers(numbers) for network, numbers in nodes.items()}
        self.subjects_by_network = {network: subjects(numbers) for network, numbers in nodes.items()}

    # --- faults ---------------------------------------------------------------------------------------------------

    def crash(self, numbers: Iterable[int], *, refused: bool = True) -> None:
        """Crash these nodes. With `refused`, their hosts report the closed port; otherwise they lose power."""
        numbers = sorted(numbers)
        self.dead |= set(numbers)
        self.activate_paths(numbers)
        if refused:
            for number in numbers:
                for observer in self.observers_of(number):
                    self.schedule(
                        self._time_to_next_round(observer), lambda o=observer, n=number: self._report_closed_port(o, n)
                    )  # type: ignore[misc]

    def _time_to_next_round(self, number: int) -> float:
        """Return the time until a node's next probes, which is when it learns of a closed port."""
        return (self.phases[number] - self.now) % self.settings.interval

    def lossy(self, numbers: Iterable[int], probability: float) -> None:
        """Drop messages to these nodes with this probability."""
        self.loss_in.update(dict.fromkeys(numbers, probability))
        self.activate_paths(numbers)

    def cut_one_way(self, a: int, b: int) -> None:
        """Drop all messages from `a` to `b`."""
        self.cuts |= {(a, b, network) for network in self.networks}
        self.activate_paths([a, b])

    def isolate(self, number: int, *, off: bool = False) -> None:
        """Drop all messages to and from a node, or stop doing so if `off` is set."""
        if off:
            self.loss_in.pop(number, None)
        else:
            self.loss_in[number] = 1.0
        self.activate_paths([number])

    def kill_network(self, numbers: Iterable[int], network: str) -> None:
        """Fail these nodes' adapters on one network."""
        numbers = set(numbers)
        self.dead_networks |= {(number, network) for number in numbers}
        self.activate_paths(numbers, [network])

    def pause(self, number: int, seconds: float) -> None:
        """Suspend a node for some time."""
        self.dead.add(number)
        self.activate_paths([number])
        self.schedule(seconds, lambda: self._resume(number))

    def _resume(self, number: int) -> None:
        self.dead.discard(number)
        observer = self.observers.get(number)
        if observer is not None:
            observer.detector.reset_after_pause(self.now)
            observer.unsure_until = self.now + self.settings.unsure_period

    def activate_paths(self, numbers: Iterable[int], networks: Iterable[str] | None = None) -> None:
        """Start simulating the paths from and to these nodes, on these networks or on all."""
        touched = set(numbers)
        paths_by_observer: dict[int, dict[tuple[int, str], str]] = {}
        for network in self.networks if networks is None else networks:
            for number in sorted(touched & self.networks[network].keys()):
                for observer in self.observers_by_network[network][number]:
                    paths_by_observer.setdefault(observer, {})[number, network] = self.members[number]
                for subject in self.subjects_by_network[network][number]:
                    paths_by_observer.setdefault(number, {})[subject, network] = self.members[subject]
        for number, paths in paths_by_observer.items():
            if number != LEADER:
                self._observe(number, paths)

    def _observe(self, number: int, paths: dict[tuple[int, str], str]) -> None:
        observer = self.observers.get(number)
        if observer is None:
            at = self.now + self._time_to_next_round(number)
            observer = self.observers[number] = Observer(number, self.settings, at)
            self.schedule_observer(observer, at)
        current = {(p.number, p.network): p.boot_id for p in observer.detector}
        observer.detector.set_observed(((*target, boot_id) for target, boot_id in (current | paths).items()), self.now)

    # --- the event loop -------------------------------------------------------------------------------------------

    def run(self, seconds: float) -> None:
        """Advance the clock."""
        end = self.now + seconds
        while self._heap and self._heap[0][0] <= end:
            self.now, _, action = heapq.heappop(self._heap)
            action()
        self.now = end

    def schedule(self, delay: float, action: Callable[[], None]) -> None:
        self._event_count += 1
        heapq.heappush(self._heap, (self.now + delay, self._event_count, action))

    def schedule_observer(self, observer: Observer, at: float) -> None:
        observer.due = at
        self.schedule(at - self.now, lambda: self._step_observer(observer, at))

    def _step_observer(self, observer: Observer, at: float) -> None:
        if observer.due != at or observer.number not in self.members:
            return
        if observer.number in self.dead:
            self.schedule_observer(observer, self.now + self.settings.interval)
            return
        probed = observer.detector.tick(self.now)
        if self.now >= observer.next_round_at:
            observer.next_round_at += self.settings.interval
            probed = [peer for peer in observer.detector if peer.state != "probed" or peer in probed]
        if probed:
            observer.sequence += 1
            for peer in probed:
                self._probe(observer, peer)
        self._alert(observer)
        deadline = observer.detector.deadline
        self.schedule_observer(
            observer,
            min(observer.next_round_at, observer.next_round_at if deadline is None else max(deadline, self.now)),
        )

    def _probe(self, observer: Observer, peer: Peer) -> None:
        observer.detector.record_probe(peer, observer.sequence, self.now)
        self.counts["probes"] += 1
        if self.arrives(observer.number, peer.number, peer.network) and self.acknowledges(peer, observer.number):
            observer.detector.record_ack(
                peer.number, peer.network, peer.boot_id, observer.sequence, self.now - 2 * LATENCY_SECONDS, self.now
            )

    def acknowledges(self, peer: Peer, number: int) -> bool:
        """Return whether a peer acknowledges a probe of node `number` and the acknowledgement arrives."""
        return peer.number not in self.dead and self.arrives(peer.number, number, peer.network)

    def arrives(self, a: int, b: int, network: str) -> bool:
        """Return whether a message that `a` sends now reaches `b`."""
        if a in self.dead or b in self.dead or (a, b, network) in self.cuts:
            return False
        if (a, network) in self.dead_networks or (b, network) in self.dead_networks:
            return False
        return not self.loss_in or (self.loss_in.get(a) != 1.0 and self.random.random() >= self.loss_in.get(b, 0.0))

    def _report_closed_port(self, number: int, dead: int) -> None:
        observer = self.observers.get(number)
        if observer is not None and number not in self.dead:
            observer.detector.start_fast_probing(dead, self.now)
            self._step_observer(observer, observer.due)
        elif number == LEADER:
            self.machine.detector.start_fast_probing(dead, self.now)
            self._fire_leader_timer(self._leader_timer_at)

    def _alert(self, observer: Observer) -> None:
        suspects = observer.detector.suspects
        repeat_due = suspects and self.now >= observer.reported_at + self.settings.alert_interval(len(self.members))
        if suspects == observer.reported and not repeat_due:
            return
        observer.reported, observer.reported_at = suspects, self.now
        unsure = self.now < observer.unsure_until or self.is_mostly_silent(observer)
        self.counts["alerts"] += 1
        alert = Alert(
            self.members[observer.number], self.machine.chain.id, tuple(Suspect(*target) for target in suspects), unsure
        )
        if self.loss_in.get(observer.number) != 1.0:
            self.schedule(LATENCY_SECONDS, lambda: self.feed(alert, observer.number))

    def is_mostly_silent(self, observer: Observer) -> bool:
        """Like `FailureDetector.is_mostly_silent`, but counting the healthy peers that are not simulated."""
        silent = Counter(network for _, network in observer.detector.suspects)
        return all(
            4 * silent[network] > 3 * len(self.subjects_by_network[network][observer.number])
            for network in self.networks
        )

    # --- the leader and its log -----------------------------------------------------------------------------------

    def feed(self, message: Any, node: int = 0, service: str = "liveness") -> None:
        """Step the leader with a message from `node`, a local event, or None for its deadline."""
        if node and node != LEADER and node not in self.members:
            return
        received = Received(Address(service, node), message) if node else message
        for effect in self.machine.step(self.now, received):
            if isinstance(effect, Send):
                self._deliver(effect.to, effect.message)
        if self.machine.chain.id > (1, 1) and len(self.machine.chain.members) != len(self.members):
            self._apply_view()
        deadline = self.machine.deadline
        if deadline is not None and (self._leader_timer_at <= self.now or deadline < self._leader_timer_at):
            self._leader_timer_at = deadline = max(deadline, self.now)
            self.schedule(deadline - self.now, lambda: self._fire_leader_timer(deadline))

    def _fire_leader_timer(self, at: float) -> None:
        if self._leader_timer_at == at:
            self._leader_timer_at = 0.0
            self.feed(None)

    def _deliver(self, to: Address, message: Any) -> None:
        if isinstance(message, ReadSystem):
            entries = tuple(("", i + 1, 1, body) for i, body in enumerate(self._log))
            self.schedule(0.01, lambda: self.feed(SystemRead(message.id, entries, 1), LEADER, "registry"))
        elif isinstance(message, AppendSystem):
            self._log.append(message.body)
            response = SystemAppended(message.id, len(self._log), 1)
            self.schedule(0.05, lambda: self.feed(response, LEADER, "registry"))
        elif isinstance(message, Heartbeat):
            ack = HeartbeatAck(f"n{to.node}.1", message.view, message.sequence, network=message.network)
            if self.arrives(LEADER, to.node, message.network) and self.arrives(to.node, LEADER, message.network):
                self.schedule(2 * LATENCY_SECONDS, lambda: self.feed(ack, to.node))
        elif isinstance(message, Reprobe):
            observer = self.observers.get(to.node)
            if observer is not None and to.node not in self.dead:
                observer.detector.start_fast_probing(message.number, self.now)
                self.schedule(LATENCY_SECONDS, lambda: self._step_observer(observer, observer.due))

    def _apply_view(self) -> None:
        """Apply a committed view to all other members, which then observe their new subjects."""
        members = {m.number: m.boot_id for m in self.machine.chain.members}
        gone = tuple(sorted(self.members.keys() - members.keys()))
        self.views.append((self.now, gone))
        self.removed_at.update(dict.fromkeys(gone, self.now))
        self.members = members
        self.compute_rings()
        self.machine.check_invariants()
        self._check_tree()
        active_paths = {(a, p.number, p.network) for a, o in self.observers.items() for p in o.detector}
        for observer in self.observers.values():
            if observer.number in members:
                retained = [
                    (p.number, p.network, p.boot_id)
                    for p in observer.detector
                    if p.number in members and observer.number in self._observers_of_peer(p)
                ]
                observer.detector.set_observed(retained, self.now)
                observer.reported = ()
        self.activate_paths({*self.dead, *self.loss_in} & members.keys())
        for network in sorted({network for _, network in self.dead_networks}):
            self.activate_paths((n for n, dead in self.dead_networks if dead == network and n in members), [network])
        self.counts["paths"] = max(self.counts["paths"], len(active_paths))

    def _observers_of_peer(self, peer: Peer) -> tuple[int, ...]:
        return self.observers_by_network[peer.network][peer.number]

    def _check_tree(self) -> None:
        """Check that the relay tree reaches every member and that no node exceeds the fan-out."""
        numbers = sorted(self.members)
        reached, level = {LEADER}, [LEADER]
        if len(numbers) <= 128:
            return
        while level:
            following: list[int] = []
            for number in level:
                children = relay_children(numbers, LEADER, number)
                assert len(children) <= 128
                following += children
            reached |= set(following)
            level = following
            self.counts["levels"] += bool(level)
        assert reached == set(numbers), "the tree misses a member"

    def observers_of(self, number: int) -> list[int]:
        """Return a node's observers on all networks."""
        return sorted({observer for nodes in self.observers_by_network.values() for observer in nodes.get(number, ())})


# --- scenarios ----------------------------------------------------------------------------------------------------


def crash(count: Callable[[int], int], refused: bool) -> Callable[[int], dict[str, Any]]:
    """Return a scenario in which `count(n)` nodes crash at once. One view must remove exactly those."""

    def scenario(n: int) -> dict[str, Any]:
        world = SparseCluster(n)
        world.run(2)
        dead = sorted(world.random.sample(range(2, n + 1), max(1, count(n))))
        world.crash(dead, refused=refused)
        started_at = world.now
        world.run(30)
        assert [gone for _, gone in world.views] == [tuple(dead)], f"views: {[len(gone) for _, gone in world.views]}"
        return {"removed": len(dead), "after": round(world.views[0][0] - started_at, 2), **world.counts}

    return scenario


def lossy(n: int) -> dict[str, Any]:
    """1% of the nodes lose 80% of their input, and another 1% crash after 30 s. No healthy node may be removed."""
    world = SparseCluster(n)
    lossy_nodes = set(world.random.sample(range(2, n + 1), max(1, n // 100)))
    world.lossy(lossy_nodes, 0.8)
    world.run(30)
    dead = set(world.random.sample([m for m in range(2, n + 1) if m not in lossy_nodes], max(1, n // 100)))
    world.crash(dead, refused=False)
    started_at = world.now
    world.run(60)
    removed = set(world.removed_at)
    assert dead <= removed, "a dead node is still in the view"
    assert removed <= dead | lossy_nodes, f"healthy nodes were removed: {sorted(removed - dead - lossy_nodes)}"
    last = max(world.removed_at[n] for n in dead)
    lost = len(removed & lossy_nodes)
    return {
        "removed": len(dead),
        "after": round(last - started_at, 2),
        "lossy removed": f"{lost} of {len(lossy_nodes)}",
        **world.counts,
    }


def one_way(n: int) -> dict[str, Any]:
    """1% of the nodes cannot reach one of their subjects. No node may be removed."""
    world = SparseCluster(n)
    (subjects_of,) = world.subjects_by_network.values()
    for a in world.random.sample(range(2, n + 1), max(1, n // 100)):
        world.cut_one_way(a, subjects_of[a][0])
    world.run(60)
    assert world.views == []
    return {"removed": 0, **world.counts}


def flip_flop(n: int) -> dict[str, Any]:
    """One node is repeatedly isolated for 20 s and reconnected for 20 s. Only it is removed, and only once."""
    world = SparseCluster(n)
    for _ in range(3):
        world.isolate(n)
        world.run(20)
        world.isolate(n, off=True)
        world.run(20)
    assert [gone for _, gone in world.views] == [(n,)]
    return {"removed": 1, "after": round(world.views[0][0], 2), **world.counts}


def slow_observer(n: int) -> dict[str, Any]:
    """1% of the nodes pause for three seconds at random times while ten crash. Only those ten are removed."""
    world = SparseCluster(n)
    slow = world.random.sample(range(2, n + 1), max(1, n // 100))
    dead = world.random.sample([m for m in range(2, n + 1) if m not in slow], min(10, n // 3))
    for number in slow:
        world.schedule(10 * world.random.random(), lambda m=number: world.pause(m, 3.0))  # type: ignore[misc]
    world.run(5)
    world.crash(dead, refused=False)
    world.run(30)
    assert sorted(world.removed_at) == sorted(dead), f"left: {sorted(world.removed_at)}, dead: {sorted(dead)}"
    return {"removed": len(dead), "views": len(world.views), **world.counts}


def one_network_dead(n: int) -> dict[str, Any]:
    """One of two networks fails, which removes no node. Then 1% of the nodes crash and are removed."""
    world = SparseCluster(n, networks=2)
    world.kill_network(range(1, n + 1), "10.1.0.0/16")
    world.run(6)
    assert world.views == []
    dead = set(world.random.sample(range(2, n + 1), max(1, n // 100)))
    world.crash(dead, refused=False)
    started_at = world.now
    world.run(8)
    assert set(world.removed_at) == dead
    return {"removed": len(dead), "after": round(max(world.removed_at.values()) - started_at, 2), **world.counts}


SCENARIOS: dict[str, Callable[[int], dict[str, Any]]] = {
    "one killed": crash(lambda n: 1, True),
    "ten killed": crash(lambda n: min(10, n // 3), True),
    "1 % killed": crash(lambda n: n // 100, True),
    "10 % killed": crash(lambda n: n // 10, True),
    "10 % without power": crash(lambda n: n // 10, False),
    "1 % with 80 % loss": lossy,
    "one-way cuts": one_way,
    "flip-flop": flip_flop,
    "slow observers": slow_observer,
    "one of two networks dead": one_network_dead,
}


def main() -> int:
    n = int(sys.argv[1])
    for name in sys.argv[2:] or SCENARIOS:
        started_at = time.process_time()
        results = SCENARIOS[name](n)
        facts = ", ".join(f"{key} {value}" for key, value in results.items())
        print(f"{n} nodes, {name}: {facts}; {time.process_time() - started_at:.1f} s of work", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
