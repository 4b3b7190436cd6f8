"""Fixtures with real daemons. Starting one costs a second of CPU time, so use the cheapest fixture that works.

`shared` is a cluster for read-only tests. `reusable(nodes, isolation)` may be changed, provided that all nodes are
online again afterwards. `cluster(nodes)` and `nodes(number)` belong to one test.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest
from covey.testing import Cluster, running_cluster
from support.failover.flags import Flags
from support.nodes import output_schema  # noqa: F401  (validates all `run_covey` output against its schema)

REUSABLE_CLUSTERS: dict[tuple[int, str], Cluster] = {}
"""The clusters that are reused between tests, by number of nodes and isolation."""

SHARED = (3, "process")
"""Only this cluster runs the controllers that inspect the host, because they make each start of a node dearer."""

RECOVERY_TIMEOUT_SECONDS = 20.0
"""A reusable cluster that is not ready this long after a test is replaced."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the tests that share clusters in one worker, because every running cluster uses CPU time."""
    for item in items:
        names = getattr(item, "fixturenames", ())
        if "shared" in names or "reusable" in names:
            item.add_marker(pytest.mark.xdist_group("reusable" if "reusable" in names else "shared"))


def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Stop the reusable clusters once the next test does not need them."""
    if nextitem is None or not {"shared", "reusable"} & set(getattr(nextitem, "fixturenames", ())):
        while REUSABLE_CLUSTERS:
            REUSABLE_CLUSTERS.popitem()[1].close()


def get_or_start_cluster(nodes: int, isolation: str) -> Cluster:
    """Return a reusable cluster with all nodes ready, starting it if necessary."""
    if (nodes, isolation) not in REUSABLE_CLUSTERS:
        running = Cluster(nodes, isolation=isolation, hardware=(nodes, isolation) == SHARED)
        try:
            running.up()
        except BaseException:
            running.show()
            running.close()
            raise
        REUSABLE_CLUSTERS[nodes, isolation] = running
    return REUSABLE_CLUSTERS[nodes, isolation]


@pytest.fixture
def cluster() -> Iterator[Callable[..., Cluster]]:
    """`cluster(3)` returns three online nodes. It takes the arguments of `running_cluster`."""
    with ExitStack() as stack:
        yield lambda *args, **options: stack.enter_context(running_cluster(*args, **options))


@pytest.fixture
def shared() -> Cluster:
    """Three online nodes with a process per component, for tests that change only their own keys."""
    return get_or_start_cluster(*SHARED)


@pytest.fixture
def reusable() -> Iterator[Callable[[int, str], Cluster]]:
    """`reusable(2, "inline")` returns a running cluster. All its nodes must be online again when the test ends."""
    used = set()

    def acquire(nodes: int, isolation: str) -> Cluster:
        used.add((nodes, isolation))
        return get_or_start_cluster(nodes, isolation)

    yield acquire
    for key in used & REUSABLE_CLUSTERS.keys():
        REUSABLE_CLUSTERS[key].show()
        try:
            REUSABLE_CLUSTERS[key].wait_online(RECOVERY_TIMEOUT_SECONDS)  # This also notices an undefined node.
            REUSABLE_CLUSTERS[key].wait_ready(RECOVERY_TIMEOUT_SECONDS, allow_failed=True)
        except AssertionError:
            REUSABLE_CLUSTERS.pop(key).close()


@pytest.fixture
def nodes() -> Iterator[Callable[..., Cluster]]:
    """`nodes(2)` returns two nodes that are not started yet, so that their YAML can be changed first."""
    with ExitStack() as stack:

        def make(count: int, isolation: str = "inline", **options: Any) -> Cluster:
            created = stack.enter_context(closing(Cluster(count, isolation=isolation, **options)))
            stack.callback(created.show)
            return created

        yield make


@pytest.fixture
def start_flags(nodes):
    """Return a function that starts a cluster with the resources of `Flags`."""
    created = []

    def start(count, isolation="inline", options=None, *, up=True):
        created.append(Flags(nodes(count, isolation=isolation, hardware=True), options))
        if up:
            created[-1].cluster.up()
        return created[-1]

    yield start
    for flags in created:
        flags.close()
