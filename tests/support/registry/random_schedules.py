"""Random schedules for the stepper: any message at any time or twice, any timer or sync, crashes, damage and changes.

A schedule is a few hundred steps of bare state machines. That is less realistic than `storm.py` but a hundred times as
fast, so it reaches bugs that need three rare events in a row.

PYTHONPATH=tests python -m support.registry.random_schedules FIRST END    runs these seeds and prints those that fail
"""

import sys
from random import Random

from covey.components.registry import messages
from msgspec.structs import replace

from support.registry.stepper import SETTINGS, InFlight, Stepper


class RandomSchedule:
    """One schedule. It damages a replica only if every membership keeps a quorum of intact ones."""

    def __init__(self, seed: int) -> None:
        random = self.random = Random(f"chance {seed}")
        settings = replace(
            SETTINGS,
            snapshot_interval_bytes=random.choice([500, 1 << 30]),
            max_request_ids=random.choice([4, 1000]),
            append_bytes=random.choice([1, 400]),
            snapshot_chunk_bytes=random.choice([200, 100_000]),
            max_promotion_lag=random.choice([0, 4]),
            slice_bytes=random.choice([1, SETTINGS.slice_bytes]),
            slice_pause_seconds=random.choice([0.03, 0.3]),
        )
        self.stepper = Stepper(random.choice([2, 3, 3, 3, 4, 5]), random.choice([0, 0, 1, 2]), settings=settings)
        self.stepper.random.randomize = random.random() < 0.5
        # The chance that a follower's election timer fires when it is picked.
        self.timeout_probability = random.choice([0.03, 0.1, 0.4])
        self.duplicates: list[InFlight] = []
        self.since: dict[str, int] = {}
        if random.random() < 0.8:
            self.stepper.establish_leader(1)

    def run(self, steps: int = 500) -> Stepper:
        """Run the schedule, heal the cluster and return the stepper."""
        for step in range(steps):
            self._step(step)
        self.stepper.heal_and_settle(60.0)
        return self.stepper

    def _step(self, step: int) -> None:
        sim, random = self.stepper, self.random
        draw = random.random()
        running, stopped = sorted(sim.machines), [number for number in sim.server_nodes if number not in sim.machines]
        if draw < 0.67:
            self._step_network(draw)
        elif draw < 0.83 and running:
            self._step_clock(random.choice(running), draw < 0.8)
        elif draw < 0.86 and running:
            sim.manual_sync.add(random.choice(running))
        elif draw < 0.9 and sim.manual_sync:
            number = random.choice(sorted(sim.manual_sync))
            if number in sim.machines:
                sim.sync(number, random.choice([1, 2, 99]))
            if random.random() < 0.5:
                sim.manual_sync.discard(number)
                if number in sim.machines:
                    sim.sync(number)
        elif draw < 0.905 and running:
            number = random.choice(running)
            sim.crash(number, random.randint(0, 6))
            sim.manual_sync.discard(number)
        elif draw < 0.935 and stopped:
            sim.start(random.choice(stopped))
        elif draw < 0.936 and running:
            self._damage(random.choice(running))
        elif draw < 0.985 and (leaders := [number for number in running if sim.is_leader(number)]):
            self._send_request(random.choice(leaders), step)

    def _step_network(self, draw: float) -> None:
        sim, random = self.stepper, self.random
        if draw < 0.62 and sim.network:
            item = sim.network[random.randrange(min(len(sim.network), random.choice([1, 3, 100])))]
            if random.random() < 0.1:
                self.duplicates.append(item)
            else:
                sim.network.remove(item)
            sim.inject(item)
        elif draw < 0.66 and sim.network:
            sim.network.pop(random.randrange(len(sim.network)))
        elif draw >= 0.66 and self.duplicates:
            sim.inject(random.choice(self.duplicates))

    def _step_clock(self, number: int, fire_timer: bool) -> None:
        sim, random = self.stepper, self.random
        deadline = sim.machines[number].deadline
        if not fire_timer:
            sim.wait(number, random.choice([0.1, 0.1, 0.1, 1.0, 2.5]) if self.timeout_probability > 0.05 else 0.05)
        elif deadline is not None and (sim.is_leader(number) or random.random() < self.timeout_probability):
            sim.clock[number] = max(sim.clock[number], deadline)
            sim.step(number)

    def _damage(self, number: int) -> None:
        sim = self.stepper
        damaged = {other for other in sim.server_nodes if sim.disks[other].damage} | {number}
        voter_sets = [
            set(replica.configuration.voters) for replica in sim.checker.written.values() if replica.configurations
        ]
        if all(
            len(voters & damaged) < len(voters) - len(voters) // 2
            for voters in [set(sim.model.servers.voters), *voter_sets]
        ):
            sim.manual_sync.discard(number)
            sim.damage(number)

    def _send_request(self, number: int, step: int) -> None:
        sim, random = self.stepper, self.random
        draw = random.random()
        if draw < 0.5:
            request_id = f"k{random.randrange(12)}" if random.random() < 0.5 else f"u{step}"
            sim.put(number, step, request_id, since=self.since.setdefault(request_id, sim.commit_index(number)))
        elif draw < 0.7:
            sim.read(number)
        elif draw < 0.8:
            sim.submit(number, messages.TransferLeadership(random.choice([0, *sim.server_nodes])))
        elif not any(sim.disks[other].damage for other in sim.model.servers.voters):
            change = random.choice(["define", "define", "undefine", "stop", "start"])
            sim.change_servers(number, random.choice(sim.server_nodes), change)


def main() -> int:
    failures = 0
    for seed in range(int(sys.argv[1]), int(sys.argv[2])):
        try:
            RandomSchedule(seed).run()
        except AssertionError as failure:
            failures += 1
            print(f"seed {seed}: {failure}", flush=True)
    print(f"{failures} failures")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
