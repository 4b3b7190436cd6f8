"""Says which nodes may have been the actor at some time, from the lock's keys in the registry alone."""

import asyncio
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from covey.components.client.locks.queue import contenders, lock_prefix
from covey.components.interfaces.registry import call_registry
from covey.components.interfaces.resources import ACTOR_LOCKS
from covey.errors import CoveyError
from covey.testing import Node

SAMPLE_SECONDS = 0.25


@dataclass(frozen=True)
class Sample:
    """The lock's queue at some moment between two wall-clock times. `queue` has each contender's node by its token."""

    sent: float
    received: float
    revision: int
    queue: dict[int, str]

    @property
    def lowest_token(self) -> int:
        """The holder's token. No smaller one holds the lock later, and no greater one has held it earlier."""
        return min(self.queue, default=self.revision)


class Terms:
    """Samples a controller's lock with linearizable reads through every node, so that some survive each fault."""

    def __init__(self, controller: str) -> None:
        self.samples: list[Sample] = []
        self._prefix = lock_prefix(ACTOR_LOCKS + controller)
        self._stopped = threading.Event()
        self._threads: list[threading.Thread] = []

    def start(self, nodes: Iterable[Node]) -> None:
        for node in nodes:
            thread = threading.Thread(target=asyncio.run, args=[self._follow(node)], daemon=True)
            thread.start()
            self._threads.append(thread)

    def close(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    async def _follow(self, node: Node) -> None:
        while not self._stopped.is_set():
            with suppress(CoveyError):
                async with node.connect() as bus:
                    while not self._stopped.is_set():
                        sent = time.time()
                        listing = await call_registry(bus, timeout=2.0).ls(prefix=self._prefix)
                        queue = {entry.mod_revision: entry.value["node"] for entry in contenders(listing.items)}
                        self.samples.append(Sample(sent, time.time(), listing.revision, queue))
                        await asyncio.sleep(SAMPLE_SECONDS)
            await asyncio.sleep(SAMPLE_SECONDS)

    def sample_after(self, moment: float) -> Sample | None:
        """Return the newest sample, if it shows the queue after this time."""
        newest = max(self.samples[-10:], key=lambda sample: sample.sent, default=None)
        return newest if newest and newest.sent >= moment else None

    def possible_actors(self, moment: float) -> set[str]:
        """Return the holders from the last sample before this time to the first one after it."""
        samples = list(self.samples)
        first = max((sample.lowest_token for sample in samples if sample.received <= moment), default=0)
        last = min(sample.lowest_token for sample in samples if sample.sent >= moment)
        return {node for sample in samples for token, node in sample.queue.items() if first <= token <= last}
