"""A Celery application whose settings are in the file `settings.json` of the working directory.

Each start of a task, and each call of one of its hooks, adds a line to the file `calls` there.
"""

import json
import os
import signal
import time
from pathlib import Path

import yaml
from celery import Celery, Signature, Task
from celery.exceptions import Ignore, Reject
from celery.signals import task_failure
from celery.worker.request import Request

CALLS = Path("calls")
RELEASE = Path("release")
"""The tasks `hold` end once this file exists."""

NOT_UTF_8 = os.fsdecode(b"caf\xe9.txt")


def record(task_id, call):
    with CALLS.open("a") as calls:
        calls.write(json.dumps([task_id, call]) + "\n")


def read_calls(task_id):
    lines = CALLS.read_text().splitlines(keepends=True)
    return [call for caller, call in (json.loads(line) for line in lines if line.endswith("\n")) if caller == task_id]


def name_error(error):
    return type(getattr(error, "exc", error)).__name__


class RecordingRequest(Request):
    def on_failure(self, exc_info, *arguments, **options):
        record(self.id, f"Request.on_failure({name_error(exc_info.exception)})")
        return super().on_failure(exc_info, *arguments, **options)


class RecordingTask(Task):
    Request = RecordingRequest

    def before_start(self, task_id, args, kwargs):
        record(task_id, "run")

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        record(task_id, f"Task.on_failure({name_error(exc)})")


@task_failure.connect
def record_failure(task_id, exception, **_):
    record(task_id, f"task_failure({name_error(exception)})")


yaml.SafeDumper.add_multi_representer(Signature, yaml.SafeDumper.represent_dict)  # For chains and chords.

app = Celery("parity", task_cls=RecordingTask)
app.conf.update(json.loads(Path("settings.json").read_text()))


@app.task(name="echo")
def echo(value):
    return value


@app.task(name="fail")
def fail(message):
    raise ValueError(message)


@app.task(name="hold", bind=True)
def hold(task, value, retries=0):
    task.update_state(state="HOLDING", meta={"value": value})
    while not RELEASE.exists():
        time.sleep(0.05)
    if task.request.retries < retries:
        raise task.retry(countdown=0)
    return value


@app.task(name="flaky", bind=True, max_retries=2)
def flaky(task, failures):
    if task.request.retries < failures:
        raise task.retry(exc=KeyError("not yet"), countdown=0.1)
    return task.request.retries


@app.task(name="sleep")
def sleep(seconds):
    time.sleep(seconds)


@app.task(name="replace", bind=True)
def replace(task, value):
    return task.replace(echo.si(value))


@app.task(name="read_header", bind=True)
def read_header(task):
    return task.request.get("custom")


@app.task(name="file_name")
def file_name():
    return NOT_UTF_8


@app.task(name="unserializable")
def unserializable():
    return (number for number in ())


@app.task(name="ignore")
def ignore():
    raise Ignore


@app.task(name="reject", bind=True)
def reject(task, requeue):
    if read_calls(task.request.id).count("run") == 1:
        raise Reject("the first run", requeue=requeue)
    return "the second run"


@app.task(name="crash", bind=True)
def crash(task):
    if read_calls(task.request.id).count("run") == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return "the second run"


@app.task(name="errback")
def errback(request, error, traceback):
    record(request.id, f"errback({name_error(error)})")
