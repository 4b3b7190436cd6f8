"""The tasks and results that a release has stored for Celery are still of use. make_celery_fixtures.py writes them."""

import json
import subprocess
import sys

import pytest
from covey.testing import Node
from upgrade.celery_tasks import environment_of, running_worker
from upgrade.releases import FIXTURES, V0_9
from upgrade.test_released_files import node

__all__ = ["node"]  # a fixture

pytestmark = [pytest.mark.cluster, pytest.mark.system]


def test_results_are_read_and_a_half_finished_chord_completes(node: Node) -> None:
    backup = FIXTURES / V0_9 / "celery.backup"
    restored = node.covey("registry", "restore", str(backup), "--node", str(node.file), "--yes")
    assert restored.code == 0, restored.err
    node.start()
    node.wait_ready()
    assert node.covey("cluster", "resume", "--yes").code == 0
    with running_worker(node, "celery,later"):
        outcomes = subprocess.check_output([sys.executable, "-Pm", "upgrade.celery_tasks"], env=environment_of(node))
    assert json.loads(outcomes) == {"sum": 5, "error": "ValueError('grüße, 世界')", "group": [1, 2], "chord": 30}
