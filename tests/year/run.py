"""Puts three nodes through a year of new names, and checks that they stay level and keep working.

A sample is taken after each simulated week, and written to `.venv/year/samples.csv`. With `DAYS=` below 365, caches
are still filling, so growth is listed but does not fail the test.
"""

import argparse
import asyncio
import shutil
import sys
import time
import traceback
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager
from pathlib import Path

import covey
from covey.components.interfaces.dcm import call_dcm
from covey.components.registry.settings import Settings
from covey.testing import Cluster, Node
from support.failover.flags import kill_guard, remove_cgroups

from .growth import find_growth, load_samples, save_sample
from .levels import TOLERANCES
from .samples import take_sample
from .workload import FORTNIGHT_DAYS, TIMEOUT_SECONDS, Workload, echo, use_group

YEAR_DAYS = 365
MIN_DAY_SECONDS = 3 * Settings().history_seconds / YEAR_DAYS
"""The registry keeps its changes for a time. Even on a fast host, that history must fill in a third of the year."""

SAMPLES = 52
MAX_FAILED_DAYS = 10
DEFAULT_TTL_SECONDS = 10.0
RESTART_TTL_SECONDS = 60.0
"""A holder cannot renew while its own daemon is down, so its lock needs a time to live that covers the restart."""


class Year:
    """One run. A failed check is recorded in `problems`, and the later checks still run."""

    def __init__(self, workload: Workload, output: Path) -> None:
        self.workload = workload
        self.cluster = workload.cluster
        self.buses = workload.buses
        self.samples_path = output / "samples.csv"
        self.problems: list[str] = []
        self.started_at = time.monotonic()

    def report(self, problem: str) -> None:
        print(f"FAILED: {problem}")
        self.problems.append(problem)

    @contextmanager
    def checking(self, what: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            traceback.print_exc()
            self.report(f"{what}: {error!r}")

    async def run(self, days: int) -> None:
        await self.workload.set_up()
        first_sequence = await use_group(self.buses[0], "reused")
        with self.checking("the clients and processes that last all year"):
            async with self._staying_all_year(), self._holding_locks("year", self.buses, DEFAULT_TTL_SECONDS):
                await self._pass_days(days)
        self._check_levels(days)
        with self.checking("the cluster after the year"):
            await self._check_health()
        with self.checking("the rolling restart"):
            async with self._holding_locks("restarts", self.buses, RESTART_TTL_SECONDS):
                for node in self.cluster:
                    await self._restart(node)
        with self.checking("the cluster after the restarts"):
            assert await use_group(self.buses[1], "reused") > first_sequence, "a group's sequence went back"
            await self.workload.pass_day(days + 1)
            await self.workload.end_fortnight(days + 1)
            await self._check_health()
        for node in self.cluster:
            if "Traceback (most recent call last)" in node.log.read_text():
                self.report(f"{node.log.name} has a traceback")

    async def _pass_days(self, days: int) -> None:
        print(f"{'day':>4}{'seconds':>9}" + "".join(f"{kind:>14}" for kind in TOLERANCES))
        for day in range(1, days + 1):
            ends_at = time.monotonic() + MIN_DAY_SECONDS
            with self.checking(f"day {day}"):
                await self.workload.pass_day(day)
                if day % max(1, days // SAMPLES) == 0:
                    await self._record_sample(day)
                if day % FORTNIGHT_DAYS == 1:
                    await self.workload.end_fortnight(day)
            assert len(self.problems) < MAX_FAILED_DAYS, f"gave up on day {day}"
            await asyncio.sleep(ends_at - time.monotonic())

    async def _record_sample(self, day: int) -> None:
        sample = await take_sample(self.cluster, self.buses[0], self.workload.list_recent_days())
        save_sample(self.samples_path, day, sample, self.workload.departed_hosts)
        totals = [sum(value for gauge, value in sample.items() if gauge.kind == kind) for kind in TOLERANCES]
        print(f"{day:4}{time.monotonic() - self.started_at:9.0f}" + "".join(f"{total:14,}" for total in totals))

    def _check_levels(self, days: int) -> None:
        for growth in find_growth(load_samples(self.samples_path)):
            if days < YEAR_DAYS:
                print(f"not judged: {growth}")
            else:
                self.report(growth)

    @asynccontextmanager
    async def _staying_all_year(self) -> AsyncIterator[None]:
        """Check that an idle client loses nothing, and that no component restarts, which would hide its growth."""
        components = self._list_components()
        bus, peer, _ = self.buses
        async with bus.group("idle") as group, bus.serve("idle", {"echo": echo}), bus.subscribe("idle") as events:
            yield
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await group.broadcast("hello")
                assert await peer.call("idle", "echo", text="hello", node=bus.node.number) == "hello"
                await bus.publish("idle", "hello")
                assert (await anext(events)).body == "hello"
        ended = components - self._list_components()
        assert not ended, f"processes have ended: {sorted(ended)}"

    def _list_components(self) -> set[tuple[str, str, int]]:
        return {
            (node.name, name, pid)
            for node in self.cluster
            for pid, name in node.processes().items()
            if name.startswith("covey")
        }

    @asynccontextmanager
    async def _holding_locks(self, name: str, buses: list[covey.Connection], ttl: float) -> AsyncIterator[None]:
        """Hold a lock on each connection. A loss cancels the holder's task, so each holder has its own."""
        release = asyncio.Event()

        async def hold(bus: covey.Connection, acquired: asyncio.Event) -> None:
            lock_name = f"{name}-{bus.node.number}"
            with self.checking(f"the lock {lock_name}"):
                async with bus.lock(lock_name, ttl) as lock:
                    acquired.set()
                    await release.wait()
                    assert (await bus.registry.txn(compare=[lock.guard])).succeeded, "the registry has dropped it"

        async with asyncio.TaskGroup() as holders:
            for bus in buses:
                acquired = asyncio.Event()
                holders.create_task(hold(bus, acquired))
                await asyncio.wait_for(acquired.wait(), TIMEOUT_SECONDS)
            yield
            release.set()

    async def _restart(self, node: Node) -> None:
        print(f"restarting {node.name}")
        others = [bus for bus in self.buses if bus.node.number != node.number]
        async with self._holding_locks(f"without-{node.name}", others, DEFAULT_TTL_SECONDS):
            assert await asyncio.to_thread(node.stop, TIMEOUT_SECONDS) == 0
            node.start()
            await asyncio.to_thread(self.cluster.wait_ready, TIMEOUT_SECONDS)
            await asyncio.to_thread(self.cluster.wait_voting, 1, 2, 3)

    async def _check_health(self) -> None:
        await self.workload.wait_for_services({"web"})
        for finding in await call_dcm(self.buses[0], timeout=TIMEOUT_SECONDS).doctor():
            print(f"doctor: {finding.severity}[{finding.code}]: {finding.message}")
            if finding.severity == "error" or finding.code == "doctor.limit":
                self.report(f"doctor finds {finding.code}")


async def run_year(cluster: Cluster, days: int, output: Path) -> list[str]:
    async with AsyncExitStack() as stack:
        buses = [await stack.enter_async_context(node.connect()) for node in cluster]
        year = Year(Workload(cluster, buses), output)
        await year.run(days)
        return year.problems


def main() -> int:
    parser = argparse.ArgumentParser(prog="make long-test SUITE=year", description=__doc__)
    parser.add_argument("--days", type=int, default=YEAR_DAYS, help="in less than a year, growth is only listed")
    parser.add_argument("--output", type=Path, default=Path(".venv/year"), help="the directory for samples and logs")
    arguments = parser.parse_args()
    output = arguments.output
    output.mkdir(parents=True, exist_ok=True)
    (output / "samples.csv").write_text("day,kind,node,place,value\n")
    with closing(Cluster(3, servers=3, fresh=True, hardware=True)) as cluster:
        print(f"The nodes are in {cluster.folder}, and each measured value goes to {output}/samples.csv.")
        cluster.up()
        try:
            problems = asyncio.run(run_year(cluster, arguments.days, output))
        finally:
            for node in cluster:
                shutil.copy(node.log, output)
                node.kill()
                kill_guard(node.state)
                remove_cgroups(node.state)
    print(f"{len(problems)} checks failed; the logs are in {output}" if problems else "all checks passed")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
