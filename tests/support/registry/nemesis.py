"""Random faults for a simulated registry: in networks, hosts and disks, and membership changes.

A profile gives each fault a weight. Every fault is recoverable: damage leaves a quorum of intact replicas in every
membership that may take effect, and the membership does not change while a replica is damaged.
"""

from collections import Counter
from collections.abc import Callable

from covey.bus.sim.simulation import Link
from covey.components.interfaces.registry import Operation
from covey.components.registry.messages import Get, Transact

from support.registry.clients import KEYS, Call
from support.registry.cluster import CLIENT_NODES, RegistryCluster

Profile = dict[str, int]
NETWORK_FAULTS: Profile = {
    "cut": 3,
    "one-way": 3,
    "partition": 4,
    "isolate": 4,
    "bridge": 3,
    "ring": 2,
    "loss": 3,
    "delay": 3,
}
HOST_FAULTS: Profile = {"crash": 4, "power": 2, "restart": 4, "pause": 4, "pause the primary": 4, "eio": 2, "leave": 1}
DISK_FAULTS: Profile = {
    "damage": 6,
    "slow disk": 3,
    "slow disks": 2,
    "full disk": 3,
    "full disks": 2,
    "power failure": 2,
    "eio": 2,
    "crash": 2,
}
PROFILES: dict[str, Profile] = {
    "network": NETWORK_FAULTS,
    "machines": HOST_FAULTS,
    "disks": DISK_FAULTS,
    "mixed": {**NETWORK_FAULTS, **HOST_FAULTS, **DISK_FAULTS},
    "partial cuts": {"bridge": 4, "ring": 3, "isolate": 2, "one-way": 3, "pause the primary": 1},
    "power": {"power failure": 5, "power": 3, "restart": 2, "slow disk": 2, "slow disks": 1},
    "damage": {"damage": 8, "crash": 2, "isolate": 2, "pause the primary": 1, "loss": 1},
    "hand-over": {"hand over": 6, "leave": 2, "pause the primary": 2, "isolate": 2, "delay": 2, "crash": 1},
}


class RegistryNemesis:
    """Injects faults for `until` seconds. The caller heals the cluster afterwards."""

    def __init__(
        self, cluster: RegistryCluster, profile: Profile, until: float, mean_interval: float, max_duration: float
    ) -> None:
        self.cluster, self.world, self.random = cluster, cluster.world, cluster.world.random
        self.kinds = sorted(profile)
        self.weights = [profile[kind] for kind in self.kinds]
        self.end = self.world.now + until
        self.mean_interval, self.max_duration = mean_interval, max_duration
        self.injected: Counter[str] = Counter()
        self.pending_change: Call | None = None
        self._schedule()

    def _schedule(self) -> None:
        self.world.after(self.random.expovariate(1 / self.mean_interval), self._inject)

    def _inject(self) -> None:
        if self.world.now >= self.end:
            return
        kind = self.random.choices(self.kinds, self.weights)[0]
        duration = min(self.end - self.world.now, self.random.uniform(0.1, self.max_duration))
        if self._faults[kind](self, duration):
            self.injected[kind] += 1
        self._schedule()

    def _running_servers(self) -> list[int]:
        nodes = self.world.nodes
        return [
            number
            for number in self.cluster.server_nodes
            if self.cluster.is_running(number) and not nodes[number].paused
        ]

    def _pick_server(self) -> int:
        """Return a running server, usually a voter, or 0."""
        running = self._running_servers()
        voters = [number for number in running if number in self.cluster.voters]
        pool = voters if voters and self.random.random() < 0.85 else running
        return self.random.choice(pool) if pool else 0

    # --- hosts ---

    def _crash(self, duration: float) -> bool:
        if number := self._pick_server():
            self.cluster.crash(number, down=duration)
        return bool(number)

    def _power_off(self, duration: float) -> bool:
        if number := self._pick_server():
            self.cluster.crash(number, power=True, down=duration)
        return bool(number)

    def _restart(self, duration: float) -> bool:
        if number := self._pick_server():
            self.cluster.crash(number, down=self.random.uniform(0.05, 0.5))
        return bool(number)

    def _power_failure(self, duration: float) -> bool:
        self.cluster.power_failure(self.random.uniform(0.1, 2.0))
        return True

    def _pause(self, duration: float) -> bool:
        if number := self._pick_server():
            self._pause_server(number, duration)
        return bool(number)

    def _pause_primary(self, duration: float) -> bool:
        primary = self.cluster.primary
        if primary and not self.world.nodes[primary].paused:
            duration = self.random.uniform(1.5, 6.0)
            self._pause_server(primary, duration)
            self._provoke_stale_reads(primary, duration, 1.0)
            return True
        return False

    def _pause_server(self, number: int, duration: float) -> None:
        self.world.pause(number)
        self.world.after(duration, lambda: self.world.resume(number))

    def _provoke_stale_reads(self, primary: int, delay: float, seconds: float) -> None:
        """Write on other nodes while reading from a primary that may have been deposed."""
        clients, others = self.cluster.clients, [n for n in (*self.cluster.voters, CLIENT_NODES[0]) if n != primary]
        for step in range(int(seconds * 10)):
            request_id, other = clients.new_request_id(), self.random.choice(others)
            put = Transact(request_id, (), (Operation("put", KEYS[0], request_id),))
            self.world.after(delay + step * 0.1, lambda p=put, o=other: clients.call(o, p))  # type: ignore[misc]
            self.world.after(delay + step * 0.1 + 0.05, lambda: clients.call(primary, Get(KEYS[0])))

    def _disk_error(self, duration: float) -> bool:
        if number := self._pick_server():
            self.cluster.disk_error(number, self.random.uniform(0.05, 1.0))
        return bool(number)

    # --- disks ---

    def _damage(self, duration: float) -> bool:
        if self.pending_change is not None and not self.pending_change.is_over:
            return False
        candidates = [number for number in self.cluster.server_nodes if self.cluster.may_damage(number)]
        if candidates:
            self.cluster.damage(self.random.choice(candidates), duration)
        return bool(candidates)

    def _slow_disk(self, duration: float) -> bool:
        if number := self._pick_server():
            self.cluster.slow_disk(number, *self._pick_sync_seconds(), duration)
        return bool(number)

    def _slow_disks(self, duration: float) -> bool:
        self.cluster.slow_disks(*self._pick_sync_seconds(), duration)
        return True

    def _pick_sync_seconds(self) -> tuple[float, float]:
        low = self.random.choice([0.01, 0.05, 0.3])
        return low, low * self.random.choice([2, 5])

    def _full_disk(self, duration: float) -> bool:
        if number := self._pick_server():
            self.cluster.fill_disk(number, duration)
        return bool(number)

    def _full_disks(self, duration: float) -> bool:
        """Fill the disks of a majority, so that nothing can be committed."""
        voters = self.cluster.voters
        for number in self.random.sample(voters, len(voters) // 2 + 1):
            self.cluster.fill_disk(number, duration)
        return True

    # --- the network ---

    def _cut_for(self, links: list[tuple[int, int]], duration: float) -> bool:
        world = self.world
        for a, b in links:
            world.cut(a, b, one_way=True)
        world.after(duration, lambda: world.mend(links))
        return bool(links)

    def _cut(self, duration: float) -> bool:
        a, b = self.random.sample([*self.cluster.server_nodes, *CLIENT_NODES], 2)
        return self._cut_for([(a, b), (b, a)], duration)

    def _cut_one_way(self, duration: float) -> bool:
        voters = self.cluster.voters
        if len(voters) < 2:
            return False
        a, b = self.random.sample(voters, 2)
        return self._cut_for([(a, b)], duration)

    def _partition(self, duration: float) -> bool:
        nodes = [*self.cluster.server_nodes, *CLIENT_NODES]
        minority = set(self.random.sample(nodes, self.random.randint(1, len(nodes) - 1)))
        return self._separate(minority, set(nodes) - minority, duration)

    def _isolate(self, duration: float) -> bool:
        """Cut the primary off from the other servers, one way or both, and sometimes from the client nodes."""
        primary = self.cluster.primary
        others = set(self.cluster.server_nodes) - {primary}
        if self.random.random() < 0.5:
            others |= set(CLIENT_NODES)
        if not primary or not others:
            return False
        self._provoke_stale_reads(primary, 0.9, 2.0)
        if self.random.random() < 0.3:
            return self._cut_for([(b, primary) for b in sorted(others)], duration)
        return self._separate({primary}, others, duration)

    def _separate(self, left: set[int], right: set[int], duration: float) -> bool:
        links = [(a, b) for a in sorted(left) for b in sorted(right)]
        return self._cut_for([*links, *((b, a) for a, b in links)], duration)

    def _bridge(self, duration: float) -> bool:
        """Split the servers into two sides that only the remaining server, if any, can both reach."""
        voters = list(self.cluster.voters)
        if len(voters) < 3:
            return False
        self.random.shuffle(voters)
        half = len(voters) // 2
        return self._separate(
            set(voters[:half]), set(voters[half : 2 * half]), self.random.uniform(1.0, 2 * self.max_duration)
        )

    def _ring(self, duration: float) -> bool:
        """Let each server reach only its two neighbours, so that every server sees a different majority."""
        voters = list(self.cluster.voters)
        if len(voters) < 4:
            return False
        self.random.shuffle(voters)
        size = len(voters)
        non_adjacent = [
            (a, b) for i, a in enumerate(voters) for j, b in enumerate(voters) if (i - j) % size not in (0, 1, size - 1)
        ]
        return self._cut_for(non_adjacent, duration)

    def _lose_messages(self, duration: float) -> bool:
        return self._degrade_links(Link(loss=self.random.uniform(0.1, 0.9), duplicate=0.1, reorder=0.2), duration)

    def _delay_messages(self, duration: float) -> bool:
        low = self.random.choice([0.02, 0.1, 0.4])
        return self._degrade_links(Link(low=low, high=3 * low, reorder=0.3, late=2.0, duplicate=0.05), duration)

    def _degrade_links(self, link: Link, duration: float) -> bool:
        world = self.world
        a = self._pick_server() or 1
        for b in self.random.sample([*self.cluster.server_nodes, *CLIENT_NODES], self.random.randint(1, 3)):
            for pair in ((a, b), (b, a)):
                world.set_link(*pair, link)
                world.after(duration, lambda w=pair: world.set_link(*w, None))  # type: ignore[misc]
        return True

    # --- the operator ---

    def _transfer_leadership(self, duration: float) -> bool:
        to = self.random.choice([0, *self.cluster.voters])
        self.cluster.transfer_leadership(to)
        return True

    def _shut_down_primary(self, duration: float) -> bool:
        """Shut the primary down gracefully: it transfers leadership and exits half a second later."""
        primary = self.cluster.primary
        if not primary:
            return False
        self.cluster.announce_shutdown(primary)
        self.world.after(0.5, lambda: self.cluster.crash(primary, down=duration))
        return True

    def resize_through(self, sizes: list[int], pause: float) -> None:
        """Grow or shrink the membership to each size in turn, one change at a time."""

        def take_step() -> None:
            if self.world.now >= self.end:
                return
            if not sizes:
                return
            voters = self.cluster.model.servers.voters
            if len(voters) == sizes[0]:
                sizes.pop(0)
            elif self._can_change_membership():
                self._change(sizes[0] > len(voters), list(voters))
            self.world.after(self.random.uniform(0.3, pause), take_step)

        self.world.after(self.random.uniform(0.5, pause), take_step)

    def _can_change_membership(self) -> bool:
        """Whether no voter is damaged and no change is in progress."""
        servers = self.cluster.model.servers
        return (
            not self.cluster.damaged_servers() & set(servers.voters)
            and not servers.learners
            and (self.pending_change is None or self.pending_change.is_over)
        )

    def _change(self, grow: bool, voters: list[int]) -> None:
        members = {*voters, *self.cluster.model.servers.learners}
        pool = sorted(set(self.cluster.server_nodes) - members) if grow else voters
        if pool:
            self.injected["define" if grow else "undefine"] += 1
            self.pending_change = self.cluster.change_servers(
                "define" if grow else "undefine", self.random.choice(pool)
            )

    _faults: dict[str, Callable[[RegistryNemesis, float], bool]] = {
        "crash": _crash,
        "power": _power_off,
        "restart": _restart,
        "power failure": _power_failure,
        "pause": _pause,
        "pause the primary": _pause_primary,
        "eio": _disk_error,
        "damage": _damage,
        "slow disk": _slow_disk,
        "slow disks": _slow_disks,
        "full disk": _full_disk,
        "full disks": _full_disks,
        "cut": _cut,
        "one-way": _cut_one_way,
        "partition": _partition,
        "isolate": _isolate,
        "bridge": _bridge,
        "ring": _ring,
        "loss": _lose_messages,
        "delay": _delay_messages,
        "hand over": _transfer_leadership,
        "leave": _shut_down_primary,
    }
