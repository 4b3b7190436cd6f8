"""Memory and message rate limits for a third-party controller's process.

They contain bugs and are not a security boundary. Memory is sampled, because every subprocess would inherit a kernel
resource limit.
"""

import asyncio
import resource
from pathlib import Path

from covey.bus.transport.trust import RateLimit
from covey.config.fields.quantities import format_bytes

DEFAULT_MAX_MEMORY_BYTES = 1024 * 1024 * 1024

SAMPLE_INTERVAL_SECONDS = 0.1
"""The interval at which the memory in use is measured."""

EXIT_RESERVE_BYTES = 64 * 1024 * 1024
"""What a process may still allocate after it exceeded its limit, so that it can report that and exit."""

MEMORY_ERROR_GRACE_SECONDS = 1.0
"""The time in which a runaway method can fail with `MemoryError`, which identifies its source line."""

MAX_MESSAGES_PER_SECOND = 1000.0
MAX_MESSAGE_BURST = 10_000.0


def limit_messages() -> None:
    """Make this process's bus clients raise `Overloaded` above the message rate."""
    from covey.bus.rpc import client  # Failover's workers import this module, and need not load ZeroMQ.

    client.quota = client.quota or RateLimit(MAX_MESSAGES_PER_SECOND, MAX_MESSAGE_BURST)


def memory_in_use() -> int:
    """Return this process's resident and swapped memory in bytes, without mapped files."""
    return _status_bytes("RssAnon", "VmSwap")


async def wait_for_memory_limit(limit: int, baseline: int) -> str:
    """Wait until this process uses `limit` bytes more than `baseline`, stop its growth, and return the reason.

    The caller must then end the process.
    """
    while (used := memory_in_use() - baseline) <= limit:  # noqa: ASYNC110  (the kernel has no notification for this)
        await asyncio.sleep(SAMPLE_INTERVAL_SECONDS)
    inherited_limits = resource.getrlimit(resource.RLIMIT_DATA)
    _allow_only_reserve(*inherited_limits)
    try:
        await asyncio.sleep(MEMORY_ERROR_GRACE_SECONDS)
    finally:
        # The runaway method may have used up the reserve. The exit starts a thread, which hangs without memory.
        resource.setrlimit(resource.RLIMIT_DATA, inherited_limits)  # Measuring needs memory too.
        _allow_only_reserve(*inherited_limits)
    return f"memory limit exceeded: {used >> 20}MiB in use, {format_bytes(limit)} allowed"


def _allow_only_reserve(soft: int, hard: int) -> None:
    """Let this process grow by `EXIT_RESERVE_BYTES`, unless its own limit, `soft`, allows less."""
    data_limit = _status_bytes("VmData") + EXIT_RESERVE_BYTES
    if soft == resource.RLIM_INFINITY or data_limit < soft:
        resource.setrlimit(resource.RLIMIT_DATA, (data_limit, hard))


def _status_bytes(*names: str) -> int:
    fields = (line.partition(b":") for line in Path("/proc/self/status").read_bytes().splitlines())
    return sum(int(value.split()[0]) * 1024 for name, _, value in fields if name.decode() in names)
