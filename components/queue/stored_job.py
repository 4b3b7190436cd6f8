"""What a put stores. The registry writes it, and the dispatcher reads it. Pure: no I/O."""

from contextlib import suppress

import msgspec
from covey.components.interfaces.queue import Attempts, OrderKey, Priority, Seconds, TimeoutSeconds
from covey.components.records.registry_keys import pack_value, unpack_value
from covey.errors import TooLarge

from .job_keys import JOBS_PREFIX
from .origin import Origin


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
    origin: Origin | None = None


def keep_order(key: str, packed: bytes, revision: int) -> bytes:
    """Return a registry value that is to be written again under another revision.

    The jobs of one key run in the order of the revisions of their puts, so such a job gets that into its value.
    """
    if not key.startswith(JOBS_PREFIX):
        return packed
    value = unpack_value(packed)
    if isinstance(value, dict) and "key" in value and "state" not in value:
        with suppress(TooLarge):  # A value within bytes of the limit must not stop the restore.
            return pack_value(key, {"revision": revision} | value)
    return packed
