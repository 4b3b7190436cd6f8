"""A simulated cluster with liveness on every node. It stands in for the DCM and checks the chain of views.

There are two kinds of log. By default node 1 runs the real registry state machine as the only server. With `servers`, a
fake replicated log elects a new primary when the old one fails, so that leader changes can be tested in isolation. The
fake reads connectivity from the simulator and keeps two guarantees: only one epoch may append at a time, and a read
sees all earlier appends.
"""

from collections.abc import Container
from typing import Any

from covey.bus.machine import Effect, Publish, Received, Send
from covey.bus.sim.simulation import Birth, Link, Occurrence, World
from covey.components.liveness.machine import LivenessMachine
from covey.components.liveness.messages import (
    NO_VIEW,
    Adapters,
    ClockRead,
    ConfiguredRequest,
    PeerDown,
    Servers,
    View,
    ViewId,
)
from covey.components.liveness.settings import Settings
from covey.components.registry.admin.bootstrap import FIRST_EPOCH
from covey.components.registry.admin.generation import EPOCH_JUMP
from covey.components.registry.machine import RegistryMachine
from covey.components.registry.messages import (
    AppendSystem,
    Leading,
    ReadSystem,
    SystemAppended,
    SystemRead,
    SystemRefused,
)
from covey.components.registry.raft.replay import recover
from covey.components.registry.runtime.leader_discovery import LeaderDiscovery
from covey.components.registry.settings import Settings as RegistrySettings
from covey.components.registry.state import entries, records

from support.registry.world import loaded_from


def adapters(n: int, networks: int) -> dict[int, tuple[str, ...]]:
    """Return the addresses of `n` nodes that have one adapter on each network."""
    if not networks:
        return {}
    return {
        node: tuple(f"10.{net}.{node // 250}.{node % 250 + 1}/16" for net in range(1, networks + 1))
        for node in range(1, n + 1)
    }


class FakeLog:
    """The state that all `FakeRegistry` instances share: the epoch, the primary and the entries."""

    def __init__(self, servers: list[int]) -> None:
        self.servers = servers
        self.epoch = 0
        self.primary = 0
        self.entries: list[tuple[str, int, int, bytes]] = []
        self.ids: dict[str, int] = {}


class FakeRegistry:
    """One node's access to a `FakeLog`. An append takes some time, and is refused if the epoch ends first."""

    def __init__(self, birth: Birth, cluster: Cluster) -> None:
        self.node, self.cluster, self.log = birth.node, cluster, cluster.log
        self.poll_at = birth.now
        self.random = birth.random
        self.last_leading: Leading | None = None
        self.pending: list[tuple[float, Received]] = []

    @property
    def deadline(self) -> float | None:
        return min([self.poll_at, *(at for at, _ in self.pending)])

    def step(self, now: float, input: Any = None) -> list[Effect]:
        effects: list[Effect] = []
        if isinstance(input, Received) and isinstance(input.message, AppendSystem):
            self.pending.append((now + self.random.uniform(0.001, 0.3), input))
        elif isinstance(input, Received) and isinstance(input.message, ReadSystem):
            response: Any = SystemRead(input.message.id, tuple(self.log.entries[-256:]), self.log.epoch)
            if not self.is_primary:
                response = SystemRefused(input.message.id, self.log.epoch, "not the primary")
            effects.append(Send(input.source, response))
        for pending in sorted([p for p in self.pending if p[0] <= now], key=lambda p: p[0]):
            self.pending.remove(pending)
            effects.append(Send(pending[1].source, self.append(pending[1].message)))
        if now >= self.poll_at:
            self.poll_at = now + self.random.uniform(0.1, 0.4)
            primary = self.log.primary if self.cluster.reaches(self.node, self.log.primary) else 0
            leading = Leading(
                self.log.epoch if primary else 0, primary, "writes" if primary else "stale", bool(primary)
            )
            if leading != self.last_leading:
                self.last_leading = leading
                effects.append(Publish("registry.leading", leading))
        return effects

    @property
    def is_primary(self) -> bool:
        return self.log.primary == self.node and self.cluster.has_majority(self.node)

    def append(self, request: Any) -> Any:
        log = self.log
        if request.id in log.ids:
            return SystemAppended(request.id, log.ids[request.id], request.epoch)
        if not self.is_primary or request.epoch != log.epoch:
            return SystemRefused(request.id, log.epoch, "the epoch has ended")
        log.ids[request.id] = len(log.entries) + 1
        log.entries.append((request.slot, log.ids[request.id], request.epoch, request.body))
        return SystemAppended(request.id, log.ids[request.id], request.epoch)

    def check_invariants(self) -> None:
        pass


class Cluster:
    """`n` nodes that join automatically. `servers` hold the fake log; without any, node 1 runs the real one."""

    def __init__(
        self,
        seed: int,
        n: int,
        *,
        link: Link | None = None,
        servers: tuple[int, ...] = (),
        settings: Settings | None = None,
        rejoin: bool = True,
        machine: type[LivenessMachine] = LivenessMachine,
        networks: int = 0,
    ) -> None:
        self.world = World(seed, link=link, peer_down={"liveness": PeerDown})
        self.settings = settings or Settings()
        self.machine_class = machine
        self.rejoin = rejoin
        self.adapters = adapters(n, networks)
        self.log = FakeLog(list(servers))
        self.views: dict[int, View] = {}
        self.first_seen: dict[int, float] = {}
        self._checked: dict[tuple[int, int], ViewId] = {}
        self._departed: set[str] = set()
        self._departures_checked_to = 0
        self._majority_lost_at: float | None = None
        self.world.on_notify.append(self.act_as_dcm)
        self.world.on_step.append(self.check)
        for number in range(1, n + 1):
            self.world.add(number, {"registry": self.registry, "liveness": self.liveness})
        if servers:
            self.elect()

    # --- building -------------------------------------------------------------------------------------------------

    def liveness(self, birth: Birth) -> LivenessMachine:
        machine = self.machine_class(birth.node, birth.boot_id, f"n{birth.node}", self.settings, birth.now)
        self.world.feed(birth.node, "liveness", ClockRead(1e9 + self.world.now - birth.now))
        if self.adapters:
            self.world.feed(birth.node, "liveness", Adapters(tuple(self.adapters.items())))
        self.world.feed(birth.node, "liveness", Servers(tuple(self.log.servers or (1,))))
        return machine

    def registry(self, birth: Birth) -> Any:
        if self.log.servers:
            return FakeRegistry(birth, self)
        if birth.node != 1:
            return LeaderDiscovery(birth.node, (1,))
        if not birth.disk.synced:
            bootstrap = entries.Bootstrap("c1", 0, (("/cluster/servers", b"\x82\xa7servers\x91\x01\xa7primary\x01"),))
            birth.disk.synced.append(
                [entries.encode(entries.Entry(FIRST_EPOCH, 1, 0, bootstrap), records.INITIAL_DIGEST)]
            )
        settings = RegistrySettings()
        return RegistryMachine(1, recover(loaded_from(birth.disk.synced), settings), settings, birth.random)

    # --- the fake DCM -----------------------------------------------------------------------------------------------

    def act_as_dcm(self, notification: Occurrence) -> None:
        if notification.service != "liveness":
            return
        node = self.world.nodes[notification.node]
        if notification.what == "joined" and node.running:
            self.world.after(0.2, lambda: self.configure(notification))
        elif notification.what == "isolated":
            self.hand_over(notification.node)
        elif notification.what == "removed" and self.rejoin:
            self.world.after(0.5, lambda: self.restart_removed(notification))

    def configure(self, notification: Occurrence) -> None:
        if self.is_current_boot(notification):
            self.world.ask(notification.node, "liveness", ConfiguredRequest())

    def restart_removed(self, notification: Occurrence) -> None:
        if self.is_current_boot(notification):
            self.world.restart(notification.node)

    def is_current_boot(self, notification: Occurrence) -> bool:
        node = self.world.nodes[notification.node]
        return "liveness" in node.machines and node.boot_id == notification.body["boot_id"]

    # --- elections of the fake log ----------------------------------------------------------------------------------

    def reaches(self, a: int, b: int) -> bool:
        nodes, cut = self.world.nodes, self.world.cut_ways
        if b not in nodes or not nodes[b].running or nodes[b].paused:
            return False
        return a == b or ((a, b) not in cut and (b, a) not in cut)

    def has_majority(self, node: int) -> bool:
        return 2 * sum(self.reaches(node, server) for server in self.log.servers) > len(self.log.servers)

    def elect(self) -> None:
        """Every 0.3 s, elect a new primary if the current one has had no majority for 1.5 s."""
        self.world.after(0.3, self.elect)
        log, nodes = self.log, self.world.nodes
        primary = nodes.get(log.primary)
        if primary is not None and primary.running and not primary.paused and self.has_majority(log.primary):
            self._majority_lost_at = None
            return
        self._majority_lost_at = self._majority_lost_at or self.world.now
        candidates = [s for s in log.servers if nodes[s].running and not nodes[s].paused and self.has_majority(s)]
        if candidates and (self.world.now >= self._majority_lost_at + 1.5 or not log.primary):
            log.primary, log.epoch = self.world.random.choice(candidates), log.epoch + 1

    def hand_over(self, old: int) -> None:
        """Transfer leadership. Servers replicate over their own links, which a node's firewall rules leave open."""
        log = self.log
        candidates = [s for s in log.servers if s != old and self.reaches(old, s) and self.has_majority(s)]
        if candidates and log.primary == old:
            log.primary, log.epoch = self.world.random.choice(candidates), log.epoch + 1

    def restore_log(self, entries: int) -> None:
        """Roll the fake log back to its first `entries` entries while its servers are down."""
        log = self.log
        del log.entries[entries:]
        log.ids = {id: index for id, index in log.ids.items() if index <= entries}
        log.epoch += EPOCH_JUMP
        self.views = {n: view for n, view in self.views.items() if f"view/{view.id[0]}/{n}" in log.ids}
        self._departed, self._departures_checked_to = set(), 0

    # --- invariants -------------------------------------------------------------------------------------------------

    def check(self, number: int, service: str, input: Any, effects: list[Effect]) -> None:
        """Check INV-18 to INV-20 across all nodes and boots: each holds a part of the same chain."""
        machine = self.world.nodes[number].machines.get("liveness")
        if service != "liveness" or not isinstance(machine, LivenessMachine) or machine.chain.last is None:
            return
        key = (number, self.world.nodes[number].births["liveness"])
        seen = self._checked.get(key, NO_VIEW)
        assert machine.chain.id >= seen, "INV-19: the views of a node went back"
        if machine.chain.id == seen:
            return
        for view in [v for v in machine.chain.views if v.id > seen]:
            known = self.views.setdefault(view.id[1], view)
            self.first_seen.setdefault(view.id[1], self.world.now)
            assert known == view, f"INV-18: two views are number {view.id[1]}: {known} and {view}"
            if self.log.servers:
                assert f"view/{view.id[0]}/{view.id[1]}" in self.log.ids, "only committed views are applied"
        self._checked[key] = machine.chain.id
        self.check_departed()

    def check_departed(self) -> None:
        while (n := self._departures_checked_to + 1) in self.views:
            previous = {m.boot_id for m in self.views[n - 1].members} if n > 1 else set()
            current = {m.boot_id for m in self.views[n].members}
            self._departed |= previous - current
            returned = self._departed & current
            assert not returned, f"INV-20: {sorted(returned)} came back in view {n}"
            self._departures_checked_to = n

    # --- inspection -------------------------------------------------------------------------------------------------

    def machine(self, number: int) -> LivenessMachine:
        machine: LivenessMachine = self.world.machine(number, "liveness")
        return machine

    def running(self) -> list[int]:
        return [number for number, node in self.world.nodes.items() if node.running]

    def delayed_joiners(self) -> list[int]:
        """Return the nodes that are waiting out a rejoin delay."""
        now, nodes = self.world.now, self.world.nodes
        machines = [(n, self.machine(n)) for n in self.running()]
        return [n for n, m in machines if m.phase == "outside" and m.rejoin_at > now + nodes[n].offset]

    def is_converged(self, ignore: Container[int] = ()) -> bool:
        """Return whether all running nodes are quorate and online in one view that lists no others."""
        numbers = [number for number in self.running() if number not in ignore]
        machines = [self.machine(number) for number in numbers]
        if len({m.chain.id for m in machines}) != 1 or not all(m.quorate for m in machines):
            return False
        listed = [(m.number, m.boot_id, m.state) for m in machines[0].chain.members]
        return listed == [(m.number, m.boot_id, "online") for m in machines]

    def converge(self, within: float = 30.0) -> float:
        return self.world.eventually(self.is_converged, within, "INV-31 convergence")

    def departures(self) -> list[tuple[float, str]]:
        """Return each departed boot id with the time at which the first node saw it leave."""
        departures: list[tuple[float, str]] = []
        previous: set[str] = set()
        for n in sorted(self.views):
            current = {m.boot_id for m in self.views[n].members}
            departures += [(self.first_seen[n], boot_id) for boot_id in sorted(previous - current)]
            previous = current
        return departures
