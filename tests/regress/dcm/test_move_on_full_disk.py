"""A node stays in its cluster if a move cannot write the target pointer, because on a full disk it cannot rejoin."""

from __future__ import annotations

from covey.components.dcm.move import machine as move
from covey.errors import MoveFailed


def test_a_failed_pointer_write_does_not_make_the_node_leave() -> None:
    machine = move.MoveMachine()
    machine.step(0.0, move.MoveRequested("a", "b"))
    assert machine.step(0.1, move.Checked())[-1] == move.WritePointers("a", "b")
    assert machine.step(0.2, move.PointersWritten("no space")) == [move.WritePointers("a", "a")]
    # The write is retried until the pointers on disk are known.
    assert machine.step(0.3, move.PointersWritten("no space")) == []
    assert machine.deadline is not None
    assert machine.step(machine.deadline) == [move.WritePointers("a", "a")]
    (ended,) = machine.step(9.0, move.PointersWritten())
    assert isinstance(ended, move.Ended) and isinstance(ended.problem, MoveFailed)
    assert (ended.current, machine.state) == ("a", "idle")
