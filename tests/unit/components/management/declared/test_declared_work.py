"""The work of an apply does not grow with the product of its declarations and its inputs or nodes."""

import math
from typing import Any
from unittest.mock import patch

from covey.bus.machine import Address, Asked, Notify, Received, Reply, Send
from covey.components.management.declared.model.assignment import Assignment
from covey.components.management.declared.model.declaration import Declaration
from covey.components.management.declared.node.node_decisions.convergence import Convergence
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import Observation, Wait
from covey.components.management.declared.rollouts.state import Change, Node, Progress, Rollout, TurnRecord
from covey.components.resources import messages
from msgspec.structs import replace


def count_calls(cls: type, method: str) -> Any:
    return patch.object(cls, method, autospec=True, side_effect=getattr(cls, method))


def note(**keys: Any) -> Declaration:
    return Declaration(cls="Note", values={}, **keys)


def test_a_burst_of_requests_or_responses_shares_one_pass_over_the_pending_changes(rig: Any) -> None:
    rig.boot("disks")
    rig.describe()
    rig.finish_discovery()
    machine, controller = rig.machine, Address("controller.disks")

    def burst(inputs: list[Any]) -> list[Any]:
        with count_calls(type(machine.changes), "tick") as passes:
            effects = [effect for each in inputs for effect in machine.step(rig.now, each)]
            assert machine.deadline == 0.0
            effects += machine.step(rig.now)
        assert passes.call_count == 1
        assert machine.deadline > rig.now
        return [effect.message for effect in effects if isinstance(effect, Send)]

    calls = burst([Asked(slot, messages.ChangeRequest("define", "Disk", "", {"Slot": slot})) for slot in range(16)])
    sent = burst([Received(controller, messages.Changed(call.id, "2026-03-01T00:00:00Z")) for call in calls])
    (write,) = [message for message in sent if isinstance(message, messages.Write)]
    reads = [message for message in sent if isinstance(message, messages.Read)]
    assert len(burst([Received(controller, messages.ReadResult(read.id, {"Used": 1.0})) for read in reads])) == 4
    effects = machine.step(rig.now, Received(Address("registry"), rig.registry.respond(write)))
    assert sum(isinstance(effect, Reply) for effect in effects) == len(write.puts) == 16


def test_a_request_with_a_run_id_is_announced_in_its_own_step(rig: Any) -> None:
    rig.boot("disks")
    rig.describe()
    rig.finish_discovery()
    request = messages.ChangeRequest("define", "Disk", "", {"Slot": 0}, run="run-0001")
    effects = rig.machine.step(rig.now, Asked(1, request))
    assert [effect.body.run for effect in effects if isinstance(effect, Notify)] == ["run-0001"]


def test_a_step_follows_the_order_of_only_those_declarations_that_have_one() -> None:
    node = Convergence({}, lambda: DeclaredClass(1, "n1", float), lambda cls: Observation(None))
    others = {f"note{number}": note() for number in range(100)} | {"first": note()}
    node.assign(0.0, "n1", Assignment(others | {"second": note(after=("first",))}), -math.inf, {})
    with count_calls(DeclaredClass, "follow") as visits:
        node.step(0.0)
    assert visits.call_count == 2
    assert node.workload.entries["second"].wait == Wait("first", "busy")

    node.assign(0.0, "n1", Assignment(others | {"second": note()}), -math.inf, {})
    node.step(0.0)
    assert node.workload.entries["second"].wait is None


def rollout_on(nodes: list[Node]) -> Rollout:
    """Return a rollout of ten new declarations for each node, and one for all of them."""
    wanted = {f"{node.name}-{number}": note(nodes=(node.name,)) for node in nodes for number in range(10)}
    wanted["shared"] = note()
    return Rollout(wanted, dict.fromkeys(wanted, Change()), Progress("id", None, "running", tuple(wanted)))


def test_finding_a_nodes_pending_declarations_skips_those_of_other_nodes() -> None:
    nodes = [Node(str(number), f"n{number}") for number in range(20)]
    rollout = rollout_on(nodes)
    with count_calls(Change, "earlier") as compared, count_calls(Declaration, "concerns") as visited:
        assert [len(rollout.pending(node)) for node in nodes] == [11] * 20
    assert (visited.call_count, compared.call_count) == (11 * 20, 11 * 20)


def test_a_node_is_reassigned_only_when_one_of_its_own_declarations_is_proved() -> None:
    first, second = Node("1", "n1"), Node("2", "n2")
    rollout = rollout_on([first, second])
    rollout.set_progress(replace(rollout.progress, turns={first.id: TurnRecord("id-1", "done")}))

    def is_reassigned_after(proved: str) -> bool:
        progress, assignment = rollout.progress_of(first), rollout.assignment(first)
        unproved = tuple(name for name in rollout.progress.unproved if name != proved)
        rollout.set_progress(replace(rollout.progress, unproved=unproved))
        is_reassigned = rollout.progress_of(first) != progress
        assert is_reassigned == (rollout.assignment(first) != assignment)
        return is_reassigned

    assert [is_reassigned_after(name) for name in ("n2-0", "n1-0", "shared")] == [False, True, True]
