"""Work whose cost grows with the data, done in slices so that the event loop stays responsive. Pure: no I/O.

Work is measured in bytes, not in time, so that a simulation is reproducible.
"""

import sys
from collections.abc import Generator

type Steps[T] = Generator[int, None, T]
"""A computation that yields the cost of each small step, and returns its result."""

ROW_COST_BYTES = 256
"""The cost of handling a key or another row, in addition to its size."""


class Computation[T]:
    """A computation in progress. To cancel it, drop it."""

    result: T
    """Set once the job is done."""

    def __init__(self, steps: Steps[T]) -> None:
        self._steps = steps
        self.is_done = False

    def advance(self, max_bytes: int) -> bool:
        """Run steps until they have cost `max_bytes`. Return whether the job is done."""
        try:
            while max_bytes > 0 and not self.is_done:
                max_bytes -= next(self._steps)
        except StopIteration as stop:
            self.result, self.is_done = stop.value, True
        return self.is_done

    def finish(self) -> T:
        """Run all remaining steps and return the result. This blocks, but other threads keep running."""
        self.advance(sys.maxsize)
        return self.result
