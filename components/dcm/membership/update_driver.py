"""Runs the `Change` and `UndefineCoordinator` state machines against the registry."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from ....errors import CoveyError, InternalError
from ..model.node_transactions import Transaction
from ..node.crash_points import reach_step
from ..node.state import LocalNode
from ..settings import WRITE_TIMEOUT_SECONDS
from . import update_machine


async def run_machine(
    machine: update_machine.Change | update_machine.UndefineCoordinator,
    perform_effect: Callable[[Any], Awaitable[update_machine.Input]],
    local_node: LocalNode,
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
                reach_step(effect.step, local_node)
                continue
            try:
                input = await perform_effect(effect)
            except CoveyError as error:
                input = update_machine.Failed(error)
        if input is None:
            raise InternalError("the change state machine produced no effect")
        effects = machine.step(input)


async def changed(
    local_node: LocalNode,
    read: Callable[[], Awaitable[Any]],
    decide: Callable[[Any], tuple[Transaction | None, Any]],
    what: str,
) -> Any:
    """Read, decide and write, retrying on conflicts. Return the result of `decide`."""

    async def do(effect: Any) -> update_machine.Input:
        if isinstance(effect, update_machine.ReadRegistry):
            return update_machine.ReadFinished(await read())
        return await submit_write(local_node, effect)

    return await run_machine(update_machine.Change(decide, what), do, local_node)


async def submit_write(local_node: LocalNode, effect: update_machine.Write) -> update_machine.WriteFinished:
    """Submit a transaction to the registry."""
    done = await local_node.bus.call("registry", "txn", **effect.transaction, timeout=WRITE_TIMEOUT_SECONDS)
    return update_machine.WriteFinished(bool(done["succeeded"]))
