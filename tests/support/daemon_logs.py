"""A pytest plugin that fails a test during which a daemon has logged a traceback.

It follows the logs of every `covey.testing.Cluster`, whichever fixture has created it. A fixture whose tests start
other daemons encloses them in `following`. The logs are read after each test, so a traceback in a shared cluster fails
the test that caused it.

A test that provokes tracebacks says which: `@pytest.mark.logs_traceback("RuntimeError: boom")` allows the log records
that contain one of the marker's texts.
"""

import re
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from pathlib import Path

import pytest
from covey.testing import Cluster, Node

TRACEBACK = "Traceback (most recent call last)"
RECORD_START = re.compile(r'^(?=\d{4}-\d\d-\d\d \d\d:\d\d:\d\d|\{"at":)', re.MULTILINE)
"""Matches both in what a daemon prints and in the JSON lines of the log in its state directory."""

_bytes_read: dict[Path, int] = {}
"""The logs that are followed, and how much of each has been read."""

_tracebacks: list[str] = []
"""The records with a traceback that were read during the current test."""


def _read_new_records(log: Path) -> None:
    with suppress(FileNotFoundError), log.open("rb") as file:
        file.seek(_bytes_read.get(log, 0))
        records = RECORD_START.split(file.read().decode(errors="replace"))
        _bytes_read[log] = file.tell()
        _tracebacks.extend(f"{log}: {record}" for record in records if TRACEBACK in record)


def _finish(log: Path) -> None:
    _read_new_records(log)
    _bytes_read.pop(log, None)


@contextmanager
def following(directory: Path, pattern: str = "n[0-9]*.log") -> Iterator[None]:
    """At the end of the block, read the logs below a directory. The default pattern matches those of a lab."""
    try:
        yield
    finally:
        for log in directory.rglob(pattern):
            _finish(log)


def pytest_configure(config: pytest.Config) -> None:
    create_node, close_cluster = Node.__init__, Cluster.close

    @wraps(create_node)
    def create_and_follow(node: Node, *arguments, **options) -> None:
        create_node(node, *arguments, **options)
        _bytes_read[node.log] = 0

    @wraps(close_cluster)
    def read_and_close(cluster: Cluster) -> None:
        for node in cluster:
            _finish(node.log)
        close_cluster(cluster)

    patches = pytest.MonkeyPatch()
    config.add_cleanup(patches.undo)
    patches.setattr(Node, "__init__", create_and_follow)
    patches.setattr(Cluster, "close", read_and_close)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    try:
        yield
    finally:
        for log in list(_bytes_read):
            _read_new_records(log)
        allowed = [text for marker in item.iter_markers("logs_traceback") for text in marker.args]
        unexpected = [record for record in _tracebacks if not any(text in record for text in allowed)]
        _tracebacks.clear()
    if unexpected:
        pytest.fail("a daemon has logged a traceback:\n" + "\n".join(unexpected[:3]), pytrace=False)
