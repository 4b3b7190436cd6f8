"""Marks a program's polling as routine traffic. `--help` loads this module, so it imports nothing heavy at the top."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import TYPE_CHECKING

from covey.bus.routine import POLL_PREFIX

if TYPE_CHECKING:
    from covey.bus.rpc.client import Client

_poll_numbers = count(1)


@contextmanager
def polling(bus: "Client") -> Iterator[None]:  # noqa: UP037
    """Mark the calls and events in a `with` block, and all that they cause, as routine traffic.

    Unless they fail, they are hidden in `covey tap`, `covey top` and the console. Jobs are never routine.
    """
    from covey.bus.rpc.services.service import current_cause

    with current_cause.set(f"{POLL_PREFIX}{bus.name}@{bus.node.number}#{next(_poll_numbers)}"):
        yield
