"""What a put stores. The registry writes it, and the dispatcher reads it. Pure: no I/O."""

import msgspec
from covey.components.interfaces.queue import Attempts, OrderKey, Priority, Seconds, TimeoutSeconds


class StoredJob(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The value that a put creates. `body` is compressed, and `at` is the time on the caller's node."""

    body: bytes
    job_headers: dict[str, str] = {}
    at: float = 0.0
    delay: Seconds = 0.0
    attempts: Attempts | msgspec.UnsetType = msgspec.UNSET
    timeout: TimeoutSeconds | msgspec.UnsetType | None = msgspec.UNSET
    priority: Priority = 0
    key: OrderKey | None = None
    replace: bool = False
    revision: int = 0
    """The revision of the put, if a restore has written the value again under another."""
