"""Undefine, modify and join, with a crash of either side, a message fault or a partition at every step.

Undefine and modify run in `change_world`, and a join in `move_world`.
"""

import itertools
from collections.abc import Callable

import pytest
from covey.components.dcm.node import lifecycle_events
from covey.components.interfaces.nodes import UndefinedNode
from covey.errors import AlreadyDefined, NodeOnline, NotFound, Refused, Timeout
from support.dcm.change_world import World, rename_concurrently
from support.dcm.move_world import A
from support.dcm.move_world import World as LifecycleWorld

Operation = Callable[[World], None]


def undefine(world: World) -> None:
    world.undefine()


def rename(world: World) -> None:
    world.rename("new")


OPERATIONS = [undefine, rename]
FINAL_NAME = {undefine: "", rename: "new"}


def count_work_and_messages(operation: Operation) -> tuple[int, int]:
    """Return the units of work and the messages of an operation without faults."""
    world = World()
    operation(world)
    while not world.ended:
        world.advance(0.01)
    return world.count, world.messages


COUNTS = {operation: count_work_and_messages(operation) for operation in OPERATIONS}


@pytest.mark.parametrize(
    ("operation", "steps"),
    [(undefine, ["u1", "u2", "u3", "u6"]), (rename, ["c1", "c2", "c3"])],
    ids=["undefine", "modify"],
)
def test_an_operation_passes_through_its_steps_in_order(operation: Operation, steps: list[str]) -> None:
    world = World()
    operation(world)
    world.advance(5.0)
    assert (world.error(), world.steps) == (None, steps)
    assert world.settle().name() == FINAL_NAME[operation]
    if operation is rename:
        assert world.ended[0][0].name == "new"
    else:
        assert world.ended[0][0] == UndefinedNode(2, "n2", erased=True)


@pytest.mark.parametrize("operation", OPERATIONS)
def test_an_operation_can_be_repeated_after_a_crash_at_any_step(operation: Operation) -> None:
    outcomes = set()
    for victim, at in itertools.product((1, 2), range(1, COUNTS[operation][0] + 1)):
        world = World()
        world.crash_at = {at: victim}
        operation(world)
        outcomes.add(world.settle().name())
        if world.ended and world.error() is None:
            assert world.name() == FINAL_NAME[operation]
        again = World.name(world)
        # Repeating the request completes it, unless it was already complete.
        operation(world)
        world.settle()
        assert world.name() == FINAL_NAME[operation], (victim, at, again)
    assert outcomes == {"n2", FINAL_NAME[operation]}


@pytest.mark.parametrize("operation", OPERATIONS)
def test_two_crashes_leave_the_nodes_consistent_with_the_registry(operation: Operation) -> None:
    for at in itertools.combinations(range(1, COUNTS[operation][0] + 3), 2):
        for victim in itertools.product((1, 2), repeat=2):
            world = World()
            world.crash_at = dict(zip(at, victim, strict=True))
            operation(world)
            world.settle()


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("fault", ["lose", "twice"])
def test_a_lost_or_duplicated_message_ends_in_success_or_a_timeout(operation: Operation, fault: str) -> None:
    for number in range(1, COUNTS[operation][1] + 1):
        world = World()
        getattr(world, fault).add(number)
        operation(world)
        world.settle()
        error = world.error()
        if error is None:
            assert world.name() == FINAL_NAME[operation]
        else:
            assert (fault, type(error)) == ("lose", Timeout), (number, error)


@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_partition_at_any_step_leaves_the_old_or_the_new_state(operation: Operation) -> None:
    steps = ["u1", "u2", "u3"] if operation is undefine else ["c1", "c2", "c3"]
    for step, victim, seconds in itertools.product(steps, (1, 2), (2.0, 45.0)):
        world = World()
        world.on_step[step] = lambda world=world, victim=victim, seconds=seconds: (
            world.cut.add(victim),
            world.after(seconds, world.cut.clear),
        )
        operation(world)
        world.settle()
        assert world.name() in ("n2", FINAL_NAME[operation])


@pytest.mark.parametrize("operation", OPERATIONS)
def test_combined_faults_leave_the_nodes_consistent_with_the_registry(operation: Operation) -> None:
    outcomes = set()
    for seed in range(120):
        world = World(seed, loss=0.2, double=0.3, late=2.0)
        world.crash_at = {world.random.randrange(1, 40): world.random.choice((1, 2)) for _ in range(seed % 4)}
        operation(world)
        if seed % 3 == 0:
            world.after(world.random.random(), lambda world=world: rename(world) if world.nodes[1].run else None)
        outcomes.add(world.settle().name())
    assert outcomes == {"n2", "new", FINAL_NAME[operation]}


def test_a_refused_operation_changes_nothing() -> None:
    for operation, error in (
        (lambda world: world.undefine(7), NotFound),
        (lambda world: world.undefine(1), Refused),
        (lambda world: world.rename("n1"), AlreadyDefined),
        (lambda world: world.rename("x", 7), NotFound),
    ):
        world = World()
        if error is NotFound:
            world.nodes[7] = world.nodes[2]
        before = dict(world.registry.data)
        operation(world)
        world.advance(5.0)
        assert isinstance(world.error(), error)
        assert world.registry.data == before


def test_a_conflict_is_retried_and_constant_conflicts_are_refused() -> None:
    world = World()
    world.on_step["c2"] = lambda: rename_concurrently(world, "other")
    rename(world)
    assert (world.settle().name(), world.error()) == ("new", None)
    for operation in OPERATIONS:
        world = World()

        def keep_renaming(world: World = world, names: itertools.count[int] = itertools.count()) -> None:  # noqa: B008
            rename_concurrently(world, f"x{next(names)}")
            world.after(0.005, lambda: keep_renaming() if not world.ended else None)

        world.after(0.0, keep_renaming)
        operation(world)
        world.advance(30.0)
        assert isinstance(world.error(), Refused)


def test_a_node_cannot_undefine_itself() -> None:
    world = World()
    world.undefine(2, own_number=2)
    assert isinstance(world.advance(5.0).error(), NodeOnline)


# --- join -------------------------------------------------------------------------------------------------------


def offline_world(listed: bool = True) -> LifecycleWorld:
    """Return a world with an offline node, and with its counters reset for the next join."""
    world = LifecycleWorld()
    world.feed(lifecycle_events.OfflineRequested("to try its join", operator=False))
    world.run(10.0)
    assert world.node.state == "offline"
    world.clusters[A].listed = listed
    world.count = world.messages = 0
    return world


def join(world: LifecycleWorld) -> LifecycleWorld:
    world.feed(lifecycle_events.OnlineRequested(False, world.new_boot()))
    return world


def count_join_work(listed: bool) -> tuple[int, int]:
    world = join(offline_world(listed))
    while world.node.state != ("online" if listed else "undefined"):
        world.run(0.05)
    return world.count, world.messages


@pytest.mark.parametrize("listed", [True, False], ids=["defined", "undefined-while-away"])
def test_a_join_completes_despite_a_fault_at_any_step(listed: bool) -> None:
    work, messages = count_join_work(listed)
    expected = "A" if listed else None
    for at in range(1, work + 1):
        for again in (None, 7):
            world = offline_world(listed)
            world.crash_at = {at} if again is None else {at, at + again}
            assert join(world).settle() == expected, f"crash at {at}"
    for fault, number in itertools.product(("lose", "twice"), range(1, messages + 1)):
        world = offline_world(listed)
        getattr(world, fault).add(number)
        assert join(world).settle() == expected, f"{fault} {number}"
    for after, seconds in itertools.product((0.0, 0.02, 0.05, 0.1, 0.2, 0.4), (2.0, 45.0)):
        world = offline_world(listed)
        world.after(after, lambda world=world: world.cut.add(A))
        world.after(after + seconds, world.cut.clear)
        assert join(world).settle() == expected, f"cut after {after}"
