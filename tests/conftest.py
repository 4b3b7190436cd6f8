"""Shared test setup.

`tests/support/` is importable, `--rewrite` updates the expected scenario output, and anyio's plugin runs each `async
def` test and its fixtures on a new asyncio event loop.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import inspect
import os
import signal
import sys
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from covey.config import known_secrets
from hypothesis import HealthCheck, settings

ASYNC_TEST_TIMEOUT_SECONDS = 120.0

# Test hosts are busy, so the duration of an example means nothing.
settings.register_profile("covey", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("covey")

sys.path.insert(0, str(Path(__file__).parent))

# Background jobs ignore SIGINT and nohup ignores SIGHUP. Child processes must not inherit that.
for _number, _handler in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(_number) is signal.SIG_IGN:
        signal.signal(_number, _handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="update the expected output in scenario files")


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """Use five more workers than CPUs, because tests of real daemons spend much of their time waiting."""
    return (os.cpu_count() or 1) + 5


def pytest_collection_finish() -> None:
    """Keep the garbage collector from rescanning thousands of collected tests."""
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


@pytest.fixture(scope="session")
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture(autouse=True)
def _no_known_secrets() -> None:
    """Keep one test's secrets from being redacted in the next one's messages."""
    known_secrets.forget_all()


@pytest.fixture
def folder() -> Iterator[Path]:
    """A node directory with a short path: Unix socket paths are limited to 107 bytes."""
    with tempfile.TemporaryDirectory(prefix="cv") as name:
        yield Path(name)
