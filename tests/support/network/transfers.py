"""Registry data on its way from the near primary to the far server, as log entries and as a snapshot."""

import base64
import random
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import covey
from covey.components.registry.settings import Settings

from support.waiting import block_until

from .slow_line import FAR, NEAR, SlowLineCluster

VALUE_BYTES = 100_000
LOGGED_VALUES = 20
SNAPSHOT_VALUES = 45
TIMEOUT_SECONDS = 120.0


@dataclass(frozen=True)
class Transfer:
    """`line_bytes` counts both directions."""

    line_bytes: int
    seconds: float


def random_text(size: int) -> str:
    return base64.b64encode(random.randbytes(size))[:size].decode()


def measure_transfer(cluster: SlowLineCluster, transfer: Callable[[], object]) -> Transfer:
    bytes_before = cluster.count_bytes()
    started_at = time.monotonic()
    transfer()
    seconds = time.monotonic() - started_at
    return Transfer(count_bytes_once_quiet(cluster) - bytes_before, seconds)


def count_bytes_once_quiet(cluster: SlowLineCluster) -> int:
    """Duplicates may still be queued when the data has arrived, and they count too."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        before = cluster.count_bytes()
        time.sleep(0.5)
        after = cluster.count_bytes()
        if after - before < 20_000 or time.monotonic() > deadline:
            return after


def write_values(cluster: SlowLineCluster, count: int) -> None:
    with covey.connect_sync(cluster[NEAR].state) as bus:
        for number in range(count):
            bus.registry.put(f"/app/values/{number}", random_text(VALUE_BYTES))


def wait_for_replicas(cluster: SlowLineCluster) -> None:
    """Wait until every server has stored the entries that any has now."""
    with covey.connect_sync(cluster[NEAR].state) as bus:

        def read_positions() -> list[list[int]]:
            with suppress(covey.CoveyError):
                return [server["incarnation"] or [] for server in bus.call("registry", "status")["servers"]]
            return [[]]

        newest = block_until(lambda: max(read_positions()), "the registry's status")
        block_until(lambda: min(read_positions()) >= newest, "every server to catch up", TIMEOUT_SECONDS)


def transfer_values(cluster: SlowLineCluster) -> Transfer:
    def write_and_wait() -> None:
        write_values(cluster, LOGGED_VALUES)
        wait_for_replicas(cluster)

    return measure_transfer(cluster, write_and_wait)


def transfer_snapshot(cluster: SlowLineCluster) -> Transfer:
    """Stop the far node, overwrite the values until the log is compacted, and measure from its start."""
    cluster[FAR].stop()
    # A server keeps the log since its last snapshot but one.
    for _ in range(2 * Settings().snapshot_interval_bytes // (SNAPSHOT_VALUES * VALUE_BYTES) + 2):
        write_values(cluster, SNAPSHOT_VALUES)

    def start_and_wait() -> None:
        cluster[FAR].start()
        wait_for_replicas(cluster)

    transfer = measure_transfer(cluster, start_and_wait)
    cluster.wait_online()
    return transfer
