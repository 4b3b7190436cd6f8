"""Record Celery's results, and a chord of which one part is still in its queue. See make_fixtures.py."""

import os
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

from celery import chord, group
from covey.testing import Cluster, Node
from upgrade.celery_tasks import add, app, fail, running_worker, total
from upgrade.recording import check_anonymous, run, write_node_file


def send_tasks(node: Node) -> None:
    """The worker does not read the queue `later`."""
    with running_worker(node, "celery"):
        add.apply_async((2, 3), task_id="sum").get(timeout=60)
        saved = group(add.s(1), add.s(2)).apply_async(task_id="group")
        saved.save()
        saved.get(timeout=60)
        parts = [add.s(10).set(task_id="first"), add.s(20).set(queue="later")]
        chord(parts, total.s().set(task_id="chord")).apply_async()
        app.AsyncResult("first").get(timeout=60)
    # A real traceback would have this host's paths.
    app.backend.mark_as_failure("error", fail.apply().result, traceback="line 1\n")


def record_celery(file: Path) -> None:
    with closing(Cluster(1)) as cluster:
        node = cluster[1]
        write_node_file(node)
        node.start()
        node.wait_ready()
        with patch.dict(os.environ, node.environment), patch("celery.app.amqp.anon_nodename", lambda: "caller@n1"):
            send_tasks(node)
        run(node, "registry", "backup", file)
        assert node.stop() == 0
        check_anonymous(node, file)
