"""A real node for each test."""

from collections.abc import Iterator

import pytest
from covey.testing import Node, running_cluster


@pytest.fixture
def node() -> Iterator[Node]:
    with running_cluster(isolation="inline") as cluster:
        yield cluster[1]
