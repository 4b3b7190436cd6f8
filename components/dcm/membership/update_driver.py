"""Runs the `Change` and `UndefineCoordinator` state machines against the registry.

`node/crash_points.py` defines the labels that they report, which are logged steps and crash-injection points.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar, Unpack

from ....bus.rpc.client import Client
from ....bus.rpc.interface import CallOptions
from ....errors import CoveyError, InternalError, Refused
from ..node.cluster_queries import run_transaction
from ..node.crash_points import reach_step
from ..node.state import LocalNode
from ..node_transactions import Transaction
from . import update_machine

Data = TypeVar("Data")
Result = TypeVar("Result")
Submit = Callable[[Transaction], Awaitable[int | None]]


async def run_machine(
    machine: update_machine.Change | update_machine.UndefineCoordinator,
    perform_effect: Callable[[Any], Awaitable[update_machine.Input]],
    on_step: Callable[[str], None],
) -> Any:
    """Run a state machine, performing its effects with `perform_effect`. Return its result or raise its error."""
    effects = machine.step(update_machine.Requested())
    while True:
        input: update_machine.Input | None = None
        for effect in effects:
            if isinstance(effect, update_machine.Finish):
                if effect.error is not None:
                    raise effect.error
                return effect.result
            if isinstance(effect, update_machine.StepReached):
                on_step(effect.step)
                continue
            try:
                input = await perform_effect(effect)
            except CoveyError as error:
                input = update_machine.Failed(error)
        if input is None:
            raise InternalError("the change state machine produced no effect")
        effects = machine.step(input)


async def compare_and_swap(
    bus: Client,
    plan: Callable[[], Awaitable[tuple[Transaction | None, Result]]],
    conflict_error: CoveyError,
    *,
    max_attempts: int = update_machine.MAX_WRITE_ATTEMPTS,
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
    conflicts, revision = 0, None

    async def perform_effect(effect: update_machine.ReadRegistry | update_machine.Write) -> update_machine.Input:
        nonlocal conflicts, revision
        if isinstance(effect, update_machine.ReadRegistry):
            if conflicts:
                await asyncio.sleep(random.uniform(0, retry_delay * conflicts))
            return update_machine.ReadFinished(await plan())
        transaction = effect.transaction
        revision = await (submit(transaction) if submit else submit_transaction(bus, transaction, **txn_options))
        conflicts += revision is None
        return update_machine.WriteFinished(revision is not None)

    # `plan` both reads and decides, so the machine's own decision just passes its result on.
    machine = update_machine.Change(lambda planned: planned, conflict_error, max_attempts)
    result: Result = await run_machine(machine, perform_effect, on_step)
    return result, revision


async def modify_definition(
    local_node: LocalNode,
    read: Callable[[], Awaitable[Data]],
    decide: Callable[[Data], tuple[Transaction | None, Result]],
    subject: str,
    submit: Submit | None = None,
    *,
    confirm: Callable[[Data, Result], Awaitable[None]] | None = None,
) -> Result:
    """Apply an administrator's change to `subject` by compare-and-swap, passing the crash points c1 to c3.

    `confirm` runs before each write, and raises to prevent it.
    """

    async def plan() -> tuple[Transaction | None, Result]:
        data = await read()
        transaction, result = decide(data)
        if transaction is not None and confirm:
            await confirm(data, result)
        return transaction, result

    conflict_error = Refused(f"too many concurrent changes to {subject}", "try again")
    on_step = partial(reach_step, local_node=local_node)
    result, _ = await compare_and_swap(local_node.bus, plan, conflict_error, on_step=on_step, submit=submit)
    return result


async def submit_transaction(bus: Client, transaction: Transaction, **options: Unpack[CallOptions]) -> int | None:
    """Submit a transaction to the registry. Return its revision, or None if a comparison failed."""
    result = await run_transaction(bus, transaction, **options)
    return result.revision if result.succeeded else None
