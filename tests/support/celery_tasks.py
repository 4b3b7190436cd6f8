"""A Celery application for the tests of the transport. Its tasks report with the event `ran.WORKER`."""

import time
from pathlib import Path

import covey
from celery import Celery
from kombu import Queue
from kombu.common import Broadcast


def make_app(url):
    app = Celery(broker=url, backend="disabled", set_as_current=False)
    app.conf.update(
        broker_transport="covey:CeleryTransport",
        task_queues=[Queue("celery"), Queue("e-mail: urgent", routing_key="urgent"), Broadcast("everyone")],
        accept_content=["json", "pickle", "yaml"],
        task_acks_late=True,
        worker_send_task_events=True,
    )

    @app.task(name="report", bind=True, shared=False)
    def report(task, value, until=None):
        with covey.connect_sync() as bus:
            bus.publish(f"ran.{task.request.hostname}", [value, task.request.delivery_info["redelivered"]])
        while until and not Path(until).exists():
            time.sleep(0.01)

    return app


app = make_app("covey://")
