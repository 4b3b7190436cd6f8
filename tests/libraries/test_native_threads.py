"""Isolated jobs whose module has used a library with a pool of native threads."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import covey
import pytest
from covey.testing import Node, running_cluster

pytestmark = pytest.mark.long

WORKER = """
import logging, signal, covey
logging.basicConfig(filename="log")
{imports}

def handle(body=None):
    return int({expression})

handle()

if __name__ == "__main__":
    with covey.connect_sync() as bus, bus.queue("native").work(handle, isolate=True):
        signal.pause()
"""

USES = {
    "numpy": ("import numpy", "(numpy.eye(500) @ numpy.eye(500))[:3].sum()"),
    "polars": ("import polars", "polars.DataFrame({'a': [1, 2, 3] * 100_000}).group_by('a').len().height"),
    "sklearn": (
        "import numpy; from sklearn.cluster import KMeans",
        "len(KMeans(3).fit(numpy.random.rand(5000, 4)).cluster_centers_)",
    ),
}


@pytest.fixture
def node() -> Iterator[Node]:
    with running_cluster() as cluster:
        yield cluster[1]


@pytest.mark.parametrize("library", USES)
def test_jobs_finish_and_only_an_unsafe_pool_repeats_the_import(node: Node, tmp_path: Path, library: str) -> None:
    imports, expression = USES[library]
    (tmp_path / "worker.py").write_text(WORKER.format(imports=imports, expression=expression))
    environment = node.environment | {"OMP_NUM_THREADS": "2", "OPENBLAS_NUM_THREADS": "2"}
    with (
        covey.connect_sync(node.state) as bus,
        subprocess.Popen([sys.executable, "worker.py"], cwd=tmp_path, env=environment) as worker,
    ):
        try:
            for _ in range(2):
                assert bus.queue("native").put(attempts=1, timeout=60).result(120) == 3
        finally:
            worker.kill()
    assert ("cannot share the native thread" in (tmp_path / "log").read_text()) == (library != "numpy")
