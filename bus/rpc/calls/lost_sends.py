"""The log of one-way requests that were lost. Their senders get no error, so nothing else would tell."""

import logging

from covey.bus.messages import CANCEL_METHOD

from .summed_log import SummedLog

log = logging.getLogger(__name__)


def log_crashed_provider(services: tuple[str, ...], pid: int, seconds_since_send: float) -> None:
    """Warn that a program's connection has broken after the program was given one-way requests.

    The program did not report which requests it had finished, so the warning cannot say how many were lost.
    """
    log.warning(
        "one-way requests lost: any that process %d, serving %.100r, had not finished when its connection broke; "
        "it got the last one %.1f s earlier",
        pid,
        ", ".join(services),
        seconds_since_send,
    )


class LostSends(SummedLog):
    """The lost one-way requests of a client or a broker."""

    def __init__(self) -> None:
        super().__init__(log, "one-way requests lost")

    def add(self, count: int, topic: str, reason: str) -> None:
        """Record lost requests."""
        if topic != CANCEL_METHOD:  # A broker has sent that, and the caller has its error already.
            super().add(count, topic, reason)
