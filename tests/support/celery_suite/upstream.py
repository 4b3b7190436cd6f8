"""Fetches Celery's integration tests, and runs them beside a Redis in a network namespace.

The tests use Redis for their own bookkeeping, whichever broker they test. In the namespace, none of their default
addresses can reach a server of this host. A node's Unix sockets remain reachable.
"""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path

TESTS = Path(__file__).parents[2]
FILES = [f"t/integration/test_{subject}.py" for subject in ("tasks", "canvas", "inspect")]
TOO_SLOW = "t/integration/test_tasks.py::test_tasks::test_revoked_by_headers_complex_canvas"
"""It exceeds its own time limit on Redis too. If that happens in its teardown, its tasks delay the next test."""
TEST_TIMEOUT_SECONDS = 300
SHARD_TIMEOUT_SECONDS = 1800

REDIS_URL = "redis://127.0.0.1:6379"
ON_REDIS = {"broker_url": REDIS_URL, "result_backend": REDIS_URL}
BACKEND_ALIAS = "redis_in_name_only"

BESIDE_REDIS = """
ip link set lo up
redis-server --bind 127.0.0.1 --port 6379 --save '' >/dev/null &
until redis-cli -h 127.0.0.1 ping >/dev/null 2>&1; do sleep 0.1; done
exec "$@"
"""


def on_covey(state: Path) -> dict[str, str]:
    """Return Celery's settings for a node.

    A quarter of the tests skip themselves unless the backend's URL begins with `redis`, although most of them need
    Redis only for their bookkeeping. So the URL names covey's backend through a module with such a name.
    """
    return {
        "broker_url": f"covey://{state}",
        "broker_transport": "covey:CeleryTransport",
        "result_backend": f"{BACKEND_ALIAS}:CeleryBackend+covey://{state}",
    }


def download(directory: Path) -> Path:
    """Return the source distribution of the installed Celery."""
    pip = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--dest", str(directory)]
    source_only = ["--no-deps", "--no-binary=celery", "--no-build-isolation"]
    subprocess.run([*pip, *source_only, f"celery=={version('celery')}"], check=True)
    return next(directory.glob("celery-*.tar.gz"))


def unpack_tests(archive: Path, directory: Path) -> Path:
    """Return the root of the tests. It lacks Celery's package, so that they import the installed one."""
    root = archive.name.removesuffix(".tar.gz")
    subprocess.run(["tar", "-xf", archive, "-C", directory, f"{root}/t", f"{root}/pyproject.toml"], check=True)
    return directory / root


def run_shard(
    archive: Path, directory: Path, settings: Mapping[str, str], shard: str, selection: Sequence[str] = FILES
) -> dict[str, str]:
    """Run a shard such as `0/4` with these Celery settings, and return each test's outcome. The output is in `log`."""
    directory.mkdir()
    root = unpack_tests(archive, directory)
    (root / f"{BACKEND_ALIAS}.py").write_text("from covey.plugins.builtin.celery.backend import CeleryBackend\n")
    (root / "integration-tests-config.json").write_text(json.dumps(settings))
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "CELERY_"))}
    environment |= {
        "TEST_BROKER": settings["broker_url"],
        "TEST_BACKEND": settings["result_backend"],
        "REDIS_HOST": "127.0.0.1",
        "REDIS_PORT": "6379",
        "PYTEST_TIMEOUT": str(TEST_TIMEOUT_SECONDS),
        "SHARD": shard,
        "OUTCOMES": str(directory / "outcomes.json"),
        "PYTHONPATH": str(TESTS),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_PLUGINS": "pytest_timeout,celery.contrib.pytest,support.celery_suite.shard_plugin",
    }
    command = ["unshare", "--map-root-user", "--net", "sh", "-ec", BESIDE_REDIS, "sh"]
    command += [
        sys.executable,
        "-m",
        "pytest",
        "-v",
        "--tb=short",
        "--show-capture=no",
        f"--deselect={TOO_SLOW}",
        *selection,
    ]
    with (
        (directory / "log").open("wb") as log,
        subprocess.Popen(command, cwd=root, env=environment, stdout=log, stderr=log, process_group=0) as process,
    ):
        try:
            process.wait(SHARD_TIMEOUT_SECONDS)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    outcomes = json.loads((directory / "outcomes.json").read_text())
    return {test.partition("::")[2]: outcome for test, outcome in outcomes.items()}
