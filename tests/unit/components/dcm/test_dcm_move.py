"""A move ends in one of the two clusters, despite a crash, a message fault or a partition at any step."""

import math
from collections.abc import Callable

import pytest
from covey.components.dcm.move.procedure import Move
from covey.components.dcm.node import lifecycle_events
from covey.components.dcm.settings import MOVE_TIMEOUT_SECONDS
from covey.errors import MoveFailed, Refused
from support.dcm.move_world import A, B, World

ALL_STEPS = ["m1", "m2", "m3", "m4", "m5", "m6"]


def moved() -> World:
    world = World()
    world.request_move(B)
    return world


def count_work_and_messages() -> tuple[int, int]:
    """Return the units of work and the messages of a move without faults."""
    world = moved()
    while not world.moved:
        world.run(0.01)
    return world.count, world.messages


WORK, MESSAGES = count_work_and_messages()


def test_a_move_and_the_move_back_pass_through_all_steps() -> None:
    world = moved()
    assert world.settle() == "B"
    assert world.steps == ALL_STEPS == list(lifecycle_events.MOVE_STEPS)
    assert world.moved == [None]
    world.request_move(A)
    assert world.settle() == "A"
    assert world.moved == [None, None]


@pytest.mark.parametrize("second_crash_after", [None, 7, 60], ids=["once", "twice-soon", "twice-later"])
def test_a_crash_at_any_moment_ends_in_exactly_one_cluster(second_crash_after: int | None) -> None:
    outcomes = set()
    for at in range(1, WORK + 1):
        world = World()
        world.crash_at = {at} if second_crash_after is None else {at, at + second_crash_after}
        world.request_move(B)
        cluster_name = world.settle()
        outcomes.add(cluster_name)
        # One outcome is for the request, and one for the move that was resumed after the crash.
        assert len(world.moved) <= 2
    assert outcomes == {"A", "B"}


@pytest.mark.parametrize("fault", ["lose", "twice"])
def test_a_move_survives_any_one_lost_or_duplicated_message(fault: str) -> None:
    for number in range(1, MESSAGES + 1):
        world = World()
        getattr(world, fault).add(number)
        world.request_move(B)
        cluster_name = world.settle()
        assert cluster_name == "B" or (fault == "lose" and isinstance(world.moved[0], Refused)), (number, cluster_name)


@pytest.mark.parametrize("step", ALL_STEPS)
@pytest.mark.parametrize("cluster", [A, B], ids=["from-A", "from-B"])
@pytest.mark.parametrize("seconds", [2.0, 45.0])
def test_a_partition_fails_the_move_only_if_it_outlasts_the_timeout(step: str, cluster: str, seconds: float) -> None:
    world = World()
    world.on_step[step] = lambda: (world.cut.add(cluster), world.after(seconds, world.cut.clear))  # type: ignore[func-returns-value]
    world.request_move(B)
    times_out = cluster == B and seconds > MOVE_TIMEOUT_SECONDS and step in ("m1", "m2", "m3", "m4")
    assert world.settle() == ("A" if times_out else "B")
    assert isinstance(world.moved[0], MoveFailed) == times_out


@pytest.mark.slow
def test_combined_faults_leave_the_node_in_one_cluster() -> None:
    outcomes = {None: 0, "A": 0, "B": 0}
    for seed in range(150):
        world = World(seed)
        world.loss, world.double, world.late = 0.15, 0.1, 0.05
        world.crash_at = {world.random.randrange(1, 3 * WORK) for _ in range(seed % 3)}
        if seed % 5 == 0:
            world.after(world.random.random(), lambda world=world: world.cut.add(world.random.choice((A, B))))
        world.request_move(B)
        world.run(40.0)
        outcomes[world.settle()] += 1
    assert outcomes["A"] > 5
    assert outcomes["B"] > 50
    assert outcomes[None] == 0


def test_a_move_to_an_unresponsive_target_is_refused_and_changes_nothing() -> None:
    world = World()
    world.clusters[B].up = False
    before = world.disk
    world.request_move(B)
    assert world.settle() == "A"
    assert isinstance(world.moved[0], Refused)
    assert (world.disk, world.steps) == (before, [])


def test_a_move_is_rolled_back_if_the_target_has_undefined_the_node() -> None:
    world = World()
    world.on_step["m2"] = lambda: setattr(world.clusters[B], "listed", False)
    world.request_move(B)
    assert world.settle() == "A"
    assert isinstance(world.moved[0], MoveFailed)
    assert "undefined" in world.moved[0].message


def test_a_full_disk_fails_a_move_at_its_start_and_only_delays_its_end() -> None:
    world = World()
    world.full = True
    world.request_move(B)
    boot = world.boot
    world.run(5.0)
    assert not world.moved  # The pointers on disk are unknown until they have been written back.
    assert world.settle() == "A"
    assert isinstance(world.moved[0], MoveFailed)
    assert world.boot == boot  # On a full disk, the node could leave but not rejoin.
    world = World()
    world.on_step["m5"] = lambda: (
        setattr(world, "full", True),
        world.after(3.0, lambda: setattr(world, "full", False)),
    )  # type: ignore[func-returns-value]
    world.request_move(B)
    world.run(2.0)
    assert world.disk.current == A
    assert world.settle() == "B"
    assert world.moved == [None]


def test_an_offline_request_during_a_move_returns_the_node_offline() -> None:
    world = World()
    world.on_step["m4"] = lambda: world.feed(lifecycle_events.OfflineRequested("asked by an operator"))
    world.request_move(B)
    assert world.settle() == "A"
    assert (world.disk.offline, world.node.state) == (True, "offline")
    # An offline node can be moved, and is then online.
    world.request_move(B)
    assert world.settle() == "B"
    assert not world.disk.offline


def test_an_offline_node_stays_offline_when_its_move_fails() -> None:
    world = World()
    world.feed(lifecycle_events.OfflineRequested("asked by an operator"))
    world.run(5.0)
    world.on_step["m2"] = lambda: setattr(world.clusters[B], "up", False)
    world.request_move(B)
    world.run(60.0)
    world.clusters[B].up = True
    assert world.settle() == "A"
    assert (world.disk.offline, world.node.state) == (True, "offline")


@pytest.mark.parametrize("step", ALL_STEPS)
@pytest.mark.parametrize("delay", [0.0, 0.004, 0.05])
def test_a_node_that_is_taken_offline_at_any_step_stays_offline(step: str, delay: float) -> None:
    world = World()
    world.on_step[step] = lambda: world.after(delay, world.abandon_move)
    world.request_move(B)
    assert world.settle() == ("A" if isinstance(world.moved[0], MoveFailed) else "B")
    assert (world.disk.offline, world.node.state) == (True, "offline")


def test_a_node_that_is_taken_offline_while_it_returns_stays_offline() -> None:
    world = World()
    world.on_step["m3"] = lambda: world.cut.update((A, B))
    world.after(MOVE_TIMEOUT_SECONDS + 10, world.abandon_move)
    world.request_move(B)
    assert world.run(MOVE_TIMEOUT_SECONDS + 9).move.state == "returning"
    assert (world.settle(), world.node.state) == ("A", "offline")


class IgnoresFailedPointerWrite(Move):
    async def _point_to_target(self, force: bool) -> None:
        await self._node.write_pointers(self.current, self.target, online=False)


class CommitsTooEarly(Move):
    async def _wait_until_online(self) -> None:
        pass


class NeverReturns(Move):
    async def _return_to_source(self, reason: str) -> None:
        pass


class NeverTimesOut(Move):
    async def _wait_until_online(self) -> None:
        self.extend(math.inf)
        await super()._wait_until_online()


class NeverResumes(Move):
    async def run(self, force: bool = False) -> None:
        if self.state == "checking":
            await super().run(force)


def plain_move(world: World) -> None:
    world.request_move(B)
    assert world.settle() == "B"


def full_disk(world: World) -> None:
    world.full = True
    world.request_move(B)
    world.run(1.0)
    assert world.settle() == "A"


def target_outage(world: World) -> None:
    world.on_step["m3"] = lambda: setattr(world.clusters[B], "up", False)
    world.after(45.0, lambda: setattr(world.clusters[B], "up", True))
    world.request_move(B)
    world.run(40.0)
    assert world.disk.target == A, "INV-31: the move is not rolled back in time"
    assert world.settle() == "A"


def crash_midway(world: World) -> None:
    world.crash_at = {WORK // 2}
    plain_move(world)


@pytest.mark.parametrize(
    ("mutant", "scenario", "invariant"),
    [
        (IgnoresFailedPointerWrite, full_disk, "INV-29: joins a cluster that the target pointer does not name"),
        (CommitsTooEarly, plain_move, "INV-29: current pointer moved early"),
        (NeverReturns, target_outage, "INV-29: runs in the wrong cluster"),
        (NeverTimesOut, target_outage, "INV-31: the move is not rolled back in time"),
        (NeverResumes, crash_midway, "INV-29: the pointers still differ"),
    ],
)
def test_a_mutant_violates_its_invariant(mutant: type[Move], scenario: Callable[[World], None], invariant: str) -> None:
    scenario(World())  # the real procedure passes
    world = World(move_type=mutant)
    with pytest.raises(AssertionError, match=f"^{invariant}"):
        scenario(world)
