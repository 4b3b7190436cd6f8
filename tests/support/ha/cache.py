"""Keeps a worker's cluster from test to test, because building one takes longer than most tests."""

import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from .cluster import DatabaseCluster

LOGS = Path(os.environ.get("COVEY_HA_LOGS", tempfile.gettempdir()))


class ClusterCache:
    """Holds one cluster for as long as the tests pass and need the same set-up."""

    def __init__(self) -> None:
        self._cluster: DatabaseCluster | None = None
        self._setup: object = None

    @contextmanager
    def use(self, setup: object, create: Callable[[], DatabaseCluster], test: str) -> Iterator[Any]:
        """Yield a running cluster with this `setup`. If the test fails, save the logs and discard the cluster."""
        if setup != self._setup:
            self.discard()
        try:
            if self._cluster is None:
                self._cluster, self._setup = create(), setup
                self._cluster.start()
            yield self._cluster
        except Exception as error:
            error.add_note(f"The logs are in {LOGS / test}. The load average was {os.getloadavg()[0]:.1f}.")
            if self._cluster is not None:
                self._cluster.log(f"failed: {error!r}")
            self.discard(LOGS / test)
            raise

    def discard(self, logs: Path | None = None) -> None:
        cluster, self._cluster = self._cluster, None
        if cluster is not None:
            try:
                if logs is not None:
                    cluster.save_logs(logs)
            finally:
                cluster.close()
