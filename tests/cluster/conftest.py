"""Fixtures with real daemons. Starting one costs a second of CPU time, so use the cheapest fixture that works.

`shared` is a cluster for read-only tests. `kept(nodes, isolation)` may be changed, provided that all nodes are online
again afterwards. `cluster(nodes)` and `nodes(number)` belong to one test.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest
from covey.testing import Cluster, running_cluster
from support.failover.flags import Flags
from support.nodes import output_schema  # noqa: F401  (validates all `run_covey` output against its schema)


def check_logs(cluster: Cluster) -> None:
    """Fail if a daemon logged a traceback."""
    for one in cluster:
        said = one.log.read_text() if one.log.exists() else ""
        assert "Traceback (most recent call last)" not in said, said


HELD: dict[tuple[int, str], Cluster] = {}
"""The clusters that go from test to test, by number of nodes and isolation."""

SHARED = (3, "process")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Tests that share clusters run in one worker: each cluster there is costs processors until its end."""
    for item in items:
        names = getattr(item, "fixturenames", ())
        if "shared" in names or "kept" in names:
            item.add_marker(pytest.mark.xdist_group("kept" if "kept" in names else "shared"))


def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """End the clusters that no test will take any more."""
    if nextitem is None or not {"shared", "kept"} & set(getattr(nextitem, "fixturenames", ())):
        while HELD:
            with closing(HELD.popitem()[1]) as found:
                check_logs(found)


def held(nodes: int, isolation: str) -> Cluster:
    """Return a cluster with all nodes online, made when there is none yet."""
    if (nodes, isolation) not in HELD:
        found = Cluster(nodes, isolation=isolation, hardware=True)
        try:
            found.up()
        except BaseException:
            found.show()
            found.close()
            raise
        HELD[nodes, isolation] = found
    return HELD[nodes, isolation]


@pytest.fixture
def cluster() -> Iterator[Callable[..., Cluster]]:
    """`cluster(3)` gives three nodes that are online; arguments as of `running_cluster`."""
    with ExitStack() as stack:
        yield lambda *args, **options: stack.enter_context(running_cluster(*args, **options))


@pytest.fixture
def shared() -> Cluster:
    """Three nodes, a process for each component, all online: for tests that change nothing but keys of their own."""
    return held(*SHARED)


@pytest.fixture
def kept() -> Iterator[Callable[[int, str], Cluster]]:
    """`kept(2, "inline")` gives a cluster with all nodes online, which must be so again when the test ends."""
    used = set()

    def take(nodes: int, isolation: str) -> Cluster:
        used.add((nodes, isolation))
        return held(nodes, isolation)

    yield take
    for key in used & HELD.keys():
        HELD[key].show()
        try:
            HELD[key].wait_online(10)
        except AssertionError:
            HELD.pop(key).close()


@pytest.fixture
def nodes() -> Iterator[Callable[..., Cluster]]:
    """`nodes(2)` gives two nodes that are not started, so that their YAML can be changed first."""
    with ExitStack() as stack:

        def make(count: int, isolation: str = "inline", **options: Any) -> Cluster:
            made = stack.enter_context(closing(Cluster(count, isolation=isolation, **options)))
            stack.callback(made.show)
            if "PYTHONPATH" not in options.get("environment", {}):  # other people's code may raise what it likes
                stack.callback(check_logs, made)
            return made

        yield make


@pytest.fixture
def start_flags(nodes):
    """Return a function that starts a cluster with the resources of `Flags`."""
    made = []

    def start(count, isolation="inline", options=None, *, up=True):
        made.append(Flags(nodes(count, isolation=isolation, hardware=True), options))
        if up:
            made[-1].cluster.up()
        return made[-1]

    yield start
    for flags in made:
        flags.close()
