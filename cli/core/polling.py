"""Marks the status requests that `top`, the console and waiting commands repeat, so that a tap can hide them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import TYPE_CHECKING

from ...config.utilities.routine import POLL_PREFIX

if TYPE_CHECKING:
    from ...bus.rpc.client import Client

_poll_numbers = count(1)


@contextmanager
def polling(bus: Client) -> Iterator[None]:
    """Mark the requests within the context, and all that they cause, as routine."""
    from ...bus.rpc.service import current_cause

    token = current_cause.set(f"{POLL_PREFIX}{bus.name}@{bus.node.number}#{next(_poll_numbers)}")
    try:
        yield
    finally:
        current_cause.reset(token)
