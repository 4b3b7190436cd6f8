"""The resources of `Flags` on in-process nodes, for failover tests that kill no process."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from covey.components.client.cluster_readiness import wait_until_ready
from covey.testing import PATIENCE, HostedCluster

from support.nodes.hosted_commands import with_commands

from .flags import FlagResources


class HostedFlags(FlagResources):
    """Starts a cluster with the fixture `cluster` of `covey.testing`, and waits until it is ready."""

    def __init__(
        self, directory: Path, start_cluster: Callable[..., HostedCluster], nodes: int, **controllers: Any
    ) -> None:
        super().__init__(directory)
        controllers["exec"] = {"options": {"files": [str(directory / "flag.yaml")]}}
        self.cluster = with_commands(start_cluster(nodes, controllers=controllers))
        self.cluster[1].run(wait_until_ready(self.cluster[1].bus, PATIENCE))


@pytest.fixture
def start_flags(
    tmp_path: Path, cluster: Callable[..., HostedCluster], caplog: pytest.LogCaptureFixture
) -> Iterator[Callable[..., HostedFlags]]:
    """`start_flags(2)` returns two ready nodes. The test fails if one of them logs a traceback."""
    yield lambda nodes, **controllers: HostedFlags(tmp_path, cluster, nodes, **controllers)
    assert not [record for phase in ("setup", "call") for record in caplog.get_records(phase) if record.exc_info]
