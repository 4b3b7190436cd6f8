"""The tests of the example controller for Redis, which take minutes: `make long-test SUITE=ha CASES=redis`."""

import shutil
from pathlib import Path

import pytest
from support.nodes.fake_packages import run_example_tests

pytestmark = pytest.mark.long


@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
def test_the_installed_redis_example_passes_its_tests(tmp_path: Path) -> None:
    run_example_tests(Path(__file__).resolve().parents[2] / "examples/controller-redis", tmp_path)
