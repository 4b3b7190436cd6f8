"""Shared test setup.

`tests/support/` is importable, `--suite` selects one of the suites, `--rewrite` updates the expected scenario
output, and anyio's plugin runs each `async def` test and its fixtures on a new asyncio event loop.
"""

import asyncio
import functools
import gc
import inspect
import os
import re
import signal
import sys
import tempfile
import zlib
from collections import defaultdict
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from covey.bus import virtual_clock
from covey.config.secrets import known_secrets
from hypothesis import HealthCheck, settings

ASYNC_TEST_TIMEOUT_SECONDS = 120.0
TESTS = Path(__file__).parent

MEMORY = Path("/dev/shm")
MIN_FREE_MEMORY_BYTES = 2 * 2**30

SYSTEM_DIRECTORIES = [TESTS / name for name in ("cluster", "ha", "libraries", "netns", "web")]
SUITES = ("fast", "system", "extended", "long")
"""CI runs the first two, and `make release-check` the third.

The last has whole files, which `make long-test` prepares and runs.
"""
SYSTEM_SUITES = ("system", "extended")
"""The suites whose time goes mostly to real daemons."""
SUITE_MARKERS = {"fast": ("smoke",), "extended": ("extended",), "system": ("system", "slow")}
"""For each suite, the markers that move a test into it. The first suite that matches has the test."""
SYSTEM_FILE_MARKER = re.compile(r"^pytestmark = .*mark\.(slow|system)\b", re.MULTILINE)
"""Moves a whole file, which the fast suite then does not import."""

SYSTEM_LIBRARIES = {
    "aiohttp", "celery", "cryptography", "django", "gevent", "mypy", "numpy", "opentelemetry", "playwright",
    "redis", "sqlalchemy", "textual", "watchfiles",
}  # fmt: skip
"""The libraries that `make test` does not install."""

LAST_START = {"ha": 0.3, "netns": 0.7, "cluster": 0.85}
"""For directories with long tests, the fraction of a parallel run by which their last test starts."""

# With the default of 700 allocations, the garbage collector takes a sixth of the time of collection and simulations.
gc.set_threshold(50_000)

# Test hosts are busy, so the duration of an example means nothing.
settings.register_profile("random", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=False)
settings.register_profile("covey", settings.get_profile("random"), derandomize=True, max_examples=35)
settings.load_profile("covey")

sys.path.insert(0, str(TESTS))

# Background jobs ignore SIGINT and nohup ignores SIGHUP. Child processes must not inherit that.
for _number, _handler in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(_number) is signal.SIG_IGN:
        signal.signal(_number, _handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="update the expected output in scenario files")
    parser.addoption("--suite", choices=SUITES, help="run only this suite; each test is in exactly one")


def pytest_configure(config: pytest.Config) -> None:
    # Hypothesis cannot see who holds its own random generator once `gc.freeze` has hidden that holder.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random`")
    from support import daemon_logs

    config.pluginmanager.register(daemon_logs)
    if config.getoption("suite"):
        from support.costs import CostRecorder

        config.pluginmanager.register(CostRecorder(config))


@functools.cache
def is_in_system_directory(path: Path) -> bool:
    return any(map(path.is_relative_to, SYSTEM_DIRECTORIES))


@functools.cache
def default_suite(path: Path) -> str:
    source = path.read_text()
    if "mark.long" in source:
        return "long"
    if is_in_system_directory(path) or SYSTEM_FILE_MARKER.search(source):
        return "system"
    return "fast"


@functools.cache
def possible_suites(file: Path) -> set[str]:
    """Return the suites that may have tests in `file`, without importing it."""
    if default_suite(file) == "long":
        return {"long"}
    source = file.read_text()
    marked = {suite for suite, markers in SUITE_MARKERS.items() for marker in markers if f"mark.{marker}" in source}
    return marked | {default_suite(file)}


def suite_of(item: pytest.Item) -> str:
    default = default_suite(item.path)
    others = possible_suites(item.path) - {default}
    for suite, markers in SUITE_MARKERS.items():
        if suite in others and any(map(item.get_closest_marker, markers)):
            return suite
    return default


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import the files and directories that have no test of the selected suite.

    Without a selection, a long test runs only if its file is named, since pytest does not ask about those files.
    """
    suite = config.getoption("suite")
    wanted = {suite} if suite else {"fast", "system"}
    files = collection_path.rglob("test_*.py") if collection_path.is_dir() else [collection_path]
    if any(file.suffix == ".py" and wanted & possible_suites(file) for file in files):
        return None
    return True


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Spare workers fill the time that tests spend waiting. With more of them, the product's own timers expire."""
    spare_workers = 2 if config.getoption("suite") in SYSTEM_SUITES else 1
    return len(os.sched_getaffinity(0)) + spare_workers


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    suite = config.getoption("suite")
    if suite is not None:
        config.hook.pytest_deselected(items=[item for item in items if suite_of(item) != suite])
        items[:] = [item for item in items if suite_of(item) == suite]
    if suite == "fast" and hasattr(config, "workerinput"):
        # The tests with real daemons come first, so that one worker runs them and they share their clusters.
        # Mix the other modules in a fixed order. Otherwise all workers end in the integration tests, and wait at once.
        items.sort(key=lambda item: 0 if is_in_system_directory(item.path) else zlib.crc32(item.path.name.encode()))
    if suite in SYSTEM_SUITES and hasattr(config, "workerinput"):
        # Slow tests only compute, so beside tests with daemons they would make those daemons' timers expire.
        # At the end, they occupy the workers that would otherwise wait for the last long test.
        slow = [item for item in items if is_only_slow(item)]
        others = [item for item in items if not is_only_slow(item)]
        spread_directories(others)
        items[:] = others + slow


def is_only_slow(item: pytest.Item) -> bool:
    """Return whether a test of the system suite is there for its duration alone."""
    return not is_in_system_directory(item.path) and not item.get_closest_marker("system")


def spread_directories(items: list[pytest.Item]) -> None:
    """Spread each directory over a parallel run, so that tests that wait overlap with tests that compute."""
    directories = defaultdict(list)
    for item in items:
        directories[item.nodeid.removeprefix("tests/").partition("/")[0]].append(item)
    positions = {
        item: LAST_START.get(name, 1.0) * index / len(members)
        for name, members in directories.items()
        for index, item in enumerate(members)
    }
    items.sort(key=positions.__getitem__)


def pytest_collection_finish() -> None:
    """Keep the garbage collector from rescanning thousands of collected tests."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def _no_system_libraries(request: pytest.FixtureRequest) -> Iterator[None]:
    """Notice in a complete environment, such as CI's, that `make test` would fail in a fresh clone."""
    yield
    if request.config.getoption("suite") == "fast":
        imported = sorted(SYSTEM_LIBRARIES & sys.modules.keys())
        assert not imported, f"an earlier test imported {imported}, which `make test` does not install: mark it as slow"


@pytest.fixture(scope="module", autouse=True)
def _collect_garbage() -> Iterator[None]:
    """Report an unclosed resource in the module that left it, not in whichever test runs at the next collection."""
    yield
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    """Make an async test that hangs fail, with a traceback that shows what it was waiting for."""
    test = pyfuncitem.obj
    if inspect.iscoroutinefunction(test):

        @functools.wraps(test)
        async def run_with_timeout(**fixtures: object) -> None:
            async with asyncio.timeout(ASYNC_TEST_TIMEOUT_SECONDS):
                await test(**fixtures)

        pyfuncitem.obj = run_with_timeout
    try:
        return (yield)
    finally:
        pyfuncitem.obj = test


@pytest.fixture(scope="session", autouse=True)
def _no_inherited_collector() -> None:
    """Keep the tests' spans away from a collector that the developer's environment names."""
    for name in [name for name in os.environ if name.startswith("OTEL_")]:
        del os.environ[name]


@pytest.fixture(scope="session", autouse=True)
def _state_directories_in_memory(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Unless TMPDIR is set, let `tempfile` use memory. A cluster then starts a quarter faster, as it syncs no disk."""
    tmp_path_factory.getbasetemp()  # `tmp_path` stays on disk, because hosts with a systemd have their own /dev.
    if "TMPDIR" not in os.environ and os.access(MEMORY, os.W_OK):
        status = os.statvfs(MEMORY)
        if status.f_bavail * status.f_frsize >= MIN_FREE_MEMORY_BYTES and not status.f_flag & os.ST_NOEXEC:
            tempfile.tempdir = str(MEMORY)


@pytest.fixture(scope="session")
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture(autouse=True)
def _no_known_secrets() -> None:
    """Keep one test's secrets from being redacted in the next one's messages."""
    known_secrets.forget_all()


@pytest.fixture
def instant_threads() -> Iterator[None]:
    """Stop the virtual clock while a thread works, so that `advance` covers the same work on any host.

    A call that hangs in a thread then never times out.
    """
    virtual_clock.suspended.set()
    yield
    virtual_clock.suspended.clear()


@pytest.fixture
def slow_transit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a renewed subscription take longer to reach another node than the defaults allow for, as on a busy host."""
    monkeypatch.setattr("covey.bus.server.events.fanout.CONFIRMATION_TRANSIT_SECONDS", 60.0)


@pytest.fixture
def folder() -> Iterator[Path]:
    """A node directory with a short path: Unix socket paths are limited to 107 bytes."""
    from support.daemon_logs import following

    with tempfile.TemporaryDirectory(prefix="cv") as name, following(Path(name)):
        yield Path(name)
