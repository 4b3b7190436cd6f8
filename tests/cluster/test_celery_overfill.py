"""Long suite `celery`: callers overfill the queues and the results, and each accepted workflow ends rightly."""

import os
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest
from celery import chord
from covey.plugins.builtin.celery.connection import connect
from covey.testing import running_cluster
from kombu import pools
from kombu.exceptions import OperationalError
from support.celery_suite.processes import environment_for, kill_worker
from support.celery_workflows import make_app

pytestmark = [pytest.mark.long, pytest.mark.cluster]

WORKFLOWS = 2000
REFUSALS_PER_RAISE = 20
PATIENCE = 600
WORKER = "from support.celery_workflows import make_app; make_app('covey://').worker_main(['worker', '-c', '2'])"


def send(step, number):
    """Send a chain, a chord or a task that retries, and return its result with the expected value."""
    name = f"{number}-{os.urandom(500).hex()}"
    if number % 3 == 0:
        return (step.si("first") | step.si(name)).delay(), name
    if number % 3 == 1:
        return chord([step.si("part"), step.si("part")], step.si(name)).delay(), name
    return step.delay(name, retries=1), name


@pytest.mark.parametrize("acks", ["acks_late", "acks_early"])
def test_each_accepted_workflow_ends_with_its_result_once_there_is_room(acks, tmp_path):
    (tmp_path / acks).touch()
    with running_cluster(3, servers=3) as cluster, ExitStack() as stack:
        url = f"covey://{cluster[2].state}"
        stack.enter_context(connect(url))
        stack.callback(pools.reset)
        app = stack.enter_context(make_app(url))
        app.conf.update(task_default_queue="celery", task_publish_retry=False)
        log = stack.enter_context((tmp_path / "log").open("ab"))
        for node in cluster:
            environment = environment_for(node) | {"C_FORCE_ROOT": "1"}
            command = [sys.executable, "-c", WORKER]
            worker = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=log, stderr=log, process_group=0)
            stack.callback(kill_worker, worker)
        accepted = []
        refusals = 0
        cluster[1].call("dcm", "registry_quota", quota_bytes=2**20)
        while len(accepted) < WORKFLOWS:
            try:
                accepted.append(send(app.tasks["step"], len(accepted)))
            except OperationalError:
                refusals += 1
                cluster[1].call("dcm", "registry_quota", quota_bytes=2**20 * (1 + refusals // REFUSALS_PER_RAISE))
                time.sleep(0.3)
        cluster[1].call("dcm", "registry_quota", quota_bytes=2**30)
        assert [name[:9] for result, name in accepted if result.get(PATIENCE, propagate=False) != name] == []
    assert refusals > REFUSALS_PER_RAISE
    assert "no room for Celery's results" in (tmp_path / "log").read_text()
