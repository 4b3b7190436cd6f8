"""Each package of examples/ is installed into an environment of its own and passes its tests without its sources."""

import os
import subprocess
from pathlib import Path

import pytest
from covey.testing import run_covey
from support.nodes.fake_packages import run_example_tests

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
PACKAGES = {path.parent.name for path in EXAMPLES.glob("*/pyproject.toml")}
PACKAGES_WITH_LONG_TESTS = {"controller-backends", "controller-certs", "controller-roles"}

pytestmark = pytest.mark.cluster


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.extended) if name in PACKAGES_WITH_LONG_TESTS else name
        for name in sorted(PACKAGES - {"controller-redis"})  # `make long-test SUITE=ha` has that one.
    ],
)
def test_an_installed_example_passes_its_tests(name: str, tmp_path: Path) -> None:
    python = run_example_tests(EXAMPLES / name, tmp_path)
    if name == "component-tally":
        argv = [python, "-m", "covey.cli", "tally", "--help"]
        process = subprocess.run(argv, capture_output=True, text=True, check=True)
        assert "Increment the cluster-wide counter NAME" in process.stdout


@pytest.mark.parametrize("name", ["controller-backends", "controller-redis", "controller-roles"])
def test_a_readme_shows_the_cluster_file_that_is_tested(name: str) -> None:
    example = EXAMPLES / name
    assert f"```yaml\n{(example / 'cluster.yaml').read_text()}```" in (example / "README.md").read_text()


@pytest.mark.extended
@pytest.mark.parametrize("path", sorted(EXAMPLES.glob("*.yaml")), ids=lambda path: path.stem)
def test_an_example_scenario_succeeds(path: Path) -> None:
    result = run_covey(["lab", "run", str(path), "-o", "json"], os.environ, 120)
    assert result.code == 0, result
    assert all(step["do"].startswith("covey ") for step in result.data)
