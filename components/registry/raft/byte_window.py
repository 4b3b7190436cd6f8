"""A limit on outstanding bytes that follows the rate at which they are acknowledged. Pure: no I/O.

No fixed limit suits every network: a megabyte is a millisecond on loopback and three seconds on a lossy line. So the
*window* is a small minimum plus what was acknowledged during the last `window_seconds`. While acknowledgements take
less than that time, the window grows until the line is full. From then on, what is outstanding takes about that time to
drain. An unused window shrinks back to the minimum, because the path may have changed.
"""

from math import exp, expm1, inf

import msgspec
from covey.components.registry.settings import Settings

WRITES_PER_ACKNOWLEDGEMENT = 2
"""An acknowledgement waits for the disk write in progress, and then for its own."""


class ByteWindow(msgspec.Struct):
    """The window of one stream of bytes."""

    recent_bytes: float = 0.0  # The acknowledged bytes, whose weight decays exponentially with their age.
    updated_at: float = -inf
    decay_seconds: float = 1.0

    def size(self, now: float, settings: Settings) -> int:
        """Return how many bytes may be outstanding."""
        return settings.min_window_bytes + int(self.recent_bytes * exp(-self._age(now)))

    def on_acknowledged(self, now: float, size: int, settings: Settings, write_seconds: float | None) -> None:
        """Count acknowledged bytes. `write_seconds` is the disk's latency, which a smaller window would not reduce."""
        self.decay_seconds = settings.window_seconds + WRITES_PER_ACKNOWLEDGEMENT * (write_seconds or 0.0)
        age = self._age(now)
        # The bytes count as spread over the time since the last acknowledgement. Otherwise a large entry that took
        # many seconds would look like a burst on a fast line.
        weight = -expm1(-age) / age if age else 1.0
        self.recent_bytes = self.recent_bytes * exp(-age) + size * weight
        self.updated_at = now

    def _age(self, now: float) -> float:
        return max(now - self.updated_at, 0.0) / self.decay_seconds
