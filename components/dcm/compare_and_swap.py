"""Changes the registry by reading, deciding, and writing only if what was read is unchanged.

The labels c1 to c3 are logged steps and crash-injection points; see `node/crash_points.py`.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Unpack

from covey.bus.rpc.client import Client
from covey.bus.rpc.typed.interface import CallOptions
from covey.errors import CoveyError, Refused

from .node.cluster_queries import run_transaction
from .node.crash_points import reach_step
from .node.state import LocalNode
from .node_transactions import Transaction

Submit = Callable[[Transaction], Awaitable[int | None]]

MAX_WRITE_ATTEMPTS = 5
"""Attempts before giving up on write conflicts."""


async def compare_and_swap[Result](
    bus: Client,
    plan: Callable[[], Awaitable[tuple[Transaction | None, Result]]],
    conflict_error: CoveyError,
    *,
    max_attempts: int = MAX_WRITE_ATTEMPTS,
    retry_delay: float = 0.0,
    on_step: Callable[[str], None] = lambda _step: None,
    submit: Submit | None = None,
    **txn_options: Unpack[CallOptions],
) -> tuple[Result, int | None]:
    """Plan and submit a transaction until its comparisons hold. Raises `conflict_error` after `max_attempts`.

    `plan` reads the registry and returns a transaction (None: nothing to write) and a result. This function returns
    that result and the revision of the write, if there was one. A retry first waits for a random time of up to
    `retry_delay` seconds per conflict so far. `submit` takes the place of `submit_transaction`.
    """
    on_step("c1")
    for conflicts in range(max_attempts):
        if conflicts and retry_delay:
            await asyncio.sleep(random.uniform(0, retry_delay * conflicts))
        transaction, result = await plan()
        if transaction is None:
            return result, None
        on_step("c2")
        revision = await (submit(transaction) if submit else submit_transaction(bus, transaction, **txn_options))
        if revision is not None:
            on_step("c3")
            return result, revision
    raise conflict_error


async def modify_definition[Result](
    local_node: LocalNode,
    plan: Callable[[], Awaitable[tuple[Transaction | None, Result]]],
    subject: str,
    submit: Submit | None = None,
) -> Result:
    """Apply an administrator's change to `subject` by `compare_and_swap`, passing the crash points c1 to c3."""
    conflict_error = Refused(f"too many concurrent changes to {subject}", "try again")
    on_step = partial(reach_step, local_node=local_node)
    result, _ = await compare_and_swap(local_node.bus, plan, conflict_error, on_step=on_step, submit=submit)
    return result


async def submit_transaction(bus: Client, transaction: Transaction, **options: Unpack[CallOptions]) -> int | None:
    """Submit a transaction to the registry. Return its revision, or None if a comparison failed."""
    result = await run_transaction(bus, transaction, **options)
    return result.revision if result.succeeded else None
