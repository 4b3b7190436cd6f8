"""Tells from the statuses of an instance whether its replicas, or its own replay, keep up. Pure: no I/O."""

from collections import deque
from collections.abc import Collection, Mapping

import covey
from covey.components.management.failover.model.messages import ASYNCHRONOUS_STALL_SECONDS

STALL_SECONDS = 0.8
"""How far a replica may fall behind. Commits wait for about this long when one is lost."""

REPLAY_STALL_SECONDS = 2.0
"""How long a replica may take to apply what it has stored, before other replicas are preferred to it."""


class Streams:
    """The replicas of one run of a primary, by data id. `lags` are in bytes."""

    def __init__(self) -> None:
        self._stall_seconds = STALL_SECONDS
        self.lags: dict[str, int] = {}
        self._offsets: dict[str, int] = {}
        self._samples: deque[tuple[float, int]] = deque()

    def observe(self, now: float, offset: int, streams: Mapping[str, int], max_lag: int | None) -> None:
        """Take the offsets of the primary and its replicas, which may be `max_lag` behind if they are asynchronous."""
        self._stall_seconds = STALL_SECONDS if max_lag is None else ASYNCHRONOUS_STALL_SECONDS
        self._samples.append((now, offset))
        while len(self._samples) > 1 and self._samples[1][0] <= now - self._stall_seconds:
            self._samples.popleft()
        self._offsets = {data_id: confirmed + (max_lag or 0) for data_id, confirmed in streams.items()}
        self.lags = {data_id: max(0, offset - confirmed) for data_id, confirmed in streams.items()}

    def reached(self, offset: int) -> tuple[str, ...]:
        """Return the replicas that have everything up to an offset."""
        return tuple(sorted(data_id for data_id, confirmed in self._offsets.items() if confirmed >= offset))

    @property
    def current(self) -> tuple[str, ...]:
        """The replicas that have what the primary had before the allowed stall."""
        return self.reached(self._samples[0][1]) if self._samples else ()

    def lagging(self, replicas: Collection[str]) -> tuple[str, ...]:
        """Return the replicas that are not `current`. After a promotion, they have the allowed stall to connect."""
        if not self._samples or self._samples[-1][0] - self._stall_seconds < self._samples[0][0]:
            return ()
        return tuple(sorted(set(replicas).difference(self.current)))


class Replay:
    """The replay of one replica, which `lags` while an offset that it stored some seconds ago is not applied."""

    def __init__(self) -> None:
        self.lags = False
        self._stored_at = 0.0
        self._offset = 0

    def observe(self, now: float, status: covey.InstanceStatus) -> None:
        if status.replayed is None or status.position is None:
            self.lags = False
            self._offset = 0
            return
        if status.replayed >= status.position[1]:
            self.lags = False
        elif self._offset:
            self.lags = now >= self._stored_at + REPLAY_STALL_SECONDS
        if status.replayed >= self._offset:
            self._offset = status.position[1] if status.replayed < status.position[1] else 0
            self._stored_at = now
