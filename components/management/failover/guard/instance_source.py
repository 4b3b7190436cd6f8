"""Keeps a running replica on its settings, unless the new ones are seen to name the same instance. Pure: no I/O.

All replicas get new settings at the same moment. If those named another data directory, each would abandon a complete
copy for an empty one, and commits would wait for the clones.
"""

import covey
from covey.components.management.failover.model.messages import Hazard, Plan, Source
from msgspec.structs import replace

RETRY_SECONDS = 5.0
"""The time between reads with settings that have not shown the running replica."""

KEPT_SETTINGS = Hazard(
    "unsafe",
    "its replica keeps its earlier settings, because the new ones do not show the same running instance",
    "correct them, or apply them to one node at a time with `covey failover standby` and `unstandby`",
)


class InstanceSource:
    """`untested` is a source with which the instance should be read, and `is_refused` the verdict on the last one."""

    def __init__(self) -> None:
        self.untested: Source | None = None
        self.is_refused = False
        self._accepted: Source | None = None
        self._next_read_at = 0.0

    def choose(self, now: float, used: Plan, planned: Plan, status: covey.InstanceStatus | None) -> Plan:
        """Return the plan to change over to. `status` was read with the one in use."""
        self.untested = None
        ref = planned.definition.replicated
        is_running = status is not None and status.role == "replica"
        if ref is None or ref != used.definition.replicated or not is_running:
            self.is_refused = False
            return planned
        old = used.sources[0]
        new = planned.sources[0]
        if new in (old, self._accepted):
            self.is_refused = False
            return planned
        if now >= self._next_read_at:
            self.untested = new
            self._next_read_at = now + RETRY_SECONDS
        return replace(planned, sources=(old, *planned.sources[1:]))

    def record(self, source: Source, seen: covey.InstanceStatus | None, running: covey.InstanceStatus | None) -> None:
        """Take the status that was `seen` with a new source."""
        self.is_refused = seen is None or running is None or (seen.role, seen.data_id) != ("replica", running.data_id)
        if not self.is_refused:
            self._accepted = source
            self._next_read_at = 0.0
