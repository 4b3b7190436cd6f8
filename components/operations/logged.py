"""The operation of a program, which has a log instead of a terminal."""

import logging
import math
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from covey.bus.rpc.client import Client
from covey.errors import CoveyError, Refused, UsageError

from .operation import Operation

log = logging.getLogger("covey.operations")


class LoggedOperation(Operation):
    """Logs what a command would print to standard error. `timeout` is the one that the program has passed, if any."""

    def __init__(self, bus: Client, timeout: float | None, default_timeout: float) -> None:
        if timeout is not None and not (isinstance(timeout, int | float) and 0 < timeout < math.inf):
            raise UsageError(f"timeout must be a positive number of seconds, not {timeout!r}")
        super().__init__(bus, timeout or default_timeout, has_explicit_timeout=timeout is not None)
        self.logged_warnings: list[str] = []

    def log_warnings(self) -> None:
        """Log the warnings that have been collected, and move them to `logged_warnings`."""
        for warning in self.warnings:
            self.report_warning(warning)
        self.logged_warnings += self.warnings
        self.warnings.clear()

    def report_note(self, text: str) -> None:
        log.info("%s", text)

    def report_progress(self, text: str) -> None:
        log.info("%s", text)

    def report_state(self, summary: str) -> None:
        log.debug("%s", summary)

    def report_warning(self, text: str) -> None:
        log.warning("%s", text)


@asynccontextmanager
async def operating(bus: Client, timeout: float | None, default_timeout: float) -> AsyncIterator[LoggedOperation]:
    """Run a block as one operation, and log its warnings at the end."""
    operation = LoggedOperation(bus, timeout, default_timeout)
    try:
        with marking_errors_may_have_run():
            async with operation.running():
                yield operation
    finally:
        operation.log_warnings()


@contextmanager
def marking_errors_may_have_run() -> Iterator[None]:
    """Set `may_have_run` on any error from a block that makes several calls.

    Even if the failed call did not run, an earlier call in the block may have changed something.
    """
    try:
        yield
    except CoveyError as error:
        error.may_have_run = True
        raise


def require_booleans(**flags: object) -> None:
    """Raise UsageError for a flag that is not a bool. The text "false" would otherwise confirm a deletion."""
    for name, value in flags.items():
        if not isinstance(value, bool):
            raise UsageError(f"{name} must be True or False, not {value!r}")


def refuse_unconfirmed(question: str) -> Refused:
    """Return the error that a program gets in a case in which the CLI would ask its user this question."""
    hint = "nothing was changed; pass yes=True to confirm"
    return Refused(f"this needs a confirmation: {question}", hint, question=question)
