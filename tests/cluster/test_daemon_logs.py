"""The check of the daemons' logs can fail. It runs here in a pytest of its own, on nodes that are never started."""

import os
import subprocess
import sys
from pathlib import Path

TESTS = """\
import pytest
from covey.testing import Cluster
from support.daemon_logs import following

def log_traceback(log, error):
    with log.open("a") as file:
        file.write(f"2030-01-01 00:00:00,000 node ERROR x\\nTraceback (most recent call last):\\n{error}\\n")

@pytest.fixture(scope="module")
def shared():
    cluster = Cluster(1)
    yield cluster
    cluster.close()

def test_shared(shared):
    log_traceback(shared[1].log, "KeyError")

@pytest.mark.logs_traceback("ValueError")
def test_expected(shared):
    log_traceback(shared[1].log, "ValueError")

@pytest.mark.logs_traceback("ValueError")
def test_closed():
    cluster = Cluster(1)
    log_traceback(cluster[1].log, "ValueError")
    log_traceback(cluster[1].log, "KeyError")
    cluster.close()

def test_lab(tmp_path):
    with following(tmp_path):
        log_traceback(tmp_path / "n2.log", "KeyError")

@pytest.mark.logs_traceback("ValueError")
def test_json(tmp_path):
    with following(tmp_path, "node.log"), (tmp_path / "node.log").open("w") as file:
        for error in ("ValueError", "KeyError"):
            print(f'{{"at":"2030","trace":"Traceback (most recent call last): {error}"}}', file=file)

def test_quiet(shared):
    pass
"""


def test_an_unexpected_traceback_fails_the_test_that_caused_it(tmp_path: Path) -> None:
    (tmp_path / "test_logs.py").write_text(TESTS)
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-rE", "-p", "support.daemon_logs", f"--basetemp={tmp_path / 'temp'}"]
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    failed = [line.split()[1].partition("::")[2] for line in result.stdout.splitlines() if line.startswith("ERROR ")]
    assert failed == ["test_shared", "test_closed", "test_lab", "test_json"], result.stdout
