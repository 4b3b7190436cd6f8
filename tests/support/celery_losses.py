"""A Celery application whose tasks run until their worker is killed. Files in the working directory steer it.

Its tasks and hooks record their calls as lines of the file `calls`.
"""

import json
import os
import time
from pathlib import Path

from celery import Celery, Task
from celery.signals import task_postrun
from celery.worker.request import Request
from covey.plugins.builtin.celery.backend import CeleryBackend
from kombu import serialization

serialization.register("private", json.dumps, json.loads, "application/x-private")


def record(line):
    with Path("calls").open("a") as calls:
        calls.write(f"{line}\n")


def block(name):
    record(f"run:{name}")
    while not Path("go").exists():
        time.sleep(0.5)


class FailingBackend(CeleryBackend):
    """It fails as a database would: the file `broken` says whether in reading or in writing."""

    def get_task_meta(self, *arguments, **options):
        self._check("read")
        return super().get_task_meta(*arguments, **options)

    def store_result(self, *arguments, **options):
        self._check("write")
        return super().store_result(*arguments, **options)

    def _check(self, operation):
        if Path("broken").exists() and Path("broken").read_text() == operation:
            raise RuntimeError(f"the database cannot {operation}")


class RecordingRequest(Request):
    def on_failure(self, info, *arguments, **options):
        super().on_failure(info, *arguments, **options)
        record(f"on_failure:{self.args[0]}")
        if self.args[0] == "faulty-hook":
            raise KeyError("a fault of the application")


class RecordingTask(Task):
    Request = RecordingRequest


def make_app(url):
    app = Celery(broker=url, backend=f"support.celery_losses:FailingBackend+{url}", set_as_current=False)
    app.conf.update(
        broker_transport="covey:CeleryTransport",
        accept_content=["json", "pickle", "yaml", "private"],
        worker_send_task_events=True,
    )

    @app.task(name="hold", base=RecordingTask, shared=False)
    def hold(name):
        block(name)

    @app.task(name="finish", shared=False)
    def finish():
        return 42

    def run(name):
        block(name)

    if "IS_NEW_CODE" in os.environ:
        app.conf.accept_content = ["json", "pickle", "yaml"]
        app.task(run, name="changed", acks_late=True, reject_on_worker_lost=True, shared=False)
    else:
        app.task(run, name="changed", shared=False)
        app.task(run, name="removed", shared=False)
    return app


@task_postrun.connect
def block_after_success(task, **_):
    if task.name == "finish":
        block("finish")


app = make_app("covey://")
app.conf.task_default_queue = Path.cwd().name
if "IS_DURABLE" in os.environ:
    app.conf.update(event_queue_durable=True, control_queue_durable=True)
    app.conf.update(event_queue_exclusive=False, control_queue_exclusive=False)
