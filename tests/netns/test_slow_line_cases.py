"""No traffic starves a cluster that has a server behind a slow line. Long suite `network` runs these cases."""

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack

import pytest
from covey import errors
from support.network.slow_line import (
    DIRECTIONS,
    FAR,
    FAST,
    LAN,
    LINES,
    LOSSY,
    NEAR,
    REMOTE,
    can_build_line,
    slow_line_cluster,
)
from support.network.stakes import Stakes, cluster_with_stakes
from support.network.traffic import LISTED_VALUES, MAX_BODY_BYTES, OK, Traffic, run_until_first_ends
from support.network.transfers import (
    LOGGED_VALUES,
    SNAPSHOT_VALUES,
    VALUE_BYTES,
    transfer_snapshot,
    transfer_values,
    wait_for_replicas,
    write_values,
)

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not can_build_line(), reason="needs root, iproute2, nftables and tun devices"),
]

Load = Callable[[Traffic], Awaitable[None]]

HEAVY_SECONDS = float(os.environ.get("COVEY_NETWORK_SECONDS") or 300)
BRIEF_SECONDS = min(HEAVY_SECONDS, 40)

MAX_LINE_BYTES_PER_DATA_BYTE = 1.5

LOADS = (
    Traffic.small_events,
    Traffic.taps,
    Traffic.broadcasts,
    Traffic.watches,
    Traffic.backups,
    Traffic.listings,
    Traffic.values,
    Traffic.transactions,
    Traffic.requests,
    Traffic.replies,
    Traffic.huge_events,
)

ERRORS_OF_OVERLOAD = {errors.Timeout.code, errors.Overloaded.code, errors.Busy.code}
"""What a program may see if it asks for more than the line carries. Any other error claims that something is broken."""

OWN_ERRORS_OF_OVERLOAD = {
    # This is also the code of a proposal that was withdrawn at its timeout. `Stakes` checks that the primary stays.
    errors.CoordinatorChanged.code: ("broadcast", "speaker", "listener"),
    # Both sites take backups, and a new one replaces a download whose chunk is overdue.
    errors.NotFound.code: ("backup",),
}

on_either_site = pytest.mark.parametrize("primary", [NEAR, FAR], ids=["near", "far"])


@pytest.fixture
def pythons() -> dict[int, str]:
    """The nodes' interpreters, if the cases are to run against a release."""
    if release := os.environ.get("COVEY_NETWORK_RELEASE"):
        return dict.fromkeys((1, 2, 3), f"{sys.prefix}/release-{release}/bin/python")
    return {}


def both_directions(stakes: Stakes, bytes_per_second: float) -> list[Traffic]:
    near = stakes.cluster[NEAR]
    far = stakes.cluster[FAR]
    return [Traffic(near, far, bytes_per_second), Traffic(far, near, bytes_per_second)]


async def watch_stakes(stakes: Stakes, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        await asyncio.sleep(0.5)
        losses = stakes.find_losses()
        assert not losses, "\n".join(losses)


async def run_phase(stakes: Stakes, traffics: list[Traffic], loads: Sequence[Load], seconds: float) -> None:
    print(time.strftime("%T"), *(load.__name__ for load in loads), end=": ")
    before = {direction: stakes.cluster.count_bytes(direction) for direction in DIRECTIONS}
    jobs = [load(traffic) for load in loads for traffic in traffics]
    await run_until_first_ends(watch_stakes(stakes, seconds), *jobs)
    print(*(f"{(stakes.cluster.count_bytes(name) - count) / 1e6:.1f} MB {name}" for name, count in before.items()))


async def run_traffic(stakes: Stakes, traffics: list[Traffic], phases: list[tuple[Sequence[Load], float]]) -> None:
    """Run each phase's loads for its seconds, beside small operations. Then check the events and the errors."""

    async def run_phases() -> None:
        for loads, seconds in phases:
            await run_phase(stakes, traffics, loads, seconds)
        stakes.cluster.set_line(FAST)

    async with AsyncExitStack() as stack:
        for traffic in traffics:
            await stack.enter_async_context(traffic.connected())
            stack.callback(print, traffic)
        await run_until_first_ends(run_phases(), *(traffic.small_operations() for traffic in traffics))
        for traffic in traffics:
            await traffic.check_events()


def assert_only_overload(traffics: list[Traffic]) -> None:
    for traffic in traffics:
        for (name, code), message in traffic.error_messages.items():
            assert code in ERRORS_OF_OVERLOAD or name in OWN_ERRORS_OF_OVERLOAD.get(code, ()), f"{name}: {message}"


def assert_no_errors(traffic: Traffic) -> None:
    assert not traffic.error_messages
    for name in ("small call", "small write", "brief lock"):
        assert traffic.outcomes[name][OK], f"no {name} has ended"


@pytest.mark.parametrize("line", LINES)
@on_either_site
def test_heavy_traffic_costs_nothing(line: str, primary: int, pythons: dict[int, str]) -> None:
    """Each load offers twice the line's rate in both directions: one after the other, and then all together."""
    with cluster_with_stakes(FAST, pythons, primary) as stakes:
        write_values(stakes.cluster, LISTED_VALUES)
        wait_for_replicas(stakes.cluster)
        stakes.cluster.set_line(LINES[line])
        traffics = both_directions(stakes, 2 * LINES[line].bytes_per_second)
        phases = [([load], 0.8 * HEAVY_SECONDS / len(LOADS)) for load in LOADS]
        asyncio.run(run_traffic(stakes, traffics, [*phases, (LOADS, 0.2 * HEAVY_SECONDS)]))
    assert_only_overload(traffics)


def test_values_cross_the_line_once(pythons: dict[int, str]) -> None:
    with cluster_with_stakes(LOSSY, pythons) as stakes:
        traffic = Traffic(stakes.cluster[NEAR], stakes.cluster[FAR], LOSSY.bytes_per_second)

        def transfer() -> None:
            result = transfer_values(stakes.cluster)
            print(result)
            assert result.line_bytes < MAX_LINE_BYTES_PER_DATA_BYTE * LOGGED_VALUES * VALUE_BYTES

        async def transfer_beside_small_operations() -> None:
            async with traffic.connected():
                await run_until_first_ends(asyncio.to_thread(transfer), traffic.small_operations())

        asyncio.run(transfer_beside_small_operations())
        assert_no_errors(traffic)


def test_a_snapshot_crosses_the_line_once(pythons: dict[int, str]) -> None:
    with slow_line_cluster(LOSSY, pythons=pythons) as cluster:
        term = cluster[NEAR].call("registry", "status")["epoch"]
        result = transfer_snapshot(cluster)
        print(result)
        assert result.line_bytes < MAX_LINE_BYTES_PER_DATA_BYTE * SNAPSHOT_VALUES * VALUE_BYTES
        assert cluster[NEAR].call("registry", "status")["epoch"] == term


@pytest.mark.parametrize("load", [Traffic.large_events, Traffic.taps])
def test_a_stream_above_the_rate_fails_no_call(load: Load, pythons: dict[int, str]) -> None:
    with cluster_with_stakes(REMOTE, pythons) as stakes:
        traffic = Traffic(stakes.cluster[NEAR], stakes.cluster[FAR], 1.4 * REMOTE.bytes_per_second)
        asyncio.run(run_traffic(stakes, [traffic], [([load], BRIEF_SECONDS)]))
        assert_no_errors(traffic)
        assert stakes.cluster.count_bytes("to_far") > REMOTE.bytes_per_second * BRIEF_SECONDS / 10, "nothing streamed"


@pytest.mark.parametrize("rivals", [(), (Traffic.replies, Traffic.requests)], ids=["alone", "beside_calls"])
def test_bulk_streams_survive_and_cost_nothing(rivals: Sequence[Load]) -> None:
    with cluster_with_stakes(LOSSY, {}) as stakes:
        traffics = both_directions(stakes, 2 * LOSSY.bytes_per_second)
        asyncio.run(run_traffic(stakes, traffics, [([Traffic.streams, *rivals], BRIEF_SECONDS)]))
    assert_only_overload(traffics)
    if not rivals:
        for traffic in traffics:
            assert_no_errors(traffic)
            assert traffic.outcomes["large item"][OK] and traffic.outcomes["small item"][OK]


def test_a_stream_survives_its_readers_upload() -> None:
    with cluster_with_stakes(LOSSY, {}) as stakes:
        traffic = Traffic(stakes.cluster[NEAR], stakes.cluster[FAR], LOSSY.bytes_per_second)
        asyncio.run(run_traffic(stakes, [traffic], [([Traffic.stream_beside_upload], BRIEF_SECONDS)]))
    assert_only_overload([traffic])


async def exchange_largest_messages(traffic: Traffic) -> None:
    async with traffic.connected(), traffic.source.connect() as source, traffic.sink.connect() as sink:
        await traffic.send_request(source, MAX_BODY_BYTES)
        await traffic.fetch_reply(sink, MAX_BODY_BYTES)


def test_the_largest_messages_arrive(pythons: dict[int, str]) -> None:
    with cluster_with_stakes(REMOTE, pythons) as stakes:
        traffic = Traffic(stakes.cluster[FAR], stakes.cluster[NEAR], REMOTE.bytes_per_second)
        asyncio.run(exchange_largest_messages(traffic))


@on_either_site
def test_a_flood_of_the_local_broker_costs_nothing(primary: int, pythons: dict[int, str]) -> None:
    with cluster_with_stakes(LAN, pythons, primary) as stakes:
        traffic = Traffic(stakes.cluster[NEAR], stakes.cluster[FAR], LAN.bytes_per_second)
        loads = (Traffic.local_events, Traffic.local_calls, Traffic.local_sends)
        asyncio.run(run_traffic(stakes, [traffic], [([load], BRIEF_SECONDS / 2) for load in loads]))
    assert_only_overload([traffic])
