"""The blocking form of `bus.registry.mirror`, which starts to follow again in a forked child."""

import os
import threading
import time
from typing import Self

from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.components.client.registry.follower import FIRST_RETRY_SECONDS, LONGEST_RETRY_SECONDS, Follower
from covey.components.client.registry.mapping import MirroredValues
from covey.errors import CoveyError

from .methods import CurrentConnection

RELOAD_WAIT_SECONDS = 2.0
"""The longest that the first read in a forked child waits for current values."""


class _Restart[T]:
    """A thread that connects a forked child and starts its follower. During an outage it retries, and no read waits."""

    def __init__(self, current: CurrentConnection, follower: Follower[T], timeout: float) -> None:
        self.follower = follower
        self.has_tried = threading.Event()
        self.thread = threading.Thread(target=self._run, args=[current, timeout], name="covey-mirror", daemon=True)

    def _run(self, current: CurrentConnection, timeout: float) -> None:
        delay = RetryDelay(FIRST_RETRY_SECONDS, LONGEST_RETRY_SECONDS)
        # Under gevent, this is a greenlet, which a further fork would copy.
        while not (self.follower.is_stopped or self.follower.is_inherited):
            try:
                loop, bus = current()
                if not bus.closed:
                    loop.run(self.follower.start, bus, timeout)
                return
            except CoveyError as error:
                self.follower.report_failure(error)
            finally:
                self.has_tried.set()
            time.sleep(delay.take())


class SyncRegistryMapping[T](MirroredValues[T]):
    """The blocking form of `covey.RegistryMapping`. In a forked child, its first read loads the values again."""

    def __init__(self, current: CurrentConnection, prefix: str, value_type: type[T], timeout: float) -> None:
        super().__init__(prefix, value_type, timeout)
        self._current = current
        self._restarts: dict[int, _Restart[T]] = {}  # By process id. A lock could be inherited while it is held.

    def __enter__(self) -> Self:
        follower = self._make_follower()
        loop, bus = self._current()
        try:
            loop.run(follower.start, bus, self._timeout)
        except BaseException:
            follower.stop()  # A signal handler may have raised after the start.
            raise
        self._follower = follower
        return self

    def __exit__(self, *_: object) -> None:
        self._stop()

    def _find_follower(self) -> Follower[T]:
        follower = super()._find_follower()
        if follower.is_inherited and not follower.is_stopped:
            self._follower = follower = self._restart(follower)
        return follower

    def _restart(self, inherited: Follower[T]) -> Follower[T]:
        """Return this process's follower. A child may first read long after its fork, so wait briefly for the load."""
        candidate = _Restart(self._current, inherited.make_successor(), self._timeout)
        restart = self._restarts.setdefault(os.getpid(), candidate)
        if restart is candidate:
            restart.thread.start()
        restart.has_tried.wait(RELOAD_WAIT_SECONDS)
        return restart.follower
