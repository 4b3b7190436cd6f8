"""Timeouts, intervals and limits of the Resource Manager."""

from collections.abc import Mapping
from typing import Any

import msgspec
from covey.bus.backoff import backoff
from covey.controllers.api.base import MAX_RESOURCES


class Settings(msgspec.Struct, frozen=True):
    """All durations are seconds."""

    discover_deadline: float = 10.0
    """Default discovery timeout, after which the controller is marked as failed."""

    appear_deadline: float = 30.0
    """Time for a controller to load and register. Covers both loader timeouts."""

    describe_deadline: float = 10.0
    """Timeout for listing classes. The first call may import slow libraries."""

    read_deadline: float = 5.0
    """Default timeout for reading one resource."""

    change_deadline: float = 10.0
    """Timeout for set, define and undefine, unless the class has its own. Actions declare their own."""

    min_deadline: float = 0.0
    """The least that a controller gets for any call, even if it declares less. It is set on a node that is debugged."""

    change_margin: float = 2.0
    """Extra time for a controller to report where it hung. Discovery gets half."""

    max_late_changes: int = 100
    """Number of timed-out changes whose late responses are still accepted, 0 to 10 000."""

    write_deadline: float = 10.0
    """Time after which a transaction is resent with the same request id."""

    peer_deadline: float = 2.0
    """How long a listing waits for another node's dynamic attributes."""

    join_wait: float = 0.5
    """How long a join waits for discovery. Later results are stored when they arrive."""

    max_concurrent_reads: int = 4
    """Maximum concurrent reads per controller, 1 to 100, not counting slow ones."""

    slow_read_threshold: float = 0.25
    """Time after which a read no longer counts towards `max_concurrent_reads`."""

    max_reads_in_flight: int = 256
    """Maximum concurrent reads per controller, including slow ones."""

    max_fresh_queue_wait: float = 120.0
    """The longest that a fresh listing waits for its reads to begin."""

    report_pause: float = 0.05
    """Pause after a batch of pushed reports, during which the controller coalesces further ones."""

    backoff_first: float = 1.0
    """Delay after the first failure. Doubles with each further failure."""

    backoff_max: float = 60.0
    """Maximum retry delay."""

    max_resources: int = MAX_RESOURCES
    """Maximum resources per controller. A discovery with more is a failure."""

    max_gone: int = 1000
    """Gone resources kept in the registry per controller. Those with values that operators set count separately."""

    watch_buffer_size: int = 10_000
    """Changes buffered for watchers, 1 to 1 000 000."""

    watch_retention: float = 60.0
    """How long changes are buffered after the last watch request."""

    max_watch_events: int = 500
    """Maximum events per watch response, about 1 MB at 2 KiB each."""

    write_jitter: float = 1.0
    """Multiplier for the back-off of registry writes. Each node draws its own, so that their retries spread out."""

    versions_retry_interval: float = 2.0
    """Delay before requesting a peer's class versions again."""

    max_direct_version_requests: int = 4
    """Up to this many peers are each asked for their class versions. With more, one is asked for all versions."""

    poll_intervals: Mapping[str, float] = {}
    """Poll interval overrides from the node configuration, by controller."""

    discovery_intervals: Mapping[str, float] = {}
    """Discovery interval overrides, by controller."""

    def versions_delay(self, members: int) -> float:
        """Return the delay before requesting missing class versions: a retry interval for each ten members, 1 to 8.

        A join takes longer in a large cluster, and all members would open a link to a node that is about to broadcast.
        """
        return self.versions_retry_interval * min(max(members / 10, 1), 8)

    def backoff(self, failures: int) -> float:
        """Return the delay after one or more consecutive failures."""
        return backoff(self.backoff_first, self.backoff_max, failures - 1)


def settings_from_node_config(settings: Mapping[str, Any], min_deadline: float = 0.0) -> Settings:
    """Extract the Resource Manager's settings from the local configuration."""

    def intervals(setting: str) -> dict[str, float]:
        configured = {
            name: (controller or {}).get(setting) for name, controller in (settings.get("controllers") or {}).items()
        }
        return {name: float(interval) for name, interval in configured.items() if interval is not None}

    configured = Settings(poll_intervals=intervals("poll"), discovery_intervals=intervals("discover"))
    if not min_deadline:
        return configured
    names = ("min", "discover", "appear", "describe", "read", "change")
    return msgspec.structs.replace(configured, **{f"{name}_deadline": min_deadline for name in names})
