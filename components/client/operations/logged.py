"""The operation of a program, which has a log instead of a terminal."""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from ....bus.rpc.client import Client
from ....errors import Refused, UsageError
from .operation import Operation

log = logging.getLogger("covey.operations")


class LoggedOperation(Operation):
    """Logs what a command would print to standard error. `timeout` is the one that the program has passed, if any."""

    def __init__(self, bus: Client, timeout: float | None, default_timeout: float) -> None:
        if timeout is not None and not (isinstance(timeout, int | float) and 0 < timeout < math.inf):
            raise UsageError(f"timeout must be a positive number of seconds, not {timeout!r}")
        super().__init__(bus, timeout or default_timeout, has_explicit_timeout=timeout is not None)

    def report_note(self, text: str) -> None:
        log.info("%s", text)

    def report_progress(self, text: str) -> None:
        log.info("%s", text)

    def report_state(self, summary: str) -> None:
        log.debug("%s", summary)

    def report_warning(self, text: str) -> None:
        log.warning("%s", text)

    async def announce(self, hazards: Sequence[str]) -> None:
        for hazard in hazards:
            self.report_warning(hazard)


@asynccontextmanager
async def operating(bus: Client, timeout: float | None, default_timeout: float) -> AsyncIterator[Operation]:
    """Run a block as one operation, and log its warnings at the end."""
    operation = LoggedOperation(bus, timeout, default_timeout)
    try:
        async with operation.running():
            yield operation
    finally:
        for warning in operation.warnings:
            operation.report_warning(warning)


def refuse_unconfirmed(question: str) -> Refused:
    """Return the error that takes the place of a command's question."""
    hint = "nothing was changed; pass yes=True to confirm"
    return Refused(f"this needs a confirmation: {question}", hint, question=question)
