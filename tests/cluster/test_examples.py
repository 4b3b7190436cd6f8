"""Each package of examples/ is installed into an environment of its own and passes its tests without its sources."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from covey.testing import run_covey
from support.nodes.fake_packages import environment_with

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"

pytestmark = pytest.mark.cluster


@pytest.mark.parametrize("name", sorted(path.parent.name for path in EXAMPLES.glob("*/pyproject.toml")))
def test_an_installed_example_passes_its_tests(name: str, tmp_path: Path) -> None:
    if name == "controller-redis" and not shutil.which("redis-server"):
        pytest.skip("redis-server is not installed")
    python = str(environment_with(EXAMPLES / name, tmp_path / "venv"))
    shutil.copytree(EXAMPLES / name / "tests", tmp_path / "tests")
    for path in (EXAMPLES / name).glob("*.yaml"):
        shutil.copy(path, tmp_path)
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": "1"}
    argv = [python, "-m", "pytest", "-q", "-p", "covey.testing", "--rootdir", ".", "tests"]
    process = subprocess.run(argv, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    if name == "component-tally":
        argv = [python, "-m", "covey.cli", "tally", "--help"]
        process = subprocess.run(argv, env=environment, capture_output=True, text=True, check=True)
        assert "Increment the cluster-wide counter NAME" in process.stdout


def test_the_redis_readme_shows_the_cluster_file_that_is_tested() -> None:
    example = EXAMPLES / "controller-redis"
    assert f"```yaml\n{(example / 'cluster.yaml').read_text()}```" in (example / "README.md").read_text()


@pytest.mark.parametrize("path", sorted(EXAMPLES.glob("*.yaml")), ids=lambda path: path.stem)
def test_an_example_scenario_succeeds(path: Path) -> None:
    result = run_covey(["lab", "run", str(path), "-o", "json"], os.environ, 120)
    assert result.code == 0, result
    assert all(step["do"].startswith("covey ") for step in result.data)
