"""Gives the nodes that run in this process wall clocks of their own."""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from covey.bus import wall_clock
from covey.bus.lease_clock import lease_clock


@contextmanager
def wrong_clocks(running_node: ContextVar[str]) -> Iterator[dict[str, float]]:
    """Yield a dict of the seconds by which each node's clock is ahead. Enter this after creating the virtual clock.

    `running_node` has the name of the node to which the current task belongs.
    """
    errors: dict[str, float] = defaultdict(float)
    offset = wall_clock.now().timestamp() - lease_clock()
    restore = wall_clock.inject(lambda: lease_clock() + offset + errors[running_node.get()])
    try:
        yield errors
    finally:
        restore()
