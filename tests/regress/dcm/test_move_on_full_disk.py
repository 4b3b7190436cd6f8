"""A move whose target pointer could not be written took the node out of the cluster that it had never left.

It was to "go back" there, left for it, and with a full disk could not join again.
"""

from __future__ import annotations

from covey.components.dcm.move import machine as move
from covey.errors import MoveFailed


def test_a_node_that_has_not_left_stays() -> None:
    machine = move.MoveMachine()
    machine.step(0.0, move.MoveRequested("a", "b"))
    assert machine.step(0.1, move.Checked())[-1] == move.WritePointers("a", "b")
    assert machine.step(0.2, move.PointersWritten("no space")) == [move.WritePointers("a", "a")]
    assert machine.step(0.3, move.PointersWritten("no space")) == []  # said again until it is sure what the disk has
    assert machine.deadline is not None
    assert machine.step(machine.deadline) == [move.WritePointers("a", "a")]
    (ended,) = machine.step(9.0, move.PointersWritten())
    assert isinstance(ended, move.Ended) and isinstance(ended.problem, MoveFailed)
    assert (ended.current, machine.state) == ("a", "idle")
