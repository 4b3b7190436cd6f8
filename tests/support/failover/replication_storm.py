"""Random faults and commands against a replicated service. Usage: python -m ... FIRST END [--journal]"""

import sys
from collections import Counter
from collections.abc import Callable

from covey.components.management.failover.component.explanations import explain

from .model_database import Data
from .replication_world import Daemon, Host, World

STORM_SECONDS = 100
RECOVERY_SECONDS = 150
GAPS_SECONDS = (0.1, 0.1, 0.3, 0.5, 1, 1, 2, 4, 8, 14)

FAULTS = (
    *("crash", "power_off", "cold_start", "kill_daemon", "kill_guard", "partition", "cut_stream", "isolate"),
    *("overstay", "stall", "hang", "fill_disk", "delay", "repeat_old_view", "wipe", "restore_copy", "restore_registry"),
    *("move", "standby", "pause", "stop", "restart", "accept_loss"),
    *("revert_disk", "revert_disk", "promote_by_hand", "slow_promotion", "hold_replay", "recover_forever"),
)
ALWAYS = ("heal", "heal", "heal_host", "heal_host", "back_up")


class Storm:
    """A seed selects a few kinds of fault, since a mix of all would keep the service down."""

    def __init__(self, seed: int) -> None:
        nodes = (3, 2, 3, 4, 3)[seed % 5]
        self.world = World(seed, nodes, timelines=seed % 3 > 0, in_use=seed % 4 > 0, failback=seed % 7 == 6)
        self.counts = Counter[str]()
        self._random, self._registry, self._databases = self.world.random, self.world.registry, self.world.databases
        self._backup = self._registry.contents
        self._reverted: set[str] = set()
        self._by_hand: set[str] = set()  # The nodes whose copies an operator has promoted.
        self._has_forgotten = False  # Whether a restore or a command has discarded the roster.

    def run(self) -> None:
        world = self.world
        faults = (*self._random.sample(FAULTS, self._random.randint(3, 8)), *ALWAYS)
        world.run(10, lambda: world.roster and len(world.roster.synced) > 1)
        while world.now < STORM_SECONDS:
            self._inject(self._random.choice(faults))
            self._pass_time()
            assert not self._databases.violations, self._databases.violations[0]
        self._recover()
        self.counts["writes"] = len(self._databases.acknowledged)

    def _pass_time(self) -> None:
        """Half of the faults come just after a change of the service's state, where the rules matter most."""
        state, is_eager = self._registry.contents.state, self._random.random() < 0.5
        self.world.run(self._random.choice(GAPS_SECONDS), lambda: is_eager and self._registry.contents.state != state)

    def _inject(self, fault: str) -> None:
        hosts = self.world.hosts
        host = hosts[self._random.choice([*hosts, *(each.node for each in self._databases.primaries)])]
        self.world.log(f"FAULT {fault} {host.name}")
        self.counts[fault] += 1
        inject: Callable[[Host], None] = getattr(self, fault)
        inject(host)

    # --- the end ---

    def _recover(self) -> None:
        world = self.world
        world.log("the faults end")
        world.heal()
        for _ in range(3):
            if world.run(RECOVERY_SECONDS, self._serves) or not self._help():
                break
        assert not self._databases.violations, self._databases.violations[0]
        assert self._serves(), f"redundancy has not returned: {explain.summary(self._registry.contents)}"
        assert not self._databases.missing_from(self._databases.primaries[0].data), "acknowledged writes are lost"

    def _serves(self) -> bool:
        if not self.world.is_redundant:
            return False
        count = len(self._databases.acknowledged)
        self.world.run(3)
        return self.world.is_redundant and len(self._databases.acknowledged) > count

    def _help(self) -> bool:
        """Do what is left to an operator, and return whether there was anything."""
        replication, hosts = self._registry.contents.replication, self.world.hosts
        if self._databases.primaries:
            kept = [node for node, instance in replication.instances.items() if "it is kept" in instance.problem]
            # A reverted disk may bring back a fork whose writes covey cannot tell from acknowledged ones.
            for node in kept if self._has_forgotten else (self._by_hand | self._reverted).intersection(kept):
                self.counts["copies moved away"] += 1
                hosts[node].database.replace_data(Data())
            return bool(kept)
        if replication.roster is None:
            is_excused = "different histories" in replication.comparison.reason
        else:
            synced = replication.roster.synced
            replaced = {node for node, data_id in synced.items() if hosts[node].database.data.data_id != data_id}
            is_excused = synced.keys() <= replaced | self._by_hand | self._reverted
        if is_excused:
            self.counts["losses that had to be accepted"] += 1
            self.accept_loss(max(hosts.values(), key=lambda host: len(host.database.data.log)))
        return is_excused

    # --- faults ---

    def heal(self, _: Host) -> None:
        self.world.heal()

    def heal_host(self, host: Host) -> None:
        host.heal()

    def crash(self, host: Host) -> None:
        host.database.crash()

    def power_off(self, host: Host) -> None:
        host.power_off()

    def cold_start(self, first: Host) -> None:
        for host in self.world.hosts.values():
            host.power_off()
        first.heal()

    def kill_daemon(self, host: Host) -> None:
        host.daemon = None

    def kill_guard(self, host: Host) -> None:
        host.guard = None

    def partition(self, host: Host) -> None:
        host.connected = False

    def cut_stream(self, host: Host) -> None:
        host.database.cut = True

    def isolate(self, host: Host) -> None:
        host.connected, host.database.cut = False, True

    def overstay(self, host: Host) -> None:
        host.connected, host.overstays = False, True

    def stall(self, host: Host) -> None:
        host.database.stalled = True

    def hang(self, host: Host) -> None:
        host.database.hung = host.database.role != "stopped"

    def fill_disk(self, host: Host) -> None:
        host.database.full = True

    def slow_promotion(self, host: Host) -> None:
        host.database.slow = True

    def hold_replay(self, host: Host) -> None:
        if host.database.role == "replica":
            host.database.held_at = host.database.held_at or len(host.database.data.log)

    def recover_forever(self, host: Host) -> None:
        if host.database.role == "primary":
            host.database.recovering = "it is recovering from a crash"

    def promote_by_hand(self, host: Host) -> None:
        """Without a roster, nobody can know that the promotion was not meant."""
        if host.database.role == "replica" and host.database.upstream and self.world.is_redundant:
            host.database.promote_by_hand()
            self._by_hand.add(host.name)

    def revert_disk(self, host: Host) -> None:
        """After `failover stop` of a healthy service, the confirmed position is exact, so any snapshot will do."""
        world = self.world
        world.heal()
        if not world.run(40, self._serves) or not host.database.backup.data_id:
            return
        self.stop(host)
        world.run(10, lambda: all(each.role == "stopped" for each in self._databases.instances.values()))
        host.database.revert()
        self._reverted.add(host.name)
        self.counts["reverted disks"] += 1
        for other in self._random.sample(list(world.hosts.values()), self._random.randrange(len(world.hosts))):
            other.power_off()
        world.run(self._random.choice(GAPS_SECONDS))
        self._registry.change_state(stopped=False)

    def delay(self, host: Host) -> None:
        if daemon := host.daemon:
            channel = self._random.choice((daemon.changes, daemon.reports, daemon.orders))
            channel.delay = self._random.choice((0.3, 1, 3, 12))

    def repeat_old_view(self, host: Host) -> None:
        """The guard gets orders of an earlier term. A real node reads nothing older than it has seen before."""
        if self._backup.generation == self._registry.contents.generation and not self._has_forgotten:
            host.daemon, host.connected = Daemon(host), False
            host.daemon.view = self._backup

    def back_up(self, host: Host) -> None:
        host.database.back_up()
        self._backup = self._registry.contents

    def wipe(self, host: Host) -> None:
        self._replace_data(host, Data())

    def restore_copy(self, host: Host) -> None:
        self._replace_data(host, host.database.backup)

    def _replace_data(self, host: Host, data: Data) -> None:
        """Some data always survives. Without a roster, nobody can know that the last copy of a write is gone."""
        others = [each.data for each in self._databases.instances.values() if each is not host.database]
        if any(other.data_id for other in others):
            host.database.replace_data(data)
        if self.world.roster is None:
            self._give_up_destroyed_writes()

    def _give_up_destroyed_writes(self) -> None:
        self._databases.give_up_all_but([each.data for each in self._databases.instances.values()])

    def restore_registry(self, first: Host) -> None:
        self.world.restore_registry(self._backup, held=self._random.random() < 0.5)
        first.heal()
        self._has_forgotten = True
        self._give_up_destroyed_writes()

    # --- commands ---

    def move(self, host: Host) -> None:
        if not self._registry.contents.unfit(host.name):
            self._registry.change_state(target=host.name)

    def standby(self, host: Host) -> None:
        self._registry.change(standby=frozenset([host.name]))

    def pause(self, _: Host) -> None:
        self._registry.change_state(paused=True)

    def stop(self, _: Host) -> None:
        self._registry.change_state(stopped=True, target="")

    def restart(self, _: Host) -> None:
        self._registry.change_state(restart=self._registry.contents.state.active)

    def accept_loss(self, host: Host) -> None:
        """`failover promote`, by an operator who has made sure that no primary runs."""
        situation = self._registry.contents
        instance = situation.replication.instances.get(host.name)
        is_down = not (situation.holder or situation.choice or situation.state.paused or self._databases.primaries)
        if is_down and not situation.unfit_host(host.name) and instance and instance.data_id:
            self._registry.change_state(roster=situation.replication.reset(host.name))
            self._databases.give_up_all_but([host.database.data])
            self._has_forgotten = True


def main(first: str, end: str, *options: str) -> int:
    totals, failures = Counter[str](), 0
    for seed in range(int(first), int(end)):
        storm = Storm(seed)
        try:
            storm.run()
        except AssertionError as error:
            failures += 1
            print(f"seed {seed} at {storm.world.now:.1f} s: {error}", flush=True)
        if "--journal" in options:
            print(*storm.world.journal, *storm.world.registry.contents.members.items(), sep="\n")
        totals += storm.counts
    print(", ".join(f"{name}: {count}" for name, count in sorted(totals.items())))
    print(f"seeds that failed: {failures} of {int(end) - int(first)}")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
