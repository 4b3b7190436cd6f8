"""The long polls of workers that wait for a job, and of callers that wait for a result."""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress

from covey.components.interfaces.queue import JobKey

from .machine import QueueMachine

HEAD_START_SECONDS = 0.025
"""How long the other idle workers wait for the one that was woken for a single job. That one may have died."""

Subject = str | JobKey
"""What a long poll waits for: a queue to have a ready job, or a job to finish."""


async def wait_up_to(event: asyncio.Event, seconds: float) -> None:
    """Wait for an event, or until the time is up."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()


class Polls:
    """The open polls of one dispatcher."""

    def __init__(self, machine: QueueMachine) -> None:
        self._machine = machine
        self._open: dict[Subject, dict[asyncio.Event, str | None]] = {}
        """The polls, oldest first, each with its worker if that has named itself."""

    async def wait[T: Subject](self, subjects: Sequence[T], seconds: float, worker: str | None = None) -> list[T]:
        """Return, within `seconds`, the queues that have a job to hand out, or the jobs that are finished or gone."""
        if seconds and not any(map(self._can_end, subjects)):
            event = asyncio.Event()
            for subject in subjects:
                self._open.setdefault(subject, {})[event] = worker
            try:
                await wait_up_to(event, seconds)
            finally:
                for subject in set(subjects):
                    del self._open[subject][event]
                    if not self._open[subject]:
                        del self._open[subject]
        return [subject for subject in subjects if self._can_end(subject)]

    def wake(self, changed: Iterable[Subject]) -> None:
        """End the polls that a change concerns. A single job first wakes only one worker."""
        for subject in filter(self._can_end, self._open.keys() & changed):
            if isinstance(subject, str) and len(self._open[subject]) > 1 and self._machine.count_ready(subject) == 1:
                self._choose_poll(subject).set()
                asyncio.get_running_loop().call_later(HEAD_START_SECONDS, self._wake_all, subject)
            else:
                self._wake_all(subject)

    def _choose_poll(self, name: str) -> asyncio.Event:
        """Return the poll of the worker that has a queue's offer, or else the one that has waited longest."""
        polls = self._open[name]
        chosen = self._machine.offers.find_worker(name)
        return min(polls, key=lambda event: chosen is None or polls[event] != chosen)

    def end_all(self) -> None:
        """End every poll."""
        for polls in self._open.values():
            for event in polls:
                event.set()

    def _wake_all(self, subject: Subject) -> None:
        for event in self._open.get(subject, ()) if self._can_end(subject) else ():
            event.set()

    def _can_end(self, subject: Subject) -> bool:
        if isinstance(subject, str):  # The subject is a queue's name.
            return self._machine.can_hand_out(subject)
        return not self._machine.is_pending(subject)
