"""A Celery application whose timers are so short that an outage of seconds outlasts them all.

Its tasks record each start as a line of the file `runs` in the working directory.
"""

import time
from pathlib import Path

from celery import Celery
from celery.signals import worker_init
from covey.components.client.queues import worker
from covey.plugins.builtin.celery import backend, ledgers, outages, transport


def make_app(url):
    app = Celery(broker=url, backend=url, set_as_current=False)
    app.conf.update(broker_transport="covey:CeleryTransport", task_acks_late=not Path("acks_early").exists())

    @app.task(name="step", bind=True, shared=False)
    def step(task, name, *, waits=False, until="go", retries=0, fails=False):
        with Path("runs").open("a") as runs:
            runs.write(f"{name}\n")
        while waits and not Path(until).exists():
            time.sleep(0.02)
        if task.request.retries < retries:
            raise task.retry(countdown=0)
        if fails and not Path("fixed").exists():
            raise KeyError(name)
        return name

    return app


@worker_init.connect
def shorten_timers(**_):
    backend.OUTAGE_SECONDS = outages.STOP_SECONDS = transport.CLOSE_SECONDS = 0.5
    worker.RENEW_SECONDS = ledgers.FRESH_SECONDS = 1.0
    worker.LEASE_SECONDS = 4.5
    worker.LEASE_CHECK_SECONDS = 0.25
    ledgers.OVERDUE_SECONDS = 0.5


app = make_app("covey://")
app.conf.task_default_queue = Path.cwd().name
app.conf.update(broker_connection_timeout=1, task_publish_retry_policy={"max_retries": 1})
