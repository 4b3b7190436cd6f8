"""The supervision of one app: examples, and its invariants under random faults."""

import random

import pytest
from covey.components.apps.machine import (
    ABORT_TIMEOUT_SECONDS,
    CRASH_LOOP_COUNT,
    STABLE_SECONDS,
    START_TIMEOUT_SECONDS,
    AppMachine,
    Crashed,
    Deployed,
    DeploymentFailed,
    Kill,
    Release,
    Spawn,
    Terminate,
)
from covey.controllers.builtin.app.spec import AppSpec
from support.seeds import random_seeds

STOP_SECONDS = 20.0


def release(package, *, overlap=True, stop_seconds=STOP_SECONDS, **secrets):
    spec = AppSpec(name="shop", package=package, run="shop:app", overlap=overlap, stop_seconds=stop_seconds)
    return Release(spec, secrets)


def running(current):
    machine = AppMachine(current)
    assert machine.advance(0) == [Spawn(1, current)]
    machine.ready(0, 1)
    return machine


def test_the_old_copy_stops_once_the_new_one_is_ready_and_is_killed_after_its_timeout():
    machine, new = running(release("1")), release("2")
    machine.deploy(new)
    assert machine.advance(1) == [Spawn(2, new)]
    assert (machine.state, machine.main_copy.number) == ("running", 1)
    machine.ready(2, 2)
    assert machine.advance(2) == [Terminate(1), Deployed()]
    assert machine.advance(2 + STOP_SECONDS) == [Kill(1)]


def test_a_copy_that_is_never_ready_fails_its_deployment_and_leaves_the_old_one_alone():
    machine = running(old := release("1"))
    machine.deploy(release("2"))
    machine.advance(0)
    assert machine.advance(START_TIMEOUT_SECONDS) == [Terminate(2)]
    machine.ready(START_TIMEOUT_SECONDS, 2)
    assert machine.advance(START_TIMEOUT_SECONDS + ABORT_TIMEOUT_SECONDS) == [Kill(2)]
    machine.exited(200, 2, "it was killed", ("waiting",))
    assert machine.advance(200) == [DeploymentFailed("it was not ready within 120 s", ("waiting",))]
    assert (machine.current, machine.state, machine.restarts) == (old, "running", 0)


def test_without_overlap_the_old_release_returns_after_a_failure():
    machine, new = running(old := release("1", overlap=False)), release("2", overlap=False)
    machine.deploy(new)
    assert machine.advance(1) == [Terminate(1)]
    machine.exited(2, 1, "it exited with code 0")
    assert machine.advance(2) == [Spawn(2, new)]
    machine.exited(3, 2, "it exited with code 1")
    assert machine.advance(3) == [DeploymentFailed("it exited with code 1"), Spawn(3, old)]


def test_only_a_change_of_the_process_or_a_restart_needs_a_new_copy():
    machine = running(release("1", TOKEN="a"))
    machine.deploy(release("1", overlap=False, stop_seconds=5, TOKEN="a"))
    assert machine.advance(1) == [Deployed()]
    for changed, is_restart in ((release("1", TOKEN="b"), False), (release("1", TOKEN="a"), True)):
        machine = running(release("1", TOKEN="a"))
        machine.deploy(changed, is_restart=is_restart)
        assert machine.advance(1) == [Spawn(2, changed)]


@pytest.mark.parametrize(("becomes_ready", "longest_wait"), [(True, 2), (False, 30)])
def test_crashes_back_off_and_count_until_a_copy_is_stable(becomes_ready, longest_wait):
    machine, now, waits = running(release("1")), 0.0, []
    for number in range(1, 13):
        assert machine.is_crashing == (number > CRASH_LOOP_COUNT)
        if becomes_ready:
            machine.ready(now, number)
        machine.exited(now, number, "it was killed")
        assert (machine.advance(now), machine.state) == ([Crashed("it was killed")], "waiting")
        waits.append(machine.deadline - now)
        now = machine.deadline
        assert machine.advance(now) == [Spawn(number + 1, machine.current)]
    assert (waits[0], max(waits), machine.restarts) == (pytest.approx(0.1), pytest.approx(longest_wait), 12)
    machine.ready(now, 13)
    machine.advance(now + STABLE_SECONDS)
    assert not machine.is_crashing


class World:
    """Processes that do as they like, and a judge that sees only the effects."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.accepted = self.random.choice([None, release("0"), release("0", overlap=False)])
        self.machine = AppMachine(self.accepted)
        self.now = 0.0
        self.processes = {}
        self.ready = set()
        self.terminated_at = {}
        self.pending = None
        self.pending_since = 0.0
        self.is_stopped = False

    def advance(self):
        effects = self.machine.advance(self.now)
        for effect in effects:
            match effect:
                case Spawn(number, spawned):
                    assert not self.is_stopped
                    assert spawned is self.pending or spawned is self.accepted
                    assert spawned.spec.overlap or not self.processes
                    self.processes[number] = spawned
                case Terminate(number):
                    assert number not in self.terminated_at
                    if number in self.ready and not self.is_stopped and Deployed() not in effects:
                        assert not self.pending.spec.overlap
                    self.terminated_at[number] = self.now
                case Kill(number):
                    grace = STOP_SECONDS if number in self.ready else ABORT_TIMEOUT_SECONDS
                    assert self.now >= self.terminated_at[number] + grace
                case Deployed():
                    assert any(self.processes[number] is self.pending for number in self.ready)
                    self.accepted, self.pending = self.pending, None
                case DeploymentFailed():
                    assert self.pending and not any(each is self.pending for each in self.processes.values())
                    self.pending = None
        for effect in effects:
            if isinstance(effect, Kill):
                self.exit(effect.copy)
        assert self.machine.current is self.accepted

    def exit(self, number):
        if self.processes.pop(number, None):
            self.ready.discard(number)
            self.machine.exited(self.now, number, "it has ended")
            self.advance()

    def report_ready(self, number):
        if number not in self.terminated_at:
            self.ready.add(number)
        self.machine.ready(self.now, number)
        self.advance()

    def wait(self, seconds):
        end = self.now + seconds
        while (deadline := self.machine.deadline) is not None and deadline <= end:
            self.now = deadline
            self.advance()
        self.now = end
        limit = STOP_SECONDS + START_TIMEOUT_SECONDS + max(STOP_SECONDS, ABORT_TIMEOUT_SECONDS)
        assert not self.pending or self.now <= self.pending_since + limit

    def step(self, index):
        choice, number = self.random.random(), self.random.choice([*self.processes] or [None])
        if choice < 0.25 and not (self.pending or self.is_stopped):
            self.pending, self.pending_since = release(str(index), overlap=self.random.random() < 0.6), self.now
            self.machine.deploy(self.pending)
        elif choice < 0.55 and number:
            self.report_ready(number)
        elif choice < 0.75 and number:
            self.exit(number)
        elif choice > 0.995:
            self.is_stopped = True
            self.machine.stop(self.now)
        else:
            self.wait(self.random.choice([0.1, 3, 25, 130]))
        self.advance()


@pytest.mark.parametrize("seed", random_seeds(30))
def test_the_invariants_hold_and_one_copy_of_the_last_good_release_remains(seed):
    world = World(seed)
    world.advance()
    for index in range(1, 120):
        world.step(index)
    for _ in range(10):
        for number in list(world.processes):
            world.report_ready(number)
        world.wait(10)
    wanted = [world.accepted] if world.accepted and not world.is_stopped else []
    assert (list(world.processes.values()), world.pending) == (wanted, None)
