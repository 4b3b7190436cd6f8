"""Records what each test costs: the CPU time of the test's process and of every process below it.

Daemons detach, and most are forked by a server, so the test's process never waits for them and `os.times` misses them.
Each test process therefore moves into a cgroup of its own, where the kernel counts for all its descendants. It runs one
test at a time, so a test's cost is the growth of that count. A shared fixture is charged to the test that sets it up.

A run with `--suite` prints its most expensive tests, and lists all of them in `.pytest_cache/d/costs/SUITE.txt`.
"""

import os
from collections import defaultdict
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from covey.controllers.host.cgroups import delegated_cgroup

PRINTED_TESTS = 15

_counted_cgroups: set[Path] = set()
_seconds_of_removed_cgroups = 0.0


def _read_cpu_seconds(cgroup: Path) -> float:
    counters = dict(line.split() for line in (cgroup / "cpu.stat").read_text().splitlines())
    return int(counters["usage_usec"]) / 1e6


@contextmanager
def counting(cgroup: Path) -> Iterator[None]:
    """Charge the processes of a version 2 cgroup to this process's tests."""
    global _seconds_of_removed_cgroups
    _counted_cgroups.add(cgroup)
    try:
        yield
    finally:
        _counted_cgroups.remove(cgroup)
        _seconds_of_removed_cgroups += _read_cpu_seconds(cgroup)


@contextmanager
def own_cgroup(parent: Path) -> Iterator[None]:
    """Keep this process and its future descendants in a new cgroup, and count their CPU time."""
    cgroup = parent / f"covey-tests-{os.getpid()}"
    cgroup.mkdir(exist_ok=True)
    (cgroup / "cgroup.procs").write_text(str(os.getpid()))
    try:
        with counting(cgroup):
            yield
    finally:
        for directory, _, _ in os.walk(cgroup, topdown=False):
            for pid in Path(directory, "cgroup.procs").read_text().split():  # The fork servers end with this process.
                with suppress(ProcessLookupError):
                    (parent / "cgroup.procs").write_text(pid)
            with suppress(OSError):  # A process that is exiting cannot be moved, and keeps the cgroup busy.
                Path(directory).rmdir()


class CostRecorder:
    """The pytest plugin. In a parallel run the workers measure, and the main process collects their reports."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._parent_cgroup = delegated_cgroup()
        self._seconds_before_test = 0.0
        self._costs: dict[str, float] = {}
        self._durations: dict[str, float] = defaultdict(float)

    def _cpu_seconds(self) -> float:
        if self._parent_cgroup is None:
            times = os.times()
            return times.user + times.system + times.children_user + times.children_system
        return _seconds_of_removed_cgroups + sum(map(_read_cpu_seconds, _counted_cgroups))

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self) -> Generator[None, object, object]:
        if self._parent_cgroup is None:
            return (yield)
        with own_cgroup(self._parent_cgroup):
            self._seconds_before_test = self._cpu_seconds()
            return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if call.when == "teardown":
            seconds = self._cpu_seconds()
            report.cpu_seconds = seconds - self._seconds_before_test
            self._seconds_before_test = seconds
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._durations[report.nodeid] += report.duration
        if hasattr(report, "cpu_seconds"):
            self._costs[report.nodeid] = report.cpu_seconds

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if not self._costs:
            return
        ranked = sorted(self._costs, key=self._costs.__getitem__, reverse=True)
        lines = [f"{self._costs[test]:6.2f} s of CPU in {self._durations[test]:5.1f} s  {test}\n" for test in ranked]
        file = self._config.cache.mkdir("costs") / f"{self._config.getoption('suite')}.txt"
        file.write_text("".join(lines))
        terminalreporter.section(f"the most expensive tests, of {sum(self._costs.values()):.0f} s of CPU time")
        terminalreporter.write("".join(lines[:PRINTED_TESTS]))
        terminalreporter.line(f"All tests are listed in {file}.")
        if self._parent_cgroup is None:
            terminalreporter.line("Daemons are not counted, because this user cannot create a cgroup.")
